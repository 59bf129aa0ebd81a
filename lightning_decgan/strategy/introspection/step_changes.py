"""Decides from what a step has changed whether a slower worker may skip it, under `pace="own"`.

Nobody can see from outside whether `self.count += 1` counts the run's steps or the pictures in this worker's list.
Running the step is right in both cases. So a step may be skipped only if each of its changes is one of these:

- to something that is shared, which the skipping worker then copies whole;
- to something that the user has declared each worker's own;
- to something that collects results in every step, such as the outputs of an epoch or the last pictures.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Module, Parameter

from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import is_single_number
from lightning_decgan.strategy.introspection.attributes import Attribute, Attributes, Reading, differences
from lightning_decgan.strategy.introspection.snapshots import NotCopied, Snapshots, to_json

_MOST_BYTES = 4096  # of shared values in the record of one step


class Changes(NamedTuple):
    """What a batch has changed: the attributes that forbid skipping it, and the new shared values as JSON."""

    forbidding: list[str]
    values: str


class StepChanges:
    """Compares the user's attributes before and after each batch that this worker trains."""

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        self._weight_shapes = {weight.shape for weight in attributes.sharing.declarations.module.parameters()}
        self._before: Reading = {}
        self._values: dict[str, Any] = {}  # the objects that the attributes were then
        self._in_last_step: set[str] = set()  # the paths that have changed in it
        self._in_this_step: set[str] = set()

    def begin(self) -> None:
        """Read the attributes before a batch, if anything else than a batch may have changed them."""
        self._keep(self._attributes.read(is_thorough=False))

    def look(self, is_within_step: bool) -> Changes:
        """Return what has changed since the last call."""
        attributes, snapshots = self._attributes, Snapshots(_MOST_BYTES)
        now = attributes.read(is_thorough=False)
        changed = [path for path in differences(self._before, now) if attributes.declared(path) is not Declared.OWN]
        forbidding, values = [], {}
        for path in changed:
            attribute = now.get(path)
            try:
                if attribute is None:
                    raise NotCopied
                if attributes.declared(path) is Declared.SHARED and _is_copied(attribute):
                    values[path] = snapshots.take(attribute.value)
                elif path not in self._in_last_step or not self._is_collected(path, attribute):
                    raise NotCopied
            except NotCopied:
                forbidding.append((attribute or self._before[path]).whole)
        self._in_this_step.update(changed)
        if not is_within_step:
            self._in_last_step, self._in_this_step = self._in_this_step, set()
        self._keep(now)
        return Changes(forbidding, "" if forbidding else to_json(values))

    def _keep(self, reading: Reading) -> None:
        self._before, self._values = reading, {path: each.value for path, each in reading.items()}

    def _is_collected(self, path: str, attribute: Attribute) -> bool:
        """Whether a change only keeps a batch's results, and does not count, add up or average anything."""
        value = attribute.value
        if path not in self._before:
            return False
        if self._before[path].length != attribute.length:
            return True
        if isinstance(value, list | tuple):
            return value is not self._values[path] and all(map(self._is_output, value))
        if attribute.is_buffer:  # this worker gets a faster one's
            return not is_single_number(value)
        return self._is_output(value) and value is not self._values[path]

    def _is_output(self, value: Any) -> bool:
        """Whether a value is a tensor that is neither one number, nor has the shape of a weight, as its average has."""
        return type(value) is Tensor and not is_single_number(value) and value.shape not in self._weight_shapes


def _is_copied(attribute: Attribute) -> bool:
    """Whether a worker that skips gets this shared attribute. Larger buffers are broadcast, and not copied."""
    value = attribute.value
    return not isinstance(value, Module | Parameter) and (not attribute.is_buffer or is_single_number(value))
