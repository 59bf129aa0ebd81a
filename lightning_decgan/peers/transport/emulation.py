"""Lets the workers of one machine act as separate machines, each with an uplink of a given bandwidth and latency.

Local workers share cores, so the wall clock says little about separate machines. Each worker therefore keeps an
emulated clock. A step adds the time that it takes alone. A wait for others adds the time that the worker's own messages
need on its uplink, because its peers send as much to it at the same moment.

Most methods learn the same on any network, so nothing is really delayed for them. Asynchronous gossip learns less if
fewer swaps arrive. Its messages are held back for real, in proportion to how long the real steps take.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from dataclasses import dataclass

from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.utils.checks import check_choice, check_number
from lightning_decgan.utils.terminal import short

# A packet takes 1,538 bytes on the wire for 1,448 of data, and every second one is acknowledged with 90.
_PAYLOAD_PART = 1448 / (1538 + 90 / 2)
_LEAST_TIMED_STEPS, _TIMED_STEPS = 2, 15


@dataclass(frozen=True)
class Network:
    """The network between emulated machines, which are all alike.

    Args:
        mbit: the bandwidth of each machine's uplink, in Mbit/s.
        latency_ms: the one-way latency between two machines.
        step_ms: how long a training step takes on one machine. `None`: the command measures it on this machine.
        all_means: whether the mean of all workers for one validation adds to the time of all later ones, as in a real
            run. With `False`, each score has the time of a run that validates only there.

    Raises:
        TypeError, ValueError: a value is out of its range.

    Example:
        >>> round(Network(mbit=20, latency_ms=25).transfer_seconds(1e6, rounds=2), 3)
        0.487
    """

    mbit: float
    latency_ms: float = 0.0
    step_ms: float | None = None
    all_means: bool = True

    def __post_init__(self) -> None:
        check_number("mbit", self.mbit, "(0, inf)")
        check_number("latency_ms", self.latency_ms, "[0, inf)")
        if self.step_ms is not None:
            check_number("step_ms", self.step_ms, "(0, inf)")
        check_choice("all_means", self.all_means, (True, False))

    def __str__(self) -> str:
        steps = "" if self.step_ms is None else f", steps of {short(self.step_ms)} ms"
        return f"{self.mbit:g} Mbit/s, latency {self.latency_ms:g} ms{steps}"

    @property
    def speed(self) -> Speed:
        """What a TCP connection measures on this network."""
        return Speed(_PAYLOAD_PART * self.mbit * 1e6 / 8, self.latency_ms / 1e3)

    def transfer_seconds(self, size_bytes: float, rounds: float) -> float:
        """Return the time for sending these bytes in some rounds, each of which waits for the one before."""
        return size_bytes / self.speed.bytes_a_second + rounds * self.speed.latency_seconds


class EmulatedLine:
    """One worker's emulated clock, and the queue of its uplink.

    Args:
        network: the network, whose `step_ms` must be known.
        delays_swaps: whether swaps go through the queue. Otherwise the caller adds their time to the clock.

    Attributes:
        seconds: the emulated time.
    """

    def __init__(self, network: Network, delays_swaps: bool = False) -> None:
        assert network.step_ms is not None
        self.network = network
        self.step_seconds = network.step_ms / 1e3
        self.delays_swaps = delays_swaps
        self.seconds = 0.0
        self._free_at = 0.0  # the emulated time at which the uplink has sent all that is queued
        self._step_began = time.perf_counter()
        self._real_steps = deque[float](maxlen=_TIMED_STEPS)

    @property
    def _slowdown(self) -> float:
        """The real seconds that an emulated second takes."""
        # A first step, or one after a validation, may take minutes. Messages would stay queued for as long.
        steps = self._real_steps if len(self._real_steps) >= _LEAST_TIMED_STEPS else [self.step_seconds]
        return statistics.median_low(steps) / self.step_seconds

    def end_steps(self, count: int = 1) -> None:
        """Advance the clock by the steps that have passed since the last call."""
        now = time.perf_counter()
        self._real_steps.append((now - self._step_began) / max(count, 1))
        self._step_began = now
        self.seconds += count * self.step_seconds

    def set_clock(self, seconds: float) -> None:
        """Set the clock, so that what has happened since then takes no time."""
        self.seconds = self._free_at = seconds

    def send(self, size_bytes: int) -> None:
        """Queue a message on the uplink."""
        self._free_at = max(self._free_at, self.seconds) + self.network.transfer_seconds(size_bytes, rounds=0)

    def wait_for_answers(self) -> None:
        """Advance the clock until all that is queued has arrived."""
        self.seconds = max(self.seconds, self._free_at) + self.network.speed.latency_seconds

    def send_swap(self, size_bytes: int) -> float:
        """Queue a message that travels during the steps, and return the real seconds until it arrives."""
        slowdown = self._slowdown
        now = self.seconds + min((time.perf_counter() - self._step_began) / slowdown, self.step_seconds)
        self._free_at = max(self._free_at, now)
        self.send(size_bytes)
        return (self._free_at + self.network.speed.latency_seconds - now) * slowdown
