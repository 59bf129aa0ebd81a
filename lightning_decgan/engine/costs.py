"""Measures what a worker trains, sends and waits for, and tells the user if a default costs much of that time."""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

from lightning_decgan.engine.figures import Figures, Machine, by_machine, describe, figures_of
from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.workers.weighting import is_clearly_slower
from lightning_decgan.peers.errors import GroupBroken
from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.rendezvous.entrance import is_first_of_machine
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.waits import Wait, count_into
from lightning_decgan.utils.terminal import short

_log = logging.getLogger("lightning_decgan")

_UPDATE_SECONDS = 1.0
_NOTICEABLE = 0.1  # the user is told of a cost above this part of the time
_LASTING_SECONDS = 10.0

OWN_PACE = (
    "With --pace own (pace='own' in the script) it would skip steps, and the run would make up to {gain:.1f} times as"
    " many in a second. You then promise that steps keep no state but weights, optimizers, schedulers, metrics and"
    " declared attributes, and that any worker may leave them out"
)
"""What a slow machine's user can do. `gain` is the ratio of the slowest step to the fastest."""


class Advice(NamedTuple):
    """What a front end's user can do about a cost that is reported.

    Attributes:
        on_slow_machine: how to avoid waiting for a slow machine.
        on_means: how to have fewer means. Their cost is not mentioned without it.
    """

    on_slow_machine: str = OWN_PACE
    on_means: str = ""


def explain_lockstep(call: str) -> str:
    """Say what a collective in each batch costs, and how to avoid the one that transformers makes by default."""
    text = f"the program calls {call} in its batches, so each step waits for all workers"
    if "all_gather" in call and "transformers.trainer" in sys.modules:
        text += (
            ". transformers.Trainer does that to count the labels of all workers. With"
            " TrainingArguments(average_tokens_across_devices=False) it does not: each worker's loss is then the mean"
            " over its own labels, so a label in a short batch counts more than one in a long batch"
        )
    return text


class Recorder:
    """Keeps one worker's `Figures`, and the last ones of all workers that it has met in this `fit`.

    Attributes:
        core_seconds: the processor time that the training thread has spent on gossip.
    """

    def __init__(self, mesh: Mesh, events: EventLog) -> None:
        self._mesh = mesh
        self._events = events
        self._session = mesh.session
        self._advice_on_means = ""
        self.core_seconds = 0.0
        self._began = time.perf_counter()
        self._updated = -math.inf
        self._waits = dict.fromkeys(Wait, 0.0)
        self._batches = self._bytes_sent = 0
        self._samples = self._models = 0.0
        self._workers = 1  # the most that this machine has had at once
        self._rows: dict[int, Row] = {}  # by the workers' names
        self._elsewhere: set[int] = set()  # the numbers of the workers on other machines
        self._is_speaker = self._is_closed = False

    @property
    def machines(self) -> list[Machine]:
        """The figures of each machine, also of those that have left."""
        return by_machine(self._rows.values())

    def begin(self, advice_on_means: str) -> None:
        """Start the clock. Call this on the training thread."""
        self._advice_on_means = advice_on_means
        self._began = time.perf_counter()
        count_into(self._waits)
        self._follow_members()

    def count_swap(self, neighbor: int, models: float, size_bytes: int) -> None:
        """Count a swap that has carried the fraction `models` of the model. This runs on the gossip thread."""
        if neighbor in self._elsewhere:
            self._models += models
            self._bytes_sent += size_bytes

    def count_batch(self, samples: float) -> None:
        """Count a trained batch; `samples` is 0 if its size is unknown."""
        self._batches += 1
        self._samples += samples or 1
        if time.perf_counter() - self._updated >= _UPDATE_SECONDS:
            self._update()

    def mention_costly_means(self, step: int) -> None:
        """Say once how much time the means of all workers have taken, if that is much."""
        seconds = self._waits[Wait.MEANS]
        if not self._advice_on_means or not self._is_speaker or seconds <= _LASTING_SECONDS:
            return
        part = seconds / (time.perf_counter() - self._began)
        if part > _NOTICEABLE:
            cost = f"this machine has spent {part:.0%} of its time on the mean of all workers' models"
            self._events.add("waits", step, None, f"{cost}. {self._advice_on_means}")
            self._advice_on_means = ""

    def flush(self) -> None:
        """Send the figures now, as the training may end before the next heartbeat."""
        self._update()
        if self._batches and self._elsewhere:
            self._mesh.tell()

    def close(self) -> None:
        """Stop measuring. If several machines have trained, log the figures once on each."""
        self._update()
        is_quiet = self._is_closed or isinstance(sys.exception(), GroupBroken)  # the figures would hide that line
        if not is_quiet and self._is_speaker and len(machines := self.machines) > 1:
            _log.info("%s", "\n".join(describe(machines, "Measured:")))
        self._is_closed = True

    def _update(self) -> None:
        """Read the other workers' figures, and publish this one's."""
        if not self._batches or self._is_closed:
            return
        self._updated = time.perf_counter()
        self._follow_members()
        figures = Figures(
            session=self._session,
            workers=self._workers,
            batches=self._batches,
            samples=round(self._samples),
            seconds=round(self._updated - self._began, 1),  # few digits, as each heartbeat carries them
            waits=[round(seconds, 1) for seconds in self._waits.values()],
            models=round(self._models, 2),
            bytes_sent=self._bytes_sent,
        )
        self._mesh.note(figures=tuple(figures))
        own = self._mesh.members.own
        self._rows[own.name] = own

    def _follow_members(self) -> None:
        with self._mesh.changed:
            own, view, rows = self._mesh.members.own, self._mesh.view, [*self._mesh.members.rows.values()]
        for row in rows:
            if row.run == own.run and "figures" in row.status and figures_of(row).session == self._session:
                self._rows[row.name] = row
        self._elsewhere = {row.number for row in view.rows.values() if row.endpoint.machine != own.endpoint.machine}
        self._workers = max(self._workers, len({*view.workers} - self._elsewhere))
        if own.status.get("over") != self._session:  # after that, workers exit in any order
            self._is_speaker = is_first_of_machine(own, [view.rows[worker] for worker in view.workers])


class SlowMachine:
    """Names the slowest machine once, if all workers train every step and waiting for it takes much of their time."""

    def __init__(self, mesh: Mesh, events: EventLog, speaks: Callable[[], bool]) -> None:
        self._mesh, self._events, self._speaks = mesh, events, speaks
        self._advice: str | None = OWN_PACE
        self._slowest: int | None = None
        self._since = 0.0

    def begin(self, advice: str | None) -> None:
        """Choose the sentence that follows the machine's name. With None, nothing is said."""
        self._advice = advice

    def look(self, step: int) -> None:
        """Compare the times of the steps that the workers have published."""
        if self._advice is None:
            return
        rows = self._mesh.view.rows
        speeds = {worker: status.get("speed") for worker, status in self._mesh.statuses(rows).items()}
        seconds = {worker: speed[0] for worker, speed in speeds.items() if speed and speed[0]}
        slowest = max(seconds, key=seconds.__getitem__, default=None)
        if slowest is None or min(seconds.values()) >= (1 - _NOTICEABLE) * seconds[slowest]:
            self._slowest = None
        elif self._slowest not in rows:
            self._slowest, self._since = slowest, time.perf_counter()
        elif time.perf_counter() - self._since > _LASTING_SECONDS and self._speaks():
            longest, shortest = seconds[slowest], min(seconds.values())
            advice = self._advice.format(gain=longest / shortest)
            if not is_clearly_slower(longest, shortest, False):
                advice = "Even with --pace own, a machine skips steps only below 80 % of the top speed"
            detail = (
                f"{rows[slowest].label} is slow: its step takes {short(longest, 2)} s, and the"
                f" fastest machine's {short(shortest, 2)} s, which therefore waits"
                f" {1 - shortest / longest:.0%} of its time."
                f" {advice}"
            )
            self._events.add("pace", step, None, detail)
            self._advice = None
