"""Measures the bandwidth and latency of the connection to another worker, from the messages that it carries."""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import NamedTuple

LEAST_TIMED_BYTES, MOST_TIMED_BYTES = 1 << 11, 1 << 16
"""The range of `Speedometer.timed_bytes`."""

_FIRST_TIMED_BYTES = 1 << 13  # `timed_bytes` before the first measurement
_TIMED_SECONDS = 0.03  # a message that is expected to take this long is large enough to show the bandwidth
_LEAST_SECONDS = 0.008  # minimum time that a small message counts as, since it may have arrived in one read
_LEAST_MEASUREMENTS = 3  # measurements that an estimate needs, so that one pause changes nothing
_RECENT_RATES, _KEPT_RATES = 5, 15
_MOST_OF_MEDIAN = 1.5  # the estimate is at most this many times the median of the kept rates


class Speed(NamedTuple):
    """The bandwidth and latency of a connection.

    Attributes:
        bytes_a_second: the rate at which large messages arrive.
        latency_seconds: the one-way latency.
        is_lower_bound: whether the messages so far were too small to be timed, so the connection may be much faster.
    """

    bytes_a_second: float
    latency_seconds: float
    is_lower_bound: bool = False


class Speedometer:
    """Keeps the last measurements of one connection.

    Attributes:
        latencies: the most recent one-way latencies, in seconds.
        probed: `time.perf_counter()` of the last probe.
    """

    def __init__(self) -> None:
        self.latencies = deque[float](maxlen=_LEAST_MEASUREMENTS)
        self.probed = -math.inf
        self._rates = deque[tuple[float, bool]](maxlen=_KEPT_RATES)  # each with whether it is only a lower bound
        self._rate = 0.0  # the current estimate, in bytes a second
        self._is_lower_bound = False

    @property
    def speed(self) -> Speed | None:
        """The bandwidth and latency, or None until each has been measured a few times."""
        latencies = [*self.latencies]
        if min(len(self._rates), len(latencies)) < _LEAST_MEASUREMENTS:
            return None
        # Delays only add to a latency, so the minimum is the best estimate.
        return Speed(self._rate, min(latencies), self._is_lower_bound)

    @property
    def rough_rate(self) -> float:
        """The bytes a second by however few measurements; infinite if no message was large enough to be timed."""
        if self._is_lower_bound or not self._rate:
            return math.inf
        return self._rate

    @property
    def timed_bytes(self) -> int:
        """The smallest message size that takes long enough to be timed."""
        wanted = _TIMED_SECONDS * self._rate if self._rate else _FIRST_TIMED_BYTES
        return int(min(max(wanted, LEAST_TIMED_BYTES), MOST_TIMED_BYTES))

    def count(self, size_bytes: int, seconds: float) -> None:
        """Record how long a message took to arrive.

        Messages that share the connection seem slower than it is, so the estimate is the second highest recent rate.
        But a message whose first packet was lost seems to arrive all at once. Believing two of those would make the
        next messages far too large, and lose more packets. So the median of a longer time limits the estimate.
        """
        if size_bytes >= self.timed_bytes:
            is_too_small = size_bytes < MOST_TIMED_BYTES and seconds < _LEAST_SECONDS
            counted_seconds = _LEAST_SECONDS if is_too_small else max(seconds, 1e-6)
            self._rates.append((size_bytes / counted_seconds, is_too_small))
            recent = sorted([*self._rates][-_RECENT_RATES:])
            rate, is_lower_bound = recent[-2] if len(recent) >= _LEAST_MEASUREMENTS else recent[-1]
            median = statistics.median_high(math.inf if is_bound else each for each, is_bound in self._rates)
            self._rate = min(rate, _MOST_OF_MEDIAN * median)
            self._is_lower_bound = is_lower_bound and median == math.inf
