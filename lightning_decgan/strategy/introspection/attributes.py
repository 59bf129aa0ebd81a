"""Lists the attributes of the user's module, callbacks and data, and finds those that have changed.

An attribute is named by its path, such as `self.encoder.dropout.p` or `Pool.images`. `engine/global_numbers.py` looks
at global variables and class attributes. Closures are not looked at.
"""

from __future__ import annotations

import io
import itertools
from collections import deque
from collections.abc import Collection
from enum import Enum
from functools import cache, lru_cache
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset
from torchmetrics import Metric, MetricCollection

from lightning_decgan.compat.lightning_api import LightningModule, ProgressBar
from lightning_decgan.gossip.optimizers.damping import DAMPING_KEY
from lightning_decgan.gossip.optimizers.lr_scale import DEFAULT_KEY, GROUP_KEY
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import SharingPolicy, is_single_number
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.strategy.introspection import snapshots
from lightning_decgan.strategy.introspection.hooks import is_library, named_callbacks
from lightning_decgan.strategy.introspection.snapshots import PLAIN
from lightning_decgan.utils.casting import as_bytes
from lightning_decgan.utils.checksum import checksum

DATA_PATHS = ("trainer.datamodule", "trainer.train_dataloader.dataset")
"""The paths of the data, whose attributes are sent only if they are declared shared."""

CONTAINERS = (list, tuple, set, deque, dict)

_OF_THE_TRAINER = ("accumulate_grad_batches", "gradient_clip_val", "check_val_every_n_epoch", "limit_val_batches")
# Users derive from Lightning's `WeightAveraging`, whose state the strategy keeps up to date.
_OF_WEIGHT_AVERAGING = ("_average_model", "_latest_update_step", "_latest_update_epoch")
# Objects from these libraries hold none of the user's state.
_OF_LIBRARIES = ("torch", "logging", "threading", "pathlib", "omegaconf", "tqdm", "rich", "wandb", "pandas", "typing")
_DEPTH = 3  # what lies deeper in an attribute has no path of its own
_FEW = 64  # the entries of a dictionary that get paths, and the items or numbers that a quick look reads


class Attribute(NamedTuple):
    """An attribute, and what it held when it was read.

    Attributes:
        holder: the object that has it.
        entries, key: the dictionary in which it is kept, and its key there.
        whole: the attribute of the module, a layer or a callback that it is, or is a part of.
        content: a summary that stays equal as long as the value does.
        length: its number of items, if it is a container.
    """

    holder: Any
    entries: dict[str, Any]
    key: str
    whole: str
    content: Any = None
    length: int = 0

    @property
    def value(self) -> Any:
        """The present value, or None."""
        return dict.get(self.entries, self.key)

    @property
    def is_buffer(self) -> bool:
        """Whether it is a layer's buffer."""
        return isinstance(self.holder, Module) and self.entries is self.holder._buffers


Reading = dict[str, Attribute]
"""All attributes by their paths."""


def differences(before: Reading, now: Reading) -> list[str]:
    """Return the paths that have changed, appeared or gone."""
    changed = [path for path, each in now.items() if path not in before or before[path].content != each.content]
    return changed + [path for path in before if path not in now]


class Attributes:
    """Reads and sets the attributes of one Trainer's program. `sharing` decides which of them may be sent."""

    def __init__(self, trainer: Any, sharing: SharingPolicy) -> None:
        self._trainer, self.sharing = trainer, sharing
        self._places: dict[str, tuple[Any, dict[str, Any]]] = {}
        self.declared = lru_cache(4096)(self._declared)

    def read(self, is_thorough: bool) -> Reading:
        """Read all attributes. Unless `is_thorough`, read only a part of large ones, and nothing on a GPU."""
        trainer, module = self._trainer, self._trainer.lightning_module
        reader = _Reader(module, is_thorough)
        reader.add_layer("self", module)
        for name, callback in named_callbacks(trainer).items():
            if not is_library(type(callback).__module__) and not isinstance(callback, ProgressBar):
                reader.add_entries(name, callback, vars(callback), _internal_names(callback))
        reader.add_entries("trainer", trainer, vars(trainer), vars(trainer).keys() - {*_OF_THE_TRAINER})
        for number, optimizer in enumerate(trainer.optimizers):
            path = f"optimizer {number}"
            reader.found[path] = Attribute(trainer, {"": optimizer}, "", path, type(optimizer))
            for index, group in enumerate(optimizer.param_groups):
                # The learning rates are sent with the counters after each batch, and the parameters by their names.
                left_out = "lr", "params", GROUP_KEY, DEFAULT_KEY, DAMPING_KEY
                reader.add_entries(f"{path}, group {index}", group, group, left_out)
        reader.is_thorough = False  # the large collections of the data are its samples
        sources = trainer.datamodule, getattr(trainer.train_dataloader, "dataset", None)
        for path, data in zip(DATA_PATHS, sources, strict=True):
            if hasattr(data, "__dict__") and not is_library(type(data).__module__):
                reader.add_entries(path, data, vars(data))
        self._places = reader.places
        return reader.found

    def holders(self) -> set[int]:
        """Return the ids of the objects whose attributes the last reading has read."""
        return {id(holder) for holder, _ in self._places.values()}

    def owners(self) -> list[Any]:
        """Return the module's layers, the callbacks and the DataModule."""
        trainer = self._trainer
        return [*trainer.lightning_module.modules(), *trainer.callbacks, trainer.datamodule]

    def _declared(self, path: str) -> Declared | None:
        """Return what is declared for a path. An optimizer's settings are shared, as schedulers change them."""
        return Declared.SHARED if _is_of_group(path) else self.sharing.declarations.of(path.removeprefix("self."))

    def may_cross(self, path: str, value: Any) -> bool:
        """Whether an attribute with this value may be sent to other workers, or be taken from them."""
        owner, _, key = path.partition(".")
        value = _without_numpy(value)
        if _is_of_group(path):
            is_setting = any(key in getattr(optimizer, "defaults", ()) for optimizer in self._trainer.optimizers)
            return is_setting or is_single_number(value) or not self.sharing.is_private()
        if owner == "trainer":
            return key in _OF_THE_TRAINER or self.declared(path) is Declared.SHARED
        return self.sharing.allows(path.removeprefix("self."), value)

    def public_path(self, path: str) -> str:
        """Return a path as other workers may be told it: without a part that may come from data, such as a key."""
        if not path.startswith("self.") or not self.sharing.is_private():
            return path
        return f"self.{self.sharing.known_part(path.removeprefix('self.'))}"

    def assign(self, received: dict[str, Any]) -> list[str]:
        """Set attributes from another worker's snapshots, and return the paths that could not be set."""
        failed, reading = [], self.read(is_thorough=False)
        for path, snapshot in received.items():
            parent, _, key = path.rpartition(".")
            try:
                attribute = reading.get(path) or Attribute(*self._places[parent], key, path)
                value = snapshots.restore(snapshot, attribute.value, self._trainer.lightning_module.device)
                if not (self.may_cross(path, value) or self._is_new_number(path, attribute, value)):
                    raise snapshots.NotCopied
                attribute.entries[key] = snapshots.overwrite(attribute.value, value, attribute.is_buffer)
            except (KeyError, snapshots.NotCopied):
                failed.append(path)
        return failed

    def _is_new_number(self, path: str, attribute: Attribute, value: Any) -> bool:
        """Whether the training has added a number to an object. Until it is set, its name looks like a key of data."""
        is_new = not isinstance(attribute.holder, dict) and attribute.key not in attribute.entries
        is_free = self.declared(path) is None and not path.startswith("trainer.")
        return is_new and is_free and is_single_number(_without_numpy(value))


class _Reader:
    """Makes one reading.

    Attributes:
        places: by its path, each object whose attributes have been read, and the dictionary that holds those.
    """

    def __init__(self, module: Module, is_thorough: bool) -> None:
        self.is_thorough = is_thorough
        self.found: Reading = {}
        self.places: dict[str, tuple[Any, dict[str, Any]]] = {}
        self._weights = {weight.data_ptr() for weight in module.parameters() if weight.layout == torch.strided}
        self._seen = {*map(id, module.modules())}

    def add_layer(self, path: str, layer: Module) -> None:
        """Read a layer and its sublayers. A metric is left out, as it counts this worker's own batches."""
        if isinstance(layer, Metric | MetricCollection):
            return
        # A hook such as a norm computes `weight` anew from `weight_orig` or `weight_g`.
        computed = {name.rpartition("_")[0] for name in layer._parameters if name.endswith(("_orig", "_g"))}
        self.add_entries(path, layer, vars(layer), _internal_names(layer) | computed)
        for name, weight in layer._parameters.items():
            is_trained = weight is not None and weight.requires_grad
            self.found[f"{path}.{name}"] = Attribute(layer, layer._parameters, name, f"{path}.{name}", is_trained)
        if not isinstance(layer, _NormBase | _SpectralNorm):
            for name, buffer in layer._buffers.items():
                if name.rpartition("_")[0] not in computed:
                    self._add(f"{path}.{name}", layer, layer._buffers, name, buffer, "", depth=0)
        for name, child in layer._modules.items():
            self.found[f"{path}.{name}"] = Attribute(layer, layer._modules, name, f"{path}.{name}", type(child))
            if child is not None:
                self.add_layer(f"{path}.{name}", child)

    def add_entries(
        self,
        path: str,
        holder: Any,
        entries: dict[str, Any],
        skipped: Collection[str] = (),
        whole: str = "",
        depth: int = _DEPTH,
    ) -> None:
        """Read the attributes of an object, or the entries of a dictionary."""
        self._seen.add(id(holder))
        self.places[path] = holder, entries
        for key, value in [*dict.items(entries)]:  # another thread may add one
            if key not in skipped:
                self._add(f"{path}.{key}", holder, entries, key, value, whole, depth)

    def _add(self, path: str, holder: Any, entries: Any, key: str, value: Any, whole: str, depth: int) -> None:
        whole = whole or path
        if type(value) in PLAIN:
            self.found[path] = Attribute(holder, entries, key, whole, repr(value))
        elif depth and id(value) not in self._seen and (inner := _named_parts(value)):
            self.found[path] = Attribute(holder, entries, key, whole, type(value))
            self.add_entries(path, value, inner, (), whole, depth - 1)
        else:
            length = len(value) if isinstance(value, CONTAINERS) else 0
            self.found[path] = Attribute(holder, entries, key, whole, self._summary(value, _DEPTH), length)

    def _summary(self, value: Any, depth: int) -> Any:
        if isinstance(value, (*PLAIN, np.generic, itertools.count)):
            return repr(value)  # NaN must equal NaN
        if isinstance(value, Tensor):
            return self._summary_of_tensor(value)
        if isinstance(value, np.ndarray):
            step = 1 if self.is_thorough else value.size // _FEW + 1
            return value.shape, hash(value.flat[::step].tobytes())
        if isinstance(value, CONTAINERS) and depth:
            items = dict.values(value) if isinstance(value, dict) else value
            read = itertools.islice(items, None if self.is_thorough else _FEW)
            return len(value), [self._summary(item, depth - 1) for item in [*read]]
        if id(value) in self._seen or not depth:
            return type(value)
        if isinstance(value, Module) and not isinstance(value, Metric | MetricCollection):
            return [*map(self._summary_of_tensor, itertools.chain(value.parameters(), value.buffers()))]
        if holds_state(value) and hasattr(value, "__dict__") and not callable(value):
            return self._summary(vars(value), depth)
        return value if isinstance(value, Enum) else getattr(value, "__code__", type(value))

    def _summary_of_tensor(self, tensor: Tensor) -> Any:
        if is_lazy(tensor) or type(tensor) not in (Tensor, Parameter) or tensor.layout != torch.strided:
            return type(tensor)
        if tensor.is_meta or tensor.is_quantized or tensor.is_nested or tensor.data_ptr() in self._weights:
            return Parameter  # gossip changes the module's own weights in every step
        if self.is_thorough:
            return checksum(tensor)
        if tensor.is_cpu and tensor.numel():  # this also shows most changes through `.data`
            return as_bytes(sample(tensor, _FEW)).numpy().tobytes()
        return id(tensor), not tensor.is_inference() and tensor._version


def _named_parts(value: Any) -> dict[str, Any]:
    """Return the attributes of one of the user's objects, or a small dictionary of names; nothing for other values."""
    if isinstance(value, dict):
        has_names = len(value) <= _FEW and all(isinstance(key, str) and "." not in key for key in dict.keys(value))
        return value if has_names else {}
    entries = getattr(value, "__dict__", {}) if holds_state(value) else {}
    return entries if isinstance(entries, dict) and "param_groups" not in entries else {}


def holds_state(value: Any) -> bool:
    """Whether a value is an object whose attributes may be the user's state."""
    cls: type = type(value)
    return _may_hold_state(cls)


@cache
def _may_hold_state(cls: Any) -> bool:
    """Whether the attributes of a class's objects may be the user's state. The run's `Clock` follows schedulers."""
    package = str(cls.__module__).partition(".")[0]
    others = Module, LRScheduler, Dataset, Tensor, Enum, ModuleType, type, io.IOBase, np.ndarray, *CONTAINERS
    is_tokenizer = any(str(base.__module__).startswith("transformers.tokenization") for base in cls.__mro__)
    is_foreign = is_library(package) or package in (*_OF_LIBRARIES, "builtins", "functools") or is_tokenizer
    return not (is_foreign or issubclass(cls, others) or hasattr(cls, "param_groups"))


def _internal_names(owner: Any) -> frozenset[str]:
    cls: type = type(owner)
    return _kept_by_libraries(cls)


@cache
def _kept_by_libraries(cls: type) -> frozenset[str]:
    """Return the attributes that torch, Lightning and this package keep in a module or a callback for their own use."""
    internal = vars(LightningModule()).keys() - {"training", "_automatic_optimization"}
    declared = (vars(base).get("own_attributes", ()) for base in cls.__mro__ if is_library(base.__module__))
    return frozenset(internal).union(_OF_WEIGHT_AVERAGING, ["_hparams_initial", "_gossip_patches"], *declared)


def _without_numpy(value: Any) -> Any:
    """Return a number of NumPy as one of Python, and anything else as it is. The snapshots of both are plain."""
    return value.item() if isinstance(value, np.number | np.bool_) else value


def _is_of_group(path: str) -> bool:
    return path.startswith("optimizer ") and "." in path
