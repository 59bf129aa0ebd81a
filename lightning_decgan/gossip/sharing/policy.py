"""The list of what may leave a machine. All code that sends a program's state to other workers asks this module.

1. Parameters, and the state of optimizers and their schedulers.
2. The buffers of torch's own layers, codebooks, and moving averages of parameters.
3. Attributes of the module, its layers and its callbacks that are single numbers or flags.
4. The states of metrics that are reduced by sum, mean, minimum or maximum.
5. What the user declares shared (`declarations.py`), or passes to a collective.

6. Unless a machine has said `data="own"`, what DDP would send too: all buffers, and the states of all metrics.

Everything else stays, and the log names it once. Among the workers of one machine, and if all machines have said
`data="shared"`, everything may be sent except what the user declares each worker's own. What the data looks like never
matters.
"""

from __future__ import annotations

import enum
import hashlib
import logging
import re
import traceback
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, ModuleDict, Parameter
from torch.nn.parameter import is_lazy

from lightning_decgan.gossip.sharing.declarations import Declarations, Declared, children

_log = logging.getLogger("lightning_decgan")

STAYS = "<stays at its site>"
"""Stands for a value that is not sent. As a key, it marks a dictionary from which entries were removed."""

_OF_CODEBOOKS = ("cluster_size", "embed_avg", "embed", "weight")
_OF_TORCH = (
    *("running_mean", "running_var", "num_batches_tracked", "weight", "pos_weight", "_u", "_v", "base", "n_averaged"),
    *("scale", "zero_point", "min_val", "max_val", "eps", "histogram", "observer_enabled", "fake_quant_enabled"),
)
_MODULES_OF_TORCH = (
    *(f"torch.nn.modules.{name}" for name in ("batchnorm", "instancenorm", "loss")),
    *("torch.nn.utils.parametrizations", "torch.optim.swa_utils", "torch.ao."),
)
_REDUCTIONS = ("dim_zero_sum", "dim_zero_mean", "dim_zero_min", "dim_zero_max")
_AVERAGE = re.compile(r"(?<![a-z])(ema|shadow|avg|average)(?![a-z])|[._]")  # what is ignored in the name of an average
_MOST_ENTRIES = 10_000  # a larger dictionary within a state dict is sent whole or not at all
_MOST_NAMES = 12  # in one line of the log


class Limit(enum.Enum):
    """How far the list limits what a worker sends."""

    NONE = enum.auto()  # the user has declared the data shared, or there is no other machine
    LIKE_DDP = enum.auto()  # the whole list
    OWN_DATA = enum.auto()  # the list without its last item


class SharingPolicy:
    """Decides which parts of one model's state this worker may send.

    Args:
        declarations: the model, its callbacks, and what the user has declared for them.
        limit: returns the limit for the workers that there are now.
        logged: the names that the log has listed so far. It is updated in place.
    """

    def __init__(self, declarations: Declarations, limit: Callable[[], Limit], logged: set[str]) -> None:
        self.declarations, self.limit, self._logged = declarations, limit, logged

    def is_private(self) -> bool:
        """Whether anything that is not on the list has to stay."""
        return self.limit() is not Limit.NONE

    def fixed(self, limit: Limit | None = None) -> SharingPolicy:
        """Return a policy that has this limit, or else the present one, whichever workers come and go."""
        chosen = limit or self.limit()
        return SharingPolicy(self.declarations, lambda: chosen, self._logged)

    def between_sites(self, has_own_data: bool) -> SharingPolicy:
        """Return a policy that has the strictest limit always, or never has any."""
        return self.fixed(Limit.OWN_DATA if has_own_data else Limit.NONE)

    def with_own_buffers(self) -> SharingPolicy:
        """Return a policy for which the `unlisted_buffers` are declared each worker's own."""
        before = self.declarations
        given = {**before.given, Declared.OWN: [*before.given.get(Declared.OWN, ()), *self.unlisted_buffers()]}
        return SharingPolicy(Declarations(before.module, before.callbacks, given), self.limit, self._logged)

    # ---- names ----

    def known_part(self, path: str) -> str:
        """Return a path as far as it names attributes. A dictionary's key may come from data, as a file name does."""
        parts = path.split(".")
        owner: Any = self.declarations.module
        for index, part in enumerate(parts):
            attributes = children(owner) if index else {**children(owner), **self.declarations.callbacks}
            value = attributes.get(part, attributes.get(f"_{part}"))
            if part == "_extra_state":  # its entries count if they are named after the layer's attributes
                continue
            has_weights = isinstance(value, Parameter) or (
                isinstance(value, Module) and any(True for _ in value.parameters())
            )
            is_attribute = not isinstance(owner, dict | ModuleDict) and not attributes.keys().isdisjoint(
                [part, f"_{part}"]
            )
            if not (is_attribute or has_weights):
                return ".".join(parts[:index])
            owner = value
        return path

    def undeclared(self, paths: Iterable[str]) -> set[str]:
        """Return the `known_part` of each of these paths for which the user has declared nothing."""
        return {self.known_part(path) for path in paths if self.declarations.of(path) is None}

    def name_in_log(self, paths: Iterable[str]) -> None:
        """Tell the user what stays at this site, unless it is declared or has been named before."""
        names = set()
        for path in {*paths} - self._logged:
            known = self.known_part(path)
            is_key = isinstance(self.declarations.along(known.split("."))[-1], dict)
            if self.declarations.of(path) is None:
                names.add(known if is_key else path)
        new = sorted(names - self._logged)
        self._logged.update(new)
        if len(new) > _MOST_NAMES:  # the blocks of a network often have the same buffers
            new = sorted({re.sub(r"\d+", "*", name) for name in new})
        if new:
            _log.warning(
                "these stay at this site, so each worker has its own: %s. If one must be the same everywhere and holds"
                " no data, say --shared-attribute NAME (or shared_attributes=[NAME]) on every machine",
                ", ".join(new),
            )

    # ---- single values ----

    def allows(self, path: str, value: Any) -> bool:
        """Whether the attribute or buffer at `path` may be sent with this value."""
        if (declared := self.declarations.of(path)) is not None:
            return declared is Declared.SHARED
        limit = self.limit()
        if limit is Limit.NONE or (limit is Limit.LIKE_DDP and self._is_buffer(path)):
            return True
        return self.is_listed(path, value)

    def _is_buffer(self, path: str) -> bool:
        *parents, name = path.split(".")
        layers = self.declarations.along(parents)
        return all(isinstance(layer, Module) for layer in layers) and name in layers[-1]._buffers

    def is_listed(self, path: str, value: Any) -> bool:
        """Whether a value is of a kind that may leave without a declaration, even with `data="own"`."""
        *_, name = parts = path.split(".")
        *_, owner, present = self.declarations.along(parts)
        if isinstance(present, Parameter):
            return True
        is_buffer = isinstance(owner, Module) and name in owner._buffers
        if is_buffer and (_is_of_torch(owner, name) or _is_of_codebook(owner, name) or self._is_average(name, value)):
            return True
        if name in children(owner).get("_reductions", ()):
            return _is_reduced(owner, name) and self.known_part(path) == path
        return is_single_number(value) and self.known_part(path) == path

    @cached_property
    def _stems_and_shapes(self) -> set[tuple[str, torch.Size]]:
        """Each ending of each parameter's name, without what `_AVERAGE` ignores, together with its shape."""
        return {
            (_AVERAGE.sub("", ending), parameter.shape)
            for name, parameter in self.declarations.module.named_parameters(remove_duplicate=False)
            if not is_lazy(parameter)
            for ending in _endings(name)
        }

    def _is_average(self, name: str, value: Any) -> bool:
        """Whether a tensor has the shape of a parameter and is named after it, as in `weight_ema`."""
        return isinstance(value, Tensor) and (_AVERAGE.sub("", name), value.shape) in self._stems_and_shapes

    # ---- buffers ----

    def unlisted_buffers(self) -> list[str]:
        """Return the names of the undeclared buffers that may be sent only because DDP would send them."""
        return [
            name
            for name, buffer in self.declarations.module.named_buffers()
            if self.declarations.of(name) is None and not self.is_listed(name, buffer)
        ]

    def kept_buffers(self, *modules: Module) -> set[int]:
        """Return the ids of the buffers that stay with this worker, in the model or in averaged copies of it."""
        kept = set[int]()
        limit = self.limit()
        for module in modules:
            declarations = Declarations(module, self.declarations.callbacks, self.declarations.given)
            sharing = SharingPolicy(declarations, lambda: limit, self._logged)
            buffers = {name: buffer for name, buffer in module.named_buffers() if not sharing.allows(name, buffer)}
            kept.update(map(id, buffers.values()))
            if module is self.declarations.module:
                self.name_in_log(buffers)
        return kept

    # ---- state dicts ----

    def select(
        self, state: Mapping[Any, Any], path: str = "", trusted: Collection[str] = (), stayed: set[str] | None = None
    ) -> Any:
        """Return the part of a state dict that may be sent. The receiver fills in the rest with `completed`.

        Args:
            state: the state dict of the model or of a callback, or entries of a checkpoint.
            path: the path of the object that has this state.
            trusted: the keys of entries that hold only the training framework's own counters.
            stayed: gets the names of the undeclared entries that are left out, as `undeclared` returns them.
        """
        staying: list[str] = []
        selected = self.fixed()._select(state, path, staying, trusted)
        self.name_in_log(staying)
        if stayed is not None:
            stayed |= self.undeclared(staying)
        return selected

    def load_own_part(self, saved: Mapping[str, Any]) -> None:
        """Load into the model those entries of a state dict that no other worker sends."""
        module = self.declarations.module
        if is_incomplete(shared := self.select(module.state_dict())):
            module.load_state_dict(completed(shared, saved), strict=False)

    def _select(self, state: Mapping[Any, Any], path: str, staying: list[str], trusted: Collection[str] = ()) -> Any:
        selected: Any = OrderedDict()
        for key, value in state.items():
            sent = value if key in trusted else self._select_entry(path, key, value, staying)
            selected.update({STAYS: True} if sent is STAYS else {key: sent})
        if not self.is_private() and all(selected.get(key, STAYS) is value for key, value in state.items()):
            return state
        if not hasattr(state, "_metadata"):
            return dict(selected)
        # Here torch keeps the version of each layer, by its path.
        selected._metadata = {name: entry for name, entry in state._metadata.items() if self.known_part(name) == name}
        return selected

    def _select_entry(self, parent: str, key: Any, value: Any, staying: list[str]) -> Any:
        path = f"{parent}.{key}".removeprefix(".")
        declared = self.declarations.of(path)
        if declared is None and (name := self._name_in_model(str(key), value)):
            path, declared = name, self.declarations.of(name)
        is_free = declared is not None or not self.is_private()
        if not is_free and self._is_of_the_training(value):
            return value
        if isinstance(value, dict) and 0 < len(value) <= _MOST_ENTRIES:
            selected = self._select(value, path, staying)
            return STAYS if [*selected] == [STAYS] else selected
        if self.allows(path, value):
            return without_rest_of_storage(value) if self.is_private() else value
        is_named_by_data = parent and self.known_part(path) != path and not is_free
        staying.append(parent if is_named_by_data else path)
        return STAYS

    @cached_property
    def _tensors_by_ending(self) -> dict[tuple[str, torch.Size], str]:
        module = self.declarations.module
        named = [*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)]
        # Pruning renames a weight to `weight_orig`, and checkpoints may have it under its former name.
        endings = {
            (ending, tensor.shape): name
            for name, tensor in named
            for ending in (*_endings(name), re.sub(r"_orig_mod\.|_orig$", "", name))
        }
        return endings | {(name, tensor.shape): name for name, tensor in named}

    def _name_in_model(self, key: str, value: Any) -> str:
        """Return the name of the model's tensor that an entry is a copy of, as in a callback's average; else ""."""
        if not isinstance(value, Tensor):
            return ""
        # A wrapper or a hook may have added a prefix.
        names = (self._tensors_by_ending.get((ending, value.shape)) for ending in _endings(key)[:3])
        return next(filter(None, names), "")

    def _is_of_the_training(self, value: Any) -> bool:
        """Whether a value is the state of an optimizer, or a list with an average of each parameter."""
        if isinstance(value, Mapping):
            return value.keys() == {"state", "param_groups"}
        if not isinstance(value, list) or len(value) <= 1 or not all(isinstance(item, Tensor) for item in value):
            return False
        parameters = [*self.declarations.module.parameters()]
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        return any([item.shape for item in value] == [each.shape for each in them] for them in (parameters, trained))

    # ---- metrics ----

    def is_shared_metric(self, metric: Module) -> bool:
        """Whether the user has declared a metric of the module or of a callback shared."""
        holders: list[tuple[str, Any]] = [("", self.declarations.module)]
        for name, callback in self.declarations.callbacks.items():
            holders += [(f"{name}.{key}", value) for key, value in children(callback).items()]
        layers = (item for path, held in holders if isinstance(held, Module) for item in held.named_modules(None, path))
        return any(layer is metric and self.declarations.of(path) is Declared.SHARED for path, layer in layers)


def has_gathered_states(metric: Any) -> bool:
    """Whether torchmetrics would give every worker the others' states of this metric, and not only their reduction."""
    return not all(_is_reduced(metric, name) for name in metric._reductions)


def is_single_number(value: Any) -> bool:
    """Whether a value is one number, a flag or None."""
    return value.numel() == 1 if isinstance(value, Tensor) else value is None or isinstance(value, int | float)


def without_rest_of_storage(value: Any) -> Any:
    """Copy a tensor that is a view, because `torch.save` would write the whole batch of which it is one number."""
    is_dense = isinstance(value, Tensor) and value.layout == torch.strided
    return value.detach().clone() if is_dense and value.untyped_storage().nbytes() > value.nbytes else value


def token_for(name: str) -> str:
    """Return what workers send in place of a text that they only need to match, such as a logged value's name."""
    return hashlib.sha256(name.encode(errors="replace")).hexdigest()[:16]


def describe_error(error: BaseException, is_private: bool) -> str:
    """Return what other workers are told of an error. Its text and traceback may quote samples and paths."""
    if is_private:
        return f"{type(error).__name__} (the details stay at its site: see the terminal there)"
    return "".join(traceback.format_exception(error))


def is_incomplete(state: Any) -> bool:
    """Whether `SharingPolicy.select` has removed anything from this state."""
    return isinstance(state, dict) and (STAYS in state or any(map(is_incomplete, state.values())))


def completed(received: Any, own: Any) -> Any:
    """Fill in, in place, what `SharingPolicy.select` has removed from a state dict, from this worker's `own`.

    Example:
        >>> completed({"count": 7, STAYS: True}, {"count": 0, "images": []})
        {'count': 7, 'images': []}
    """
    if isinstance(received, dict):
        own = own if isinstance(own, Mapping) else {}
        for key, value in received.items():
            completed(value, own.get(key))
        if received.pop(STAYS, False):
            received.update({key: value for key, value in own.items() if key not in received})
    return received


def _endings(path: str) -> list[str]:
    parts = path.split(".")
    return [".".join(parts[start:]) for start in range(len(parts))]


def _is_of_torch(layer: Module, name: str) -> bool:
    """Whether torch has registered this buffer. The user's code may have added others to one of torch's layers."""
    stem, _, suffix = name.rpartition("_")
    if suffix in ("mask", "u", "v") and f"{stem}_orig" in layer._parameters:  # of pruning and of `spectral_norm`
        return True
    bases = (cls.__module__ for cls in type(layer).__mro__)
    return name in _OF_TORCH and any(base.startswith(_MODULES_OF_TORCH) for base in bases)


def _is_of_codebook(layer: Module, name: str) -> bool:
    return name in _OF_CODEBOOKS and children(layer).keys() >= {"cluster_size", "embed_avg"}


def _is_reduced(metric: Any, name: str) -> bool:
    is_tensor = isinstance(metric._defaults[name], Tensor)
    return is_tensor and getattr(metric._reductions[name], "__name__", "") in _REDUCTIONS
