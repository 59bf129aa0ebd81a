"""Decides when each tensor may get the increments of gossip, so that the program has the last word on its weights.

A program may constrain a parameter after its optimizer's step: it clamps, normalizes or masks it. Increments that came
later would break the constraint. So a parameter's *turn* is within that step. If the parameter does not step in a
batch, its increments are kept until it does (`tensors/pending.py`).

Other tensors get their increments at the end of the batch: buffers, and parameters that have not stepped for a while.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import Download
from lightning_decgan.utils.checksum import checksums

_PATIENCE_BATCHES = 16  # a parameter that has not stepped for longer is taken to be frozen


class _Step(NamedTuple):
    """An optimizer's step: the optimizer's id, and how many steps of the batch have come before."""

    optimizer: int
    number: int


class Turns:
    """Follows the optimizers' steps of one worker. Tensors are given by their names.

    Attributes:
        edited: the parameters that the program has changed between their step and the end of a batch, as far as
            `look_for_edits` was asked to find them.
    """

    def __init__(self) -> None:
        self.edited: set[str] = set()
        self._batches = 0
        self._steps = self._usual_steps = 0  # the optimizers' steps in this batch, and in the last that had any
        self._last_batch: dict[str, int] = {}  # in which each parameter has stepped
        self._steppers: dict[str, list[_Step]] = {}  # the steps of each in this batch
        self._starts: list[Tensor | None] = []  # a sample of the weights before each step of this batch
        self._unread: tuple[Download, Mapping[str, slice], dict[tuple[int, ...], list[str]]] | None = None
        self._turns: dict[str, int] = {}  # how many of its steps in a batch come before a parameter's turn, if any
        self._checksums: dict[str, str] = {}

    @property
    def has_steps(self) -> bool:
        """Whether an optimizer has stepped in this batch."""
        return self._steps > 0

    @property
    def is_last_step(self) -> bool:
        """Whether this batch has had as many optimizer steps as the last one."""
        return self._steps >= self._usual_steps

    def see_step(self, optimizer: object, names: Collection[str], start: Tensor | None) -> list[str]:
        """Count an optimizer's step of these parameters, and return those whose turn it is.

        A program may take trial steps and then restore its weights, which would drop the increments. The inner steps of
        meta-learning come before those of another optimizer, and an unrolled GAN repeats the same one. So the turn is
        the first step of the optimizer that steps a parameter last, as the last batch has shown. If the program
        has taken that step back, as an extragradient method does, the turn is the first step that it has kept.

        `start` is a sample of the weights before this step. Steps within each other have the same one.
        """
        self._avoid_trials()
        step = _Step(id(optimizer), self._steps)
        self._steps += 1
        self._starts.append(start)
        due = []
        for name in names:
            steppers = self._steppers.setdefault(name, [])
            if len(steppers) == self._turns.get(name, 0):
                due.append(name)
            steppers.append(step)
        return due

    @property
    def has_repeats(self) -> bool:
        """Whether a parameter has taken one step after another in this batch."""
        starts = self._starts
        return any(starts[steps[0].number] is not starts[steps[-1].number] for steps in self._steppers.values())

    def look_for_trials(self, end: Tensor | None, places: Mapping[str, slice]) -> None:
        """Begin to find the steps that were taken back, given a sample after all of them. This does not wait for a GPU.

        `places` says where each parameter is in a sample.
        """
        samples = [each for each in self._starts if each is not None and end is not None and each.shape == end.shape]
        if end is None or len(samples) < len(self._starts):  # other tensors gossip now
            return
        by_steps = defaultdict[tuple[int, ...], list[str]](list)
        for name, steps in self._steppers.items():
            if len(steps) > 1 and name in places:
                by_steps[tuple(step.number for step in steps)].append(name)
        with torch.autocast("cpu", enabled=False):  # it refuses to join the other kind of half precision
            self._unread = Download(torch.stack([*samples, end]).float()), places, by_steps

    def _avoid_trials(self) -> None:
        if self._unread is None:
            return
        (download, places, by_steps), self._unread = self._unread, None
        samples = download.result().numpy()
        for numbers, names in by_steps.items():
            own = np.concatenate([samples[[*numbers, -1], places[name]] for name in names], axis=1)
            kept = _kept_steps([row.tobytes() for row in own])
            for name in names:
                if kept and self._turns[name] not in kept:
                    self._turns[name] = kept[0]

    def waits(self, name: str) -> bool:
        """Whether a tensor's increments must wait for its next step."""
        last_batch = self._last_batch.get(name)
        return name in self._steppers or (last_batch is not None and self._batches - last_batch <= _PATIENCE_BATCHES)

    def look_for_edits(self, stepped: Mapping[str, Tensor]) -> None:
        """Note the values of parameters right after their step. This and `find_edits` wait for a GPU."""
        self._checksums |= checksums({name: tensor for name, tensor in stepped.items() if name not in self.edited})

    def find_edits(self, tensors: Mapping[str, Tensor]) -> None:
        """Add to `edited` the parameters that have changed since `look_for_edits`."""
        now = checksums({name: tensors[name] for name in self._checksums if name in tensors})
        self.edited.update(name for name in now if now[name] != self._checksums[name])
        self._checksums = {}

    def end_batch(self) -> None:
        """Count a batch."""
        for name, steppers in self._steppers.items():
            self._last_batch[name] = self._batches
            self._turns[name] = [step.optimizer for step in steppers].index(steppers[-1].optimizer)
        self._usual_steps = self._steps or self._usual_steps
        self._steps, self._steppers, self._starts = 0, {}, []
        self._batches += 1

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to decide as this one does."""
        self._avoid_trials()
        return {
            "edited": sorted(self.edited),
            "usual_steps": self._usual_steps,
            "idle_batches": {name: self._batches - batch for name, batch in self._last_batch.items()},
            "turns": {name: turn for name, turn in self._turns.items() if turn},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`."""
        self.edited, self._usual_steps, self._turns = {*state["edited"]}, state["usual_steps"], {**state["turns"]}
        self._last_batch = {name: self._batches - batches for name, batches in state["idle_batches"].items()}
        self._unread = None


def _kept_steps(weights: Sequence[bytes]) -> list[int]:
    """Return the steps that are not taken back, given the weights before each step and those after the last.

    Example: the weights return to `a` after a trial step, and to `c` after another.
        >>> _kept_steps([b"a", b"a", b"c", b"c"])
        [1]
    """
    last_seen = {values: step for step, values in enumerate(weights)}
    kept, step = [], last_seen[weights[0]]
    while step < len(weights) - 1:
        kept.append(step)
        step = last_seen[weights[step + 1]]
    return kept
