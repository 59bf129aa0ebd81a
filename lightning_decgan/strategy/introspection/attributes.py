"""Finds which attributes of some objects have changed since the last check, quickly enough to run in each step."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import cache
from operator import is_
from typing import Any

from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.modules.batchnorm import _NormBase
from torch.optim.lr_scheduler import LRScheduler
from torchmetrics import Metric

from lightning_decgan.lightning_api import LightningModule
from lightning_decgan.strategy.introspection.questions import is_library

PLAIN = (bool, int, float, str, type(None))
_DEPTH, _MOST_ENTRIES = 3, 64  # how deep the search goes, and the largest object or dictionary that it enters
_OF_LAYERS = ("training", "p")  # the only attributes that are watched in torch's own layers
# Objects from these libraries hold none of the user's state.
_OF_LIBRARIES = ("torch.", "logging", "threading", "pathlib", "omegaconf", "tqdm", "rich", "wandb")
_KINDS = ("_buffers", "_parameters", "_modules")  # the dictionaries that a layer has in addition to `__dict__`
_MISSING = object()


@dataclass
class _Owner:
    """A watched dictionary of attributes, and what it held at the last check.

    `depth` is how many more levels below it are watched. `only` and `skipped` select the keys that are watched.
    """

    path: str
    entries: dict[str, Any]
    depth: int
    only: Collection[str] | None = None
    skipped: Collection[str] = ()
    values: list[Any] | None = None  # the objects themselves, for a quick comparison by identity
    versions: dict[str, Any] = field(default_factory=dict)  # the result of `_version` for each attribute
    mutable: list[str] = field(default_factory=list)  # attributes that can change and stay the same object


class Attributes:
    """Watches objects, their layers, and the small dictionaries and objects inside them.

    An attribute is named by its path, such as `self.encoder.dropout.p`.
    """

    def __init__(self) -> None:
        self._owners: dict[tuple[str, str], _Owner] = {}  # keyed by path and kind, as a layer has several dictionaries
        self._watched: set[int] = set()  # the ids of the watched dictionaries
        self._unread: list[_Owner] = []  # what `changes` has yet to read; reading one may add others

    def watch(self, path: str, thing: Any, only: Collection[str] | None = None, skipped: Collection[str] = ()) -> None:
        """Watch an object or a dictionary under `path`. It may already be watched, or replace another at that path."""
        self._watch(path, thing, _DEPTH, only, skipped)

    def changes(self) -> list[str]:
        """Return the paths of all attributes that have changed or appeared since the last call."""
        self._unread = [*self._owners.values()]
        changed: list[str] = []
        while self._unread:
            changed += self._read(self._unread.pop())
        return changed

    def paths(self) -> list[str]:
        """Return the paths of the attributes that are watched, without buffers, parameters and layers."""
        return [f"{path}.{key}" for (path, kind), owner in self._owners.items() if not kind for key in owner.versions]

    def place(self, path: str) -> tuple[dict[str, Any], str] | None:
        """Return the dictionary and the key of an attribute, which need not exist yet; None if its owner is unknown."""
        owner, _, key = path.rpartition(".")
        candidates = [self._owners[owner, kind].entries for kind in ("", *_KINDS) if (owner, kind) in self._owners]
        if not candidates:
            return None
        return next((entries for entries in candidates if key in entries), candidates[0]), key

    def _watch(
        self, path: str, thing: Any, depth: int, only: Collection[str] | None = None, skipped: Collection[str] = ()
    ) -> None:
        entries = thing if isinstance(thing, dict) else vars(thing)
        if id(entries) in self._watched:
            return
        if not isinstance(thing, Module):
            self._add("", _Owner(path, entries, depth, only, skipped))
            return
        is_torch_layer = type(thing).__module__.startswith("torch.")
        self._add("", _Owner(path, entries, depth, _OF_LAYERS if is_torch_layer else None, _internal_attributes()))
        for kind in _KINDS:
            is_per_worker = kind == "_buffers" and isinstance(thing, _NormBase)  # each worker has its own statistics
            if (entries[kind] or not is_torch_layer) and not is_per_worker:
                self._add(kind, _Owner(path, entries[kind], depth + 1))

    def _add(self, kind: str, owner: _Owner) -> None:
        if (before := self._owners.get((owner.path, kind))) is not None:
            self._watched.discard(id(before.entries))
            owner.versions = before.versions
        self._owners[owner.path, kind] = owner
        self._watched.add(id(owner.entries))
        self._unread.append(owner)

    def _read(self, owner: _Owner) -> Iterator[str]:
        """Yield the paths of an owner's changed attributes, and start watching the new objects among them."""
        entries, before = owner.entries, owner.values
        if before is not None and len(before) == len(entries) and all(map(is_, entries.values(), before)):
            keys = owner.mutable  # nothing was assigned, so only changes in place are possible
        else:
            keys = [key for key in owner.only or entries if key in entries and key not in owner.skipped]
            owner.values = [*entries.values()]
            owner.mutable = [key for key in keys if isinstance(entries[key], Tensor | list | set | dict)]
            for key in keys:
                if owner.depth and _has_state(entries[key]):
                    self._watch(f"{owner.path}.{key}", entries[key], owner.depth - 1)
        for key in keys:
            if (version := _version(entries[key])) != owner.versions.get(key, _MISSING):
                owner.versions[key] = version
                yield f"{owner.path}.{key}"


def _version(value: Any) -> Any:
    """Return a token that stays equal for as long as `value` does not change.

    The token may contain the value's id. That is safe because `_Owner` keeps the last value alive, so no other object
    can get the same id.
    """
    if isinstance(value, Parameter):  # its values are ignored, as gossip changes them in every step
        return id(value), value.requires_grad
    if isinstance(value, Tensor):
        return id(value), not value.is_inference() and value._version  # inference tensors count no versions
    if isinstance(value, PLAIN):
        return repr(value) if value != value else value  # NaN must compare equal to NaN here
    return (id(value), len(value)) if isinstance(value, list | set | dict) else [id(value)]


def _has_state(value: Any) -> bool:
    """Whether the user's code may keep state in `value`: a layer, a small dictionary, or a user-defined object."""
    if isinstance(value, Module):
        return not isinstance(value, Metric)  # a metric counts this worker's own batches
    if isinstance(value, dict):
        return len(value) <= _MOST_ENTRIES and all(isinstance(key, str) and "." not in key for key in value)
    module_name = type(value).__module__
    is_foreign = is_library(module_name) or module_name.startswith(_OF_LIBRARIES)
    # Schedulers and optimizers are kept in step by the run's `Clock`.
    is_followed = isinstance(value, LRScheduler) or hasattr(value, "param_groups")
    is_data = hasattr(value, "__iter__") or hasattr(value, "__getitem__")
    has_attributes = hasattr(value, "__dict__") and len(vars(value)) <= _MOST_ENTRIES and isinstance(vars(value), dict)
    return has_attributes and not (is_foreign or is_followed or is_data or isinstance(value, Enum))


@cache
def _internal_attributes() -> frozenset[str]:
    """Return the names of the attributes that torch and Lightning keep in every module for their own use."""
    return frozenset(vars(LightningModule()).keys() - {"training", "_automatic_optimization"} | {"_hparams_initial"})
