"""Finds which attributes of some objects have changed since the last check, quickly enough to run in each step.

Most dictionaries of attributes belong to layers, and stay as they are. `stillness.py` confirms that for all of them in
one pass, so that only the others are read one by one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from operator import is_
from typing import Any, NamedTuple

from torch.nn import Module
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm

from lightning_decgan.compat.lightning_api import LightningModule
from lightning_decgan.peers.protocols.checksum import checksum
from lightning_decgan.strategy.introspection.stillness import Stillness, can_follow
from lightning_decgan.strategy.introspection.versions import (
    MOST_ENTRIES,
    PLAIN,
    CannotWatch,
    Version,
    has_slots,
    has_state,
    is_constant,
    is_small_tensor,
    stored_items,
    version_of,
    walk,
)

_DEPTH = 3  # what lies deeper has no path of its own, and is watched as a part of the attribute that holds it
_STILL_CHECKS = 16  # a dictionary counts as still if it has not changed in so many checks
_KINDS = ("_buffers", "_parameters", "_modules")  # the dictionaries that a layer has in addition to `__dict__`


class Attribute(NamedTuple):
    """The place of an attribute, which need not exist yet: the object that has it, a dictionary, and the key there."""

    holder: Any
    entries: dict[str, Any]
    key: str

    @property
    def value(self) -> Any:
        """The present value, or None."""
        return dict.get(self.entries, self.key)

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
    def is_registered(self) -> bool:
        """Whether it is a layer's parameter, buffer or sublayer, or a weight that a hook such as a norm computes."""
        if not isinstance(self.holder, Module):
            return False
        is_computed = any(f"{self.key}_{suffix}" in self.holder._parameters for suffix in ("orig", "g"))
        return is_computed or self.entries is not vars(self.holder)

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
    known: dict[str, Any] | None = None  # the objects themselves, so that no other object can get one of their ids
    versions: dict[str, Version] = field(default_factory=dict)
    mutable: list[str] = field(default_factory=list)  # attributes that can change and stay the same object
    changed_at: int = 0  # the number of the last check that has found a change

    def followed_keys(self) -> list[str]:
        """Return the keys that `only` and `skipped` select."""
        return [key for key in self.only or [*self.entries] if key in self.entries and key not in self.skipped]

    def watched_keys(self) -> list[str]:
        """Return the keys to watch. Of torch's own layers these are the settings, such as a dropout's `p`."""
        entries, keys = self.entries, self.followed_keys()
        if isinstance(self.holder, Module) and _is_of_torch(self.holder) and entries is vars(self.holder):
            return [key for key in keys if key in self.versions or (key[0] != "_" and isinstance(entries[key], PLAIN))]
        return keys


class Attributes:
    """Watches objects, their layers, and all that they hold.

    An attribute is named by its path, such as `self.encoder.dropout.p`.

    Attributes:
        unwatched: the paths of the attributes that may change without `changes` reporting it.
    """

    def __init__(self) -> None:
        self._owners: dict[tuple[str, str], _Owner] = {}  # keyed by path and kind, as a layer has several dictionaries
        self.unwatched: set[str] = set()
        self._roots: set[str] = set()
        self._watched: set[int] = set()  # the ids of the watched dictionaries
        self._unread: list[_Owner] = []  # what `changes` has yet to read; reading one may add others
        self._checks = 0
        self._stillness = Stillness()  # of the owners that are not among the restless
        self._restless: dict[tuple[str, str], _Owner] = {}
        # Whether a dictionary that `_stillness` follows has lost its path. Another attribute may still refer to it.
        self._has_replaced_still = False

    def watch(self, path: str, thing: Any, only: Collection[str] | None = None, skipped: Collection[str] = ()) -> None:
        """Watch an object or a dictionary under `path`. It may already be watched, or replace another at that path."""
        self._roots.add(path)
        self._watch(path, thing, _DEPTH, only, skipped)

    def changes(self) -> dict[str, Version | None]:
        """Return the paths that have changed, appeared or gone since the last call, each with its version before."""
        self._checks += 1
        is_still, self._has_replaced_still = not self._has_replaced_still and self._stillness.holds(), False
        self._unread = [*(self._restless if is_still else self._owners).values()]
        changed: dict[str, Version | None] = {}
        while self._unread:
            owner = self._unread.pop()
            if found := dict(self._read(owner)):
                owner.changed_at = self._checks
                changed |= found
        if not is_still or (self._checks % _STILL_CHECKS == 0 and any(map(self._may_rest, self._restless.values()))):
            self._sort_owners()
        return changed

    def _sort_owners(self) -> None:
        """Divide the owners into those that one pass can check, and the restless. Call this when all are up to date."""
        self._stillness, self._restless = Stillness(), {}
        for key, owner in self._owners.items():
            if self._may_rest(owner):
                self._stillness.add(owner.entries, owner.followed_keys(), self._watched_in_place(owner))
            else:
                self._restless[key] = owner

    def _may_rest(self, owner: _Owner) -> bool:
        """Whether an owner has not changed lately, and `Stillness` would notice every change of it."""
        has_grown = owner.holder is owner.entries and not has_state(owner.entries)
        may_create_values = _has_own_lookup(type(owner.entries))
        if has_grown or may_create_values or self._checks - owner.changed_at < _STILL_CHECKS - 1:
            return False
        are_buffers = isinstance(owner.holder, Module) and owner.entries is owner.holder._buffers
        return all(can_follow(value, are_buffers, self._has_path) for value in self._watched_in_place(owner))

    def _watched_in_place(self, owner: _Owner) -> list[Any]:
        return [dict.get(owner.entries, key) for key in owner.mutable]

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

    def version(self, path: str) -> Version:
        """Return the version that an attribute had at the last check."""
        parent, _, key = path.rpartition(".")
        owners = filter(None, (self._owners.get((parent, kind)) for kind in ("", *_KINDS)))
        return next((owner.versions[key] for owner in owners if key in owner.versions), Version())

    def objects_in(self, value: Any) -> Iterator[Any]:
        """Yield a value and the objects inside it, down to those whose attributes have paths of their own."""
        with suppress(CannotWatch):
            yield from (item for item, _ in walk(value, self._has_path))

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
        self._add("", _Owner(path, thing, entries, depth, None, _internal_attributes().union(skipped)))
        for kind in _KINDS:
            # Each worker has its own statistics of a batch norm, and its own vectors of a spectral norm.
            is_per_worker = kind == "_buffers" and isinstance(thing, _NormBase | _SpectralNorm)
            if isinstance(entries[kind], dict) and (entries[kind] or not is_torch_layer) and not is_per_worker:
                self._add(kind, _Owner(path, thing, entries[kind], depth + 1))

    def _add(self, kind: str, owner: _Owner) -> None:
        if (before := self._owners.get((owner.path, kind))) is not None:
            self._watched.discard(id(before.entries))
            owner.versions = before.versions
            self._has_replaced_still |= self._stillness.follows(before.entries)
        owner.changed_at = self._checks
        self._owners[owner.path, kind] = self._restless[owner.path, kind] = owner
        self._watched.add(id(owner.entries))
        self._unread.append(owner)

    def _read(self, owner: _Owner) -> Iterator[tuple[str, Version | None]]:
        """Yield an owner's changed attributes, and start watching the new objects among them."""
        entries, before = owner.entries, owner.known
        if owner.holder is entries and not has_state(entries):  # it has grown, and is now watched as a whole
            return
        if before is not None and _holds_the_same(entries, before):
            keys = owner.mutable  # nothing was assigned, so only changes in place are possible
        else:
            for key in owner.versions.keys() - entries.keys():
                self.unwatched.discard(f"{owner.path}.{key}")
                yield f"{owner.path}.{key}", owner.versions.pop(key)
            keys = self._follow_assignments(owner)
        for key in keys:
            value, old = dict.get(entries, key), owner.versions.get(key)
            # A checksum also shows a change through `.data`. Buffers get none, as gossip may change them that way.
            if is_small_tensor(value) and not Attribute(owner.holder, entries, key).is_buffer:
                version = Version(id(value), checksum(value))
            else:
                version = version_of(value, old, self._has_path)
            if version != old:
                owner.versions[key], path = version, f"{owner.path}.{key}"
                (self.unwatched.discard if version.is_complete else self.unwatched.add)(path)
                yield path, old

    def _follow_assignments(self, owner: _Owner) -> list[str]:
        """Start watching the objects that were assigned, and return the keys whose versions may have changed."""
        now = dict(dict.items(owner.entries))
        before, owner.known = owner.known or {}, now
        assigned = {key for key, value in now.items() if key not in before or before[key] is not value}
        if now.keys() != before.keys() or not assigned.isdisjoint(owner.followed_keys()):
            owner.changed_at = self._checks
        watched = owner.watched_keys()
        # If an object is replaced, another key may still refer to it, so all keys are read. A number affects no other.
        if all(is_constant(now[key]) and is_constant(before.get(key)) for key in assigned.intersection(watched)):
            watched = [key for key in watched if key in assigned]
        for key in watched:
            if owner.depth and owner.versions.get(key, Version()).identity != id(now[key]):
                self._enter(f"{owner.path}.{key}", now[key], owner.depth - 1)
        still_mutable = [key for key in owner.mutable if key in now and key not in assigned and key not in watched]
        owner.mutable = still_mutable + [key for key in watched if self._is_mutable(now[key])]
        return watched + still_mutable

    def _has_path(self, value: Any) -> bool:
        """Whether all attributes or entries of a value are watched under paths of their own."""
        is_whole = has_state(value) and not has_slots(value)
        return is_whole and id(value if isinstance(value, dict) else vars(value)) in self._watched

    def _is_mutable(self, value: Any) -> bool:
        return isinstance(value, dict) or not (is_constant(value) or self._has_path(value))

    def _enter(self, path: str, value: Any, depth: int) -> None:
        """Watch what is inside a new value."""
        if has_state(value):
            self._watch(path, value, depth)
        elif isinstance(value, list | tuple) and len(value) <= MOST_ENTRIES:
            for index, item in enumerate(value):
                if has_state(item):
                    self._watch(f"{path}.{index}", item, depth)


def _holds_the_same(entries: dict[str, Any], before: dict[str, Any]) -> bool:
    return [*dict.keys(entries)] == [*before] and all(map(is_, stored_items(entries), before.values()))


def _has_own_lookup(cls: Any) -> bool:
    return hasattr(cls, "__missing__") or cls.__getitem__ is not dict.__getitem__


def _is_of_torch(thing: Any) -> bool:
    return type(thing).__module__.startswith("torch.")


@cache
def _internal_attributes() -> frozenset[str]:
    """Return the names of the attributes that torch and Lightning keep in every module for their own use."""
    return frozenset(vars(LightningModule()).keys() - {"training", "_automatic_optimization"} | {"_hparams_initial"})
