"""Decides from what a step has changed whether a slower worker may skip it.

Nobody can see from outside whether `self.count += 1` counts the run's steps or the pictures in this worker's list.
Running the step is right in both cases. So a step may be skipped only if each of its changes is one of these:

- to something that is shared, which the skipping worker then copies whole;
- to something that the user has declared each worker's own;
- to something that collects results in every step, such as the outputs of an epoch or the last pictures.

What cannot be watched counts as changed in every step.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from torch import Tensor
from torch.nn import Module, Parameter

from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.strategy.introspection.attributes import Attribute
from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.snapshots import NotCopied, Snapshots, to_json
from lightning_decgan.strategy.introspection.versions import CONTAINERS, Version, has_state, is_number

_MOST_BYTES = 4096  # of shared values in the record of one step


class Changes(NamedTuple):
    """What a batch has changed.

    Attributes:
        forbidding: the paths of the changes that forbid skipping the step.
        values: the new shared values as JSON; None if some are on a GPU and were not read.
        unwatched: the paths that forbid it although no change was seen.
    """

    forbidding: list[str]
    values: str | None
    unwatched: list[str]


class StepChanges:
    """Inspects the user's state after each batch that this worker trains."""

    def __init__(self, program: ProgramState) -> None:
        self._program = program
        self._in_last_step: set[str] = set()  # the paths that have changed in it
        self._in_this_step: set[str] = set()

    def look(self, reads_device: bool, is_within_step: bool = False) -> Changes:
        """Return what has changed since the program's last check. Reading values on a GPU makes the host wait."""
        program, snapshots = self._program, Snapshots(_MOST_BYTES)
        changes = program.find_changes()
        forbidding: list[str] = []
        unwatched = sorted(program.unwatched() - changes.keys())
        values, is_complete = {}, True
        for path, before in changes.items():
            attribute, declared = program.attribute(path), program.declared(path)
            if attribute is None or declared is Declared.OWN:
                continue
            value = attribute.value
            if not _is_copied(attribute, declared):
                if path not in self._in_last_step or not self._is_collected(path, attribute, before):
                    forbidding.append(path)
            elif isinstance(value, Tensor) and not value.is_cpu and not reads_device:
                is_complete = False
            elif not program.may_cross(path, value):
                forbidding.append(path)
            else:
                try:
                    values[path] = snapshots.take(value)
                except NotCopied:
                    forbidding.append(path)
        self._in_this_step.update(changes)
        if not is_within_step:
            self._in_last_step, self._in_this_step = self._in_this_step, set()
        text = "" if forbidding or unwatched else to_json(values) if is_complete else None
        return Changes(forbidding, text, unwatched)

    def _is_collected(self, path: str, attribute: Attribute, before: Version | None) -> bool:
        """Whether a change only keeps a batch's results, and does not count, add up or average anything."""
        program, value = self._program, attribute.value
        now = program.version(path)
        if before is None or isinstance(value, Module | Parameter):
            return False
        if before.length != now.length:
            return isinstance(value, CONTAINERS)
        if path in program.weight_copies:
            return False
        if isinstance(value, Tensor | np.ndarray):
            if is_number(value):
                return attribute.is_of_torch
            return attribute.is_buffer or before.identity != now.identity or program.refers_to_model(value)
        # Entries that have paths of their own are judged one by one, and do not count in `has_numbers`.
        return (isinstance(value, CONTAINERS) or has_state(value)) and not now.has_numbers


def _is_copied(attribute: Attribute, declared: Declared | None) -> bool:
    """Whether a worker that skips gets this attribute. Larger buffers are averaged, and not copied."""
    value = attribute.value
    if not attribute.exists or isinstance(value, Module | Parameter) or (attribute.is_buffer and not is_number(value)):
        return False
    is_counter = attribute.is_buffer and isinstance(value, Tensor) and not value.is_floating_point()
    return declared is Declared.SHARED or (attribute.is_of_torch and is_counter)
