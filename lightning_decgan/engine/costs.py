"""Tells the user what a safe default costs, and which word wins that time back."""

from __future__ import annotations

import time
from collections.abc import Callable

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.run.weighting import is_clearly_slower
from lightning_decgan.peers.transport.mesh import Mesh

_NOTICEABLE = 0.1  # the user is told of a cost above this part of the time
_LASTING_SECONDS = 10.0

OWN_PACE = (
    "With --pace own (pace='own' in the script) it would skip steps, and the run would make up to {gain:.1f} times as"
    " many in a second. You then promise that steps keep no state but weights, optimizers, schedulers, metrics and"
    " declared attributes, and that any worker may leave them out"
)
"""What a slow machine's user can do. `gain` is the ratio of the slowest step to the fastest."""


class SlowMachine:
    """Names the slowest machine once, if all workers train every step and waiting for it takes much of their time.

    Attributes:
        advice: the sentence that follows. It is None if nothing should be said.
    """

    def __init__(self, mesh: Mesh, events: EventLog, speaks: Callable[[], bool]) -> None:
        self._mesh, self._events, self._speaks = mesh, events, speaks
        self.advice: str | None = OWN_PACE
        self._slowest: int | None = None
        self._since = 0.0

    def look(self, step: int) -> None:
        """Compare the times of the steps that the workers have published."""
        if self.advice is None:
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
            advice = self.advice.format(gain=longest / shortest)
            if not is_clearly_slower(longest, shortest, False):
                advice = "Even with --pace own, a machine skips steps only below 80 % of the top speed"
            detail = (
                f"{rows[slowest].endpoint.host} (worker {slowest}) is slow: its step takes {longest:.2g} s, and the"
                f" fastest machine's {shortest:.2g} s, which therefore waits {1 - shortest / longest:.0%} of its time."
                f" {advice}"
            )
            self._events.add("pace", step, None, detail)
            self.advice = None


class CostOfMeans:
    """Says once how much time the means of all workers take, if that is much.

    Attributes:
        advice: how the user can have fewer means. Nothing is said without it.
    """

    def __init__(self, events: EventLog, speaks: Callable[[], bool]) -> None:
        self._events, self._speaks = events, speaks
        self.advice = ""
        self._began, self._seconds = time.perf_counter(), 0.0

    def add(self, seconds: float, step: int) -> None:
        """Count the time of one mean."""
        self._seconds += seconds
        part = self._seconds / (time.perf_counter() - self._began)
        if self.advice and part > _NOTICEABLE and self._seconds > _LASTING_SECONDS and self._speaks():
            detail = f"this machine has spent {part:.0%} of its time on the mean of all workers' models. {self.advice}"
            self._events.add("waits", step, None, detail)
            self.advice = ""
