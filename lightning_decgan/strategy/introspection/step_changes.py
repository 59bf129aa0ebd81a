"""Decides from what a step has changed whether a slower worker may skip it.

Nobody can see from outside whether `self.count += 1` counts the run's steps or the pictures in this worker's list.
Running the step is right in both cases. So a step may be skipped only if each of its changes is one of these:

- to something that is shared, which the skipping worker then copies whole;
- to something that the user has declared each worker's own;
- to a list or a tensor that changes in every step, such as the outputs of an epoch or the last pictures.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.nn import Module, Parameter

from lightning_decgan.gossip.model.declarations import Declared
from lightning_decgan.strategy.introspection.attributes import Attribute, Version, has_state, is_number, some_items
from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.snapshots import NotCopied, Snapshots, to_json

_MOST_BYTES = 4096  # of shared values in the record of one step


class Changes(NamedTuple):
    """What a batch has changed.

    Attributes:
        forbidding: the paths of the changes that forbid skipping the step.
        values: the new shared values as JSON; None if some are on a GPU and were not read.
    """

    forbidding: list[str]
    values: str | None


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
        forbidding = [path for path in program.weight_copies if program.declared(path) is not Declared.OWN]
        values, is_complete = {}, True
        for path, before in changes.items():
            attribute, declared = program.attribute(path), program.declared(path)
            if attribute is None or declared is Declared.OWN:
                continue
            value = attribute.value
            if not _is_copied(attribute, declared):
                forbidding += [] if path in self._in_last_step and _is_collected(attribute, before) else [path]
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
        return Changes(forbidding, "" if forbidding else to_json(values) if is_complete else None)


def _is_copied(attribute: Attribute, declared: Declared | None) -> bool:
    """Whether a worker that skips gets this attribute. Larger buffers are averaged, and not copied."""
    value = attribute.value
    if not attribute.exists or isinstance(value, Module | Parameter) or (attribute.is_buffer and not is_number(value)):
        return False
    is_counter = attribute.is_buffer and isinstance(value, Tensor) and not value.is_floating_point()
    return declared is Declared.SHARED or (attribute.is_of_torch and is_counter)


def _is_collected(attribute: Attribute, before: Version | None) -> bool:
    """Whether an attribute is a list or a tensor, and not just numbers that are kept in one."""
    value: Any = attribute.value
    if isinstance(value, Tensor | np.ndarray):
        return not isinstance(value, Parameter) and (attribute.is_of_torch or not is_number(value))
    if has_state(value):  # its entries are judged one by one
        return not isinstance(value, Module)
    if isinstance(value, list | tuple | set | deque | dict):
        return before is None or before.length != len(value) or not any(map(is_number, some_items(value)))
    return False
