"""Gives a joining worker the attributes that the training has changed, or refuses a join that would lack one.

What cannot be sent is not lacking if the worker has it from elsewhere: from the checkpoint, from the hooks that it has
missed, or, if it was empty when the training began, from its own first step. But one step cannot rebuild the numbers
in a dictionary, which may count or add up all earlier steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from numbers import Number
from typing import Any

from torch import Tensor
from torch.nn import Module, Parameter

from lightning_decgan.engine.global_numbers import GlobalNumbers
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import is_single_number
from lightning_decgan.strategy.introspection.attributes import (
    CONTAINERS,
    DATA_PATHS,
    Attribute,
    Attributes,
    Reading,
    differences,
    holds_state,
)
from lightning_decgan.strategy.introspection.snapshots import NotCopied, Snapshots

# The room for undeclared attributes: in the copy of the training, and in the message at the first batch.
COPY_BYTES, JOIN_STATE_BYTES = 32_000_000, 2_000_000

_MOST_NAMES = 6  # in one message
_TOO_LARGE = f"has more than {COPY_BYTES // 10**6} MB, or holds objects"
_PRIVATE, _OF_THE_DATA = "may hold samples", "belongs to the data"
_COUNTS = "holds numbers under keys that may come from samples"
_NOT_REBUILT = _TOO_LARGE, _COUNTS  # a worker's first step does not make up for these


class StateLacking(Exception):
    """A joining worker would train without a part of the run's state. The message says which flag sends it."""


class StateTransfer:
    """Describes this worker's attributes for a joining worker, and takes over those of another worker.

    Create it when the training begins, after the start hooks.

    Args:
        attributes: reads and sets this worker's attributes.
        resumed: the paths that a checkpoint has changed before that. They count as changed by the training.

    Attributes:
        copied: the undeclared attributes that this worker has taken over.
    """

    def __init__(self, attributes: Attributes, resumed: Collection[str] = ()) -> None:
        self._attributes = attributes
        self._at_start = attributes.read(is_thorough=True)
        self._were_empty = {path for path, each in self._at_start.items() if _is_empty(each.value)}
        self._sent = {*resumed}  # one that has changed back must be sent again
        self._globals = GlobalNumbers(attributes.owners(), attributes.holders, holds_state)
        self._globals_of_run: Mapping[str, str] = {}
        self._unchecked: Mapping[str, Any] | None = None
        self.copied: set[str] = set()

    def describe(self, room_bytes: int) -> dict[str, Any]:
        """Return what has changed or is shared, as plain values and tensors.

        `values` has the snapshots, and `unsent` says of the other attributes why they are missing. `kinds` names
        layers, functions and other objects, so that the joining worker can compare its own with them. `globals` has
        a digest of each global variable in which a number has changed.
        """
        attributes, limited, unlimited = self._attributes, Snapshots(room_bytes), Snapshots(math.inf)
        now = attributes.read(is_thorough=True)
        wanted = {*differences(self._at_start, now), *self._sent}
        wanted -= {path for path in now.keys() - self._at_start.keys() if _is_empty(now[path].value)}
        values: dict[str, Any] = {}
        kinds: dict[str, str] = {}
        unsent: dict[str, str] = {}
        for path, attribute in now.items():
            value, declared = attribute.value, attributes.declared(path)
            is_wanted = declared is Declared.SHARED or (declared is None and path in wanted)
            if (
                not is_wanted
                or _is_below(path, values)
                or _is_in_checkpoint(attribute, attributes.may_cross(path, value))
            ):
                continue
            if kind := _kind(attribute):
                kinds |= {path: kind} if path in wanted and attributes.may_cross(path, None) else {}
            elif not attributes.may_cross(path, value):
                unsent[path] = _why_it_stays(path, attribute)
            else:
                try:
                    values[path] = (unlimited if declared or is_single_number(value) else limited).take(value)
                except NotCopied:
                    is_tried_in_parts = any(_parent(other) == path for other in now)
                    unsent |= {} if is_tried_in_parts or path not in wanted else {path: _TOO_LARGE}
        for path in [*unsent]:
            self._leave_out_with(path, now, values, unsent)
        self._sent.update(values)
        public: dict[str, str] = {}
        for path, why in unsent.items():
            whole = attributes.public_path(now[path].whole)
            if public.get(whole) not in _NOT_REBUILT:
                public[whole] = why
        changed = self._globals.changed().items()
        variables = {name: digest for name, digest in changed if attributes.declared(name) is not Declared.OWN}
        return {"values": values, "kinds": kinds, "unsent": public, "globals": variables}

    def _leave_out_with(self, path: str, now: Reading, values: dict[str, Any], unsent: dict[str, str]) -> None:
        """Leave out what is of no use without `path`: the rest of its object, and a number that counts its items."""
        missing = now[path]
        for other in [each for each in values if self._attributes.declared(each) is None]:
            is_count = (
                _parent(other) == _parent(path) and type(values[other]) is int and values[other] == missing.length > 0
            )
            if now[other].whole == missing.whole:
                del values[other]
            elif is_count:
                del values[other]
                unsent[other] = f"may count the items of {_name(path)}"

    def take_over(self, description: Mapping[str, Any], is_copy: bool) -> None:
        """Set the attributes from another worker's `describe`."""
        attributes, values = self._attributes, description["values"]
        failed, self._globals_of_run = attributes.assign(values), description["globals"]
        self.copied |= {_name(path) for path in values.keys() - {*failed} if attributes.declared(path) is None}
        if not is_copy:  # what the smaller message lacks, this worker has from the copy
            self._unchecked = {"unsent": {}, **(self._unchecked or {}), "kinds": description["kinds"]}
            return
        unsent = description["unsent"] | dict.fromkeys(failed, "cannot be built on this machine")
        self._unchecked = {"unsent": unsent, "kinds": description["kinds"]}

    def check_before_first_step(self) -> None:
        """Raise `StateLacking` if this worker has joined, and lacks an attribute that its own steps cannot build."""
        self._check_globals()
        unsent = self._unchecked["unsent"] if self._unchecked else {}
        self._check({path: why for path, why in unsent.items() if not self._may_come_later(path, why)})

    def _check_globals(self) -> None:
        of_run, self._globals_of_run = self._globals_of_run, {}
        if names := self._globals.differing(of_run):
            raise StateLacking(
                f"the training has changed a number in a global variable ({summarize(names)}), which a joining worker"
                " does not get. Keep it in an attribute of the module or of a callback. If each worker may begin"
                f" afresh, start all machines with --own-attribute {names[0]}"
            )

    def _may_come_later(self, path: str, why: str) -> bool:
        """Whether this worker's first step may build an attribute, from its own data."""
        parts = [each for each, attribute in self._at_start.items() if attribute.whole == path]
        began_empty = not parts or not self._were_empty.isdisjoint(parts)
        return why == _OF_THE_DATA or (began_empty and why not in _NOT_REBUILT)

    def check_after_first_step(self) -> None:
        """Raise `StateLacking` if this worker has joined, and its first step has not built what could not be sent."""
        unchecked, self._unchecked = self._unchecked, None
        if unchecked is None:
            return
        self._check_globals()
        self._check(unchecked["unsent"])
        for path in self.differing(unchecked["kinds"]):
            raise StateLacking(
                f"the other workers have set {_name(path)} to {unchecked['kinds'][path]}, and such an object cannot be"
                " sent. Set it in on_train_epoch_start, or under a condition such as `global_step >= N` instead of"
                f" `== N`. If this worker may keep its own, say --own-attribute {_name(path)}"
            )

    def _check(self, unsent: Mapping[str, str]) -> None:
        """Raise `StateLacking` unless all of these attributes have changed on this worker too."""
        now = self._attributes.read(is_thorough=True) if unsent else {}
        changed = {
            self._attributes.public_path(now[path].whole) for path in differences(self._at_start, now) if path in now
        }
        if lacking := [path for path in unsent if path not in changed]:
            reasons = "; ".join(f"{_name(path)} {unsent[path]}" for path in lacking[:_MOST_NAMES])
            first, advice = _name(lacking[0]), " If no data is confidential, --data shared on all machines sends all."
            is_private = _PRIVATE in reasons or _COUNTS in reasons
            raise StateLacking(
                f"the training has changed attributes that a joining worker does not get: {reasons}. Start all machines"
                f" with --shared-attribute {first} to send one, or with --own-attribute {first} if each worker may"
                f" begin afresh. The script may declare it instead, by the line `shared_attributes = [{first!r}]` in"
                f" its module's class.{advice * is_private}"
            )

    def differing(self, kinds: Mapping[str, str]) -> list[str]:
        """Return the paths at which this worker has a different kind of object than another worker has described."""
        now = self._attributes.read(is_thorough=False) if kinds else {}
        return [path for path, kind in kinds.items() if path not in now or _kind(now[path]) != kind]


def summarize(names: Iterable[str]) -> str:
    """List some names in about a line."""
    listed = sorted(names)
    return ", ".join(listed[:_MOST_NAMES]) + f" and {len(listed) - _MOST_NAMES} more" * (len(listed) > _MOST_NAMES)


def _kind(attribute: Attribute) -> str:
    """Return the name of a layer, function, optimizer, enum member or user-defined object; "" for anything else."""
    value = attribute.value
    if isinstance(value, Enum):
        return str(value)
    if isinstance(value, Module) and isinstance(attribute.content, list):  # it is outside the model, as an average is
        return ""
    is_object = callable(value) or (
        isinstance(attribute.content, type) and not isinstance(value, (Tensor, *CONTAINERS))
    )
    return getattr(value, "__qualname__", type(value).__name__) if is_object else ""


def _why_it_stays(path: str, attribute: Attribute) -> str:
    """Say why an attribute that may not leave this machine is missing."""
    if path.startswith(DATA_PATHS):
        return _OF_THE_DATA
    entries = [attribute.value] if isinstance(attribute.holder, dict) else []
    if isinstance(attribute.value, dict):
        entries = [*dict.values(attribute.value)]
    has_numbers = any(isinstance(each, Number) or (each is not None and is_single_number(each)) for each in entries)
    return _COUNTS if has_numbers else _PRIVATE


def _is_in_checkpoint(attribute: Attribute, may_cross: bool) -> bool:
    """Whether the copy of the weights brings this. A counter in a buffer is sent again, as the copy is older."""
    if isinstance(attribute.value, Parameter) or attribute.content is Parameter:
        return True
    is_saved = attribute.is_buffer and attribute.key not in attribute.holder._non_persistent_buffers_set
    return is_saved and may_cross and not is_single_number(attribute.value)


def _is_empty(value: Any) -> bool:
    return value is None or (isinstance(value, CONTAINERS) and not value)


def _name(path: str) -> str:
    return path.removeprefix("self.")


def _parent(path: str) -> str:
    return path.rpartition(".")[0]


def _is_below(path: str, others: Mapping[str, Any]) -> bool:
    return bool(parent := _parent(path)) and (parent in others or _is_below(parent, others))
