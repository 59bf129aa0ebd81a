"""Finds which attributes of some objects have changed since the last check, quickly enough to run in each step."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import cache
from operator import is_
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset
from torchmetrics import Metric, MetricCollection

from lightning_decgan.lightning_api import LightningModule
from lightning_decgan.strategy.introspection.questions import is_library

PLAIN = (bool, int, float, str, type(None))
_DEPTH, _MOST_ENTRIES = 3, 64  # how deep the search goes, and the largest object or dictionary that it enters
_OF_LAYERS = ("training", "p")  # the only attributes that are watched in torch's own layers
# Objects from these libraries hold none of the user's state.
_OF_LIBRARIES = ("torch.", "logging", "threading", "pathlib", "omegaconf", "tqdm", "rich", "wandb", "pandas")
_KINDS = ("_buffers", "_parameters", "_modules")  # the dictionaries that a layer has in addition to `__dict__`
_CONTAINERS = (list, tuple, set, deque, dict)


class Version(NamedTuple):
    """A token that stays equal for as long as a value does not change.

    Comparing ids is safe because `_Owner` keeps the last value alive, so no other object can get the same id.
    """

    identity: int = 0
    content: Any = None
    length: int = 0


class Attribute(NamedTuple):
    """The place of an attribute, which need not exist yet: the object that has it, a dictionary, and the key there."""

    holder: Any
    entries: dict[str, Any]
    key: str

    @property
    def value(self) -> Any:
        """The present value, or None."""
        return self.entries.get(self.key)

    @property
    def exists(self) -> bool:
        """Whether it has a value."""
        return self.key in self.entries

    @property
    def is_buffer(self) -> bool:
        """Whether it is a layer's buffer."""
        return isinstance(self.holder, Module) and self.key in self.holder._buffers

    @property
    def is_saved(self) -> bool:
        """Whether it is a buffer that its layer's state dict has."""
        return self.is_buffer and self.key not in self.holder._non_persistent_buffers_set

    @property
    def is_of_torch(self) -> bool:
        """Whether it belongs to one of torch's own layers."""
        return _is_of_torch(self.holder)


@dataclass
class _Owner:
    """A watched dictionary of attributes, and what it held at the last check.

    `depth` is how many more levels below it are watched. `only` and `skipped` select the keys that are watched.
    """

    path: str
    holder: Any
    entries: dict[str, Any]
    depth: int
    only: Collection[str] | None = None
    skipped: Collection[str] = ()
    values: list[Any] | None = None  # the objects themselves, for a quick comparison by identity
    versions: dict[str, Version] = field(default_factory=dict)
    mutable: list[str] = field(default_factory=list)  # attributes that can change and stay the same object


class Attributes:
    """Watches objects, their layers, and the small dictionaries and objects inside them.

    An attribute is named by its path, such as `self.encoder.dropout.p`.
    """

    def __init__(self) -> None:
        self._owners: dict[tuple[str, str], _Owner] = {}  # keyed by path and kind, as a layer has several dictionaries
        self._roots: set[str] = set()
        self._watched: set[int] = set()  # the ids of the watched dictionaries
        self._unread: list[_Owner] = []  # what `changes` has yet to read; reading one may add others

    def watch(self, path: str, thing: Any, only: Collection[str] | None = None, skipped: Collection[str] = ()) -> None:
        """Watch an object or a dictionary under `path`. It may already be watched, or replace another at that path."""
        self._roots.add(path)
        self._watch(path, thing, _DEPTH, only, skipped)

    def changes(self) -> dict[str, Version | None]:
        """Return the paths that have changed, appeared or gone since the last call, each with its version before."""
        self._unread = [*self._owners.values()]
        changed: dict[str, Version | None] = {}
        while self._unread:
            changed.update(self._read(self._unread.pop()))
        return changed

    def paths(self) -> list[str]:
        """Return the paths of the attributes that are watched, without buffers, parameters and layers."""
        return [f"{path}.{key}" for (path, kind), owner in self._owners.items() if not kind for key in owner.versions]

    def find(self, path: str) -> Attribute | None:
        """Return the place of an attribute; None if the object that would have it is unknown."""
        parent, _, key = path.rpartition(".")
        owners = [self._owners[parent, kind] for kind in ("", *_KINDS) if (parent, kind) in self._owners]
        if not owners:
            return None
        owner = next((owner for owner in owners if key in owner.entries), owners[0])
        return Attribute(owner.holder, owner.entries, key)

    def whole_of(self, path: str) -> str:
        """Return the attribute of a watched object or of a layer that `path` is, or is a part of."""
        parent, _, _ = path.rpartition(".")
        is_in_layer = (parent, "") in self._owners and isinstance(self._owners[parent, ""].holder, Module)
        return path if not parent or parent in self._roots or is_in_layer else self.whole_of(parent)

    def _watch(
        self, path: str, thing: Any, depth: int, only: Collection[str] | None = None, skipped: Collection[str] = ()
    ) -> None:
        entries = thing if isinstance(thing, dict) else vars(thing)
        if id(entries) in self._watched:
            return
        if not isinstance(thing, Module):
            self._add("", _Owner(path, thing, entries, depth, only, skipped))
            return
        is_torch_layer = _is_of_torch(thing)
        only, skipped = _OF_LAYERS if is_torch_layer else None, _internal_attributes().union(skipped)
        self._add("", _Owner(path, thing, entries, depth, only, skipped))
        for kind in _KINDS:
            is_per_worker = kind == "_buffers" and isinstance(thing, _NormBase)  # each worker has its own statistics
            if isinstance(entries[kind], dict) and (entries[kind] or not is_torch_layer) and not is_per_worker:
                self._add(kind, _Owner(path, thing, entries[kind], depth + 1))

    def _add(self, kind: str, owner: _Owner) -> None:
        if (before := self._owners.get((owner.path, kind))) is not None:
            self._watched.discard(id(before.entries))
            owner.versions = before.versions
        self._owners[owner.path, kind] = owner
        self._watched.add(id(owner.entries))
        self._unread.append(owner)

    def _read(self, owner: _Owner) -> Iterator[tuple[str, Version | None]]:
        """Yield an owner's changed attributes, and start watching the new objects among them."""
        entries, before = owner.entries, owner.values
        if owner.holder is entries and not has_state(entries):  # it has grown, and is now watched as a whole
            return
        if before is not None and len(before) == len(entries) and all(map(is_, entries.values(), before)):
            keys = owner.mutable  # nothing was assigned, so only changes in place are possible
        else:
            keys = [key for key in owner.only or entries if key in entries and key not in owner.skipped]
            for key in owner.versions.keys() - entries.keys():
                yield f"{owner.path}.{key}", owner.versions.pop(key)
            owner.values = [*entries.values()]
            owner.mutable = [key for key in keys if isinstance(entries[key], (Tensor, np.ndarray, *_CONTAINERS))]
        for key in keys:
            value, old = entries[key], owner.versions.get(key)
            if (version := _version(value)) != old:
                owner.versions[key] = version
                if owner.depth and (old is None or old.identity != version.identity):
                    self._enter(f"{owner.path}.{key}", value, owner.depth - 1)
                yield f"{owner.path}.{key}", old

    def _enter(self, path: str, value: Any, depth: int) -> None:
        """Watch what is inside a new value."""
        if has_state(value):
            self._watch(path, value, depth)
        elif isinstance(value, list | tuple) and len(value) <= _MOST_ENTRIES:
            for index, item in enumerate(value):
                if has_state(item):
                    self._watch(f"{path}.{index}", item, depth)


def is_number(value: Any) -> bool:
    """Whether a value is one number or flag, in whatever form."""
    if isinstance(value, Tensor | np.ndarray):
        is_unset = isinstance(value, Tensor) and is_lazy(value)
        return not is_unset and all(size == 1 for size in value.shape)
    return isinstance(value, int | float | np.generic)


def some_items(container: Any) -> list[Any]:
    """Return the values in a container; of a large one, only the first."""
    return [*itertools.islice(container.values() if isinstance(container, dict) else container, _MOST_ENTRIES)]


def _version(value: Any, is_item: bool = False) -> Version:
    if isinstance(value, Parameter):  # its values are ignored, as gossip changes them in every step
        return Version(id(value), value.requires_grad)
    if isinstance(value, (*PLAIN, np.generic)):
        return Version(0, repr(value) if value != value else value)  # NaN must compare equal to NaN here
    if isinstance(value, Tensor) and not is_lazy(value):
        if not is_item and is_number(value) and value.is_cpu and value.layout == torch.strided:
            return Version(id(value), repr(value.item()))  # a change through `.data` counts no version
        return Version(id(value), not value.is_inference() and value._version)  # inference tensors count none either
    if isinstance(value, np.ndarray):
        return Version(id(value), value.flat[:: value.size // _MOST_ENTRIES + 1].tobytes())
    if isinstance(value, _CONTAINERS):
        items = [] if is_item or has_state(value) else [_version(item, True) for item in some_items(value)]
        is_constant = isinstance(value, tuple) and len(items) == len(value)  # an equal tuple is as good as the same
        return Version(hash(tuple(items)) if is_constant else id(value), tuple(items), len(value))
    return Version(id(value))


def _is_of_torch(thing: Any) -> bool:
    return type(thing).__module__.startswith("torch.")


def has_state(value: Any) -> bool:
    """Whether the user's code may keep state in `value`: a layer, a small dictionary, or a user-defined object."""
    if isinstance(value, Module):
        return not isinstance(value, Metric | MetricCollection)  # a metric counts this worker's own batches
    if isinstance(value, dict):
        return len(value) <= _MOST_ENTRIES and all(isinstance(key, str) and "." not in key for key in value)
    module_name = type(value).__module__
    is_foreign = is_library(module_name) or module_name.startswith(_OF_LIBRARIES)
    # Schedulers and optimizers are kept in step by the run's `Clock`.
    is_followed = isinstance(value, LRScheduler) or hasattr(value, "param_groups")
    is_data = isinstance(value, (Dataset, Tensor, *_CONTAINERS)) or hasattr(value, "__next__")
    has_attributes = hasattr(value, "__dict__") and len(vars(value)) <= _MOST_ENTRIES and isinstance(vars(value), dict)
    return has_attributes and not (is_foreign or is_followed or is_data or isinstance(value, Enum))


@cache
def _internal_attributes() -> frozenset[str]:
    """Return the names of the attributes that torch and Lightning keep in every module for their own use."""
    return frozenset(vars(LightningModule()).keys() - {"training", "_automatic_optimization"} | {"_hparams_initial"})
