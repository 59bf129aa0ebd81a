"""Counts what an exchange costs while it runs, and reports that afterwards."""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass, field


@dataclass(frozen=True)
class GossipReport:
    """The cost and the outcome of one exchange on this worker.

    Attributes:
        step: the batch after which the snapshot was taken, counted from 1.
        rounds: the number of gossip rounds.
        swaps: the number of finished swaps, one per neighbour and round.
        bytes_sent: the bytes that were sent; the same number was received.
        exchange_seconds: the time from the snapshot until the increments are ready and the snapshot has been sent.
            Most of it overlaps with training.
        wait_seconds: how long the training thread waited for the exchange.
        late_steps: by how many steps the increments came late.
        rejected: the number of swaps that were not added.
        neighbor_distance: the mean of `|s_j - s_i|` over the first round's neighbours, or `None` if there were none.
            With `Auto`, `Sparse` and `PowerGossip` it covers only what was sent.
    """

    step: int
    rounds: int
    swaps: int
    bytes_sent: int
    exchange_seconds: float
    wait_seconds: float = 0.0
    late_steps: int = 0
    rejected: int = 0
    neighbor_distance: float | None = None


@dataclass
class Tally:
    """The counters of the exchange that is in progress; `core_started` is the thread's CPU time at its start."""

    step: int
    started: float = field(default_factory=lambda: time.perf_counter())
    core_started: float = field(default_factory=lambda: time.thread_time())
    waited_seconds: float = 0.0
    swaps: int = 0
    bytes_sent: int = 0
    rejected: int = 0
    distances: list[float] = field(default_factory=list)
    decoded_blocks: int = 0
    is_empty: bool = True  # nothing has been written to the increments

    def report(self, rounds: int) -> GossipReport:
        """Return the report of the exchange, which has just ended."""
        distance = None
        if self.distances:
            distance = statistics.fmean(self.distances)
        return GossipReport(
            step=self.step,
            rounds=rounds,
            swaps=self.swaps,
            bytes_sent=self.bytes_sent,
            exchange_seconds=time.perf_counter() - self.started,
            rejected=self.rejected,
            neighbor_distance=distance,
        )
