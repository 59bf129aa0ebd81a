"""Warns when a worker keeps training without gossiping, because it would otherwise learn its own model unnoticed."""

from __future__ import annotations

import time

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.peers.rendezvous.meeting import Peers

_FIRST_SECONDS = 30.0  # the time without a swap before the first warning; it doubles for each further warning
_EXCHANGES = 20  # a warning also requires that more than this many exchanges were due in that time


class Isolation:
    """Watches the time since a worker's last swap.

    Args:
        peers: the other workers.
        events: where the warning goes.
        every: the number of batches from one exchange to the next.
    """

    def __init__(self, peers: Peers, events: EventLog, every: int) -> None:
        self._peers, self._events, self._every = peers, events, every
        self._swaps = 0
        self._batches = 0  # the batches since the last swap
        self._since = time.perf_counter()  # when the first of those batches ended
        self._patience_seconds = _FIRST_SECONDS

    def see_batch(self, step: int, swaps: int, group_size: int = 1) -> None:
        """Warn if there has been no swap for long. Call this after each batch, with the number of swaps so far."""
        if swaps != self._swaps or len(self._peers.world.workers) <= group_size:
            self._swaps, self._batches = swaps, 0
            return
        if not self._batches:
            self._since = time.perf_counter()
        self._batches += 1
        seconds = time.perf_counter() - self._since
        if seconds > self._patience_seconds and self._batches > _EXCHANGES * self._every:
            self._patience_seconds = 2 * seconds
            detail = (
                f"this worker has trained {self._batches} batches in {seconds:.0f} s without averaging its parameters"
                f" with any other worker: {self._explain()}"
            )
            self._events.add("no_swaps", step, None, detail)

    def _explain(self) -> str:
        mesh = self._peers.mesh
        awaited = self._peers.swaps.unanswered()
        others = awaited or [worker for worker in mesh.view.workers if worker != mesh.worker]
        if cut_off := [worker for worker in others if not mesh.can_reach(worker)]:
            return f"there is no connection to {mesh.label(*cut_off)}, neither directly nor through another worker"
        if busy := [worker for worker in awaited if mesh.is_busy(worker)]:
            return (
                f"a message to or from {mesh.label(*busy)} is still on its way; compression='auto' sends smaller ones"
            )
        return (
            f"no answer has come from {mesh.members.label(*others)}. Workers answer only between their batches, and"
            " may be very slow, validating, or waiting for data"
        )
