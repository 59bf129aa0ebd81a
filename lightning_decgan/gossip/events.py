"""Events in a worker's gossip, such as a lost neighbour: one line each, for the log and for summary.json."""

from __future__ import annotations

import collections
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from lightning_decgan.utils.terminal import log_detail

_log = logging.getLogger("lightning_decgan")


@dataclass(frozen=True)
class GossipEvent:
    """Something that a worker noticed.

    Attributes:
        kind: the type of the event.
            Workers: `"worker_lost"`, `"worker_left"`, `"worker_joined"`, `"joined"`, `"split"`, `"whole"`,
            `"took_over"`, `"dropped"` (what this worker trained apart from the others is given up), `"set_back"` (the
            worker with the best weights is gone).
            Gossip: `"payload_rejected"`, `"not_published"`, `"apart"` (the workers' models do not converge to each
            other), `"no_swaps"` (this one has not gossiped for long), `"network"` (what `compression="auto"` has
            chosen), `"stalled"` (a setting makes steps wait for the network), `"topology"` (it had to be replaced).
            Paces: `"pace"` (all wait for a slow machine), `"lockstep"` (each step calls a collective), `"behind"` (this
            worker skips steps), `"waits"` (what means, or steps that may not be skipped, cost), `"waits_for_site"`.
            After joining: `"copied"` (the attributes that this worker has got), `"rates"` (it follows the run's
            learning rates instead of its own).
            Data: `"data"` (workers may have the same batches), `"epoch"` (how many passes an epoch makes).
        step: the number of batches that this worker had trained on.
        worker: the worker that recorded the event.
        neighbor: the worker that the event concerns, if any.
        detail: a description for people to read.
        time: the Unix time, in seconds.
    """

    kind: str
    step: int
    worker: int
    neighbor: int | None
    detail: str
    time: float

    def __str__(self) -> str:
        about = "" if self.neighbor in (None, self.worker) else f", neighbour {self.neighbor}"
        return f"worker {self.worker}, step {self.step}{about}: {self.kind}: {self.detail}"


_FREQUENT = ("payload_rejected", "not_published", "network")  # may happen at every step
_ROUTINE = ("worker_joined", "worker_left", "joined", "copied", "whole", "network", "epoch")  # these are no warnings
# All members of a group have these together, so only their leader shows them.
_OF_A_GROUP = (
    "joined",
    "copied",
    "dropped",
    "behind",
    "rates",
    "waits",
    "set_back",
    "split",
    "whole",
)
_DAY_SECONDS = 86_400.0


class EventLog:
    """Logs the events of one worker, and keeps the last 100 of each kind.

    For kinds that may occur at every step, only the first 100 events of a day are kept and logged.

    Args:
        worker: this worker's number.
        is_follower: returns whether another worker speaks for this one's group.
        label: returns the words by which the terminal names a worker (`Mesh.label`).

    Example:
        >>> log = EventLog(worker=2)
        >>> log.add("worker_lost", step=7, neighbor=3, detail="no answer")
        >>> print(log.events[0])
        worker 2, step 7, neighbour 3: worker_lost: no answer
    """

    LIMIT = 100

    def __init__(
        self, worker: int, is_follower: Callable[[], bool] = bool, label: Callable[[int], str] = "worker {}".format
    ) -> None:
        self.worker = worker
        self.label = label
        self._is_follower = is_follower
        self.events: list[GossipEvent] = []
        self._counts: collections.Counter[tuple[str, float]] = collections.Counter()  # by kind and day
        self._lock = threading.Lock()  # the gossip thread and the training thread both write

    def add_once(self, kind: str, step: int, neighbor: int | None, detail: str) -> None:
        """Record and log an event, unless the log already has one of its kind."""
        if all(event.kind != kind for event in self.events):
            self.add(kind, step, neighbor, detail)

    def add(self, kind: str, step: int, neighbor: int | None, detail: str, is_shown: bool = True) -> None:
        """Record an event, and log it. Unless it `is_shown`, only a log file gets it."""
        with self._lock:
            kind_today = kind, time.time() // _DAY_SECONDS
            self._counts[kind_today] += 1
            if kind in _FREQUENT and self._counts[kind_today] > self.LIMIT:
                return
            same_kind = [event for event in self.events if event.kind == kind]
            if len(same_kind) >= self.LIMIT:
                self.events.remove(same_kind[0])
            event = GossipEvent(kind, step, self.worker, neighbor, detail, time.time())
            self.events.append(event)
            is_last = kind in _FREQUENT and self._counts[kind_today] == self.LIMIT
        if not is_shown or (kind in _OF_A_GROUP and self._is_follower()):
            log_detail(str(event))
            return
        if is_last:
            detail += f" (no more {kind!r} are logged today)"
        if kind in _FREQUENT and neighbor is not None:
            detail = f"with {self.label(neighbor)}: {detail}"
        _log.log(_level(kind), "%s, step %d: %s [%s]", self.label(self.worker), step, detail, kind)


def show_summary(kind: str, step: int, text: str) -> None:
    """Log one line for several events of one kind, which were not shown themselves."""
    _log.log(_level(kind), "step %d: %s [%s]", step, text, kind)


def _level(kind: str) -> int:
    return logging.INFO if kind in _ROUTINE else logging.WARNING
