"""Measures each worker's speed, and derives its weight in the mean and the factor on its learning rates.

With plain averaging the mean moves at the workers' average pace, so slow workers hold the fast ones back. Instead,
worker i of pace p_i (steps a second, the fastest has 1) and b_i samples a step gets

    mass      m_i = p_i b_i                           two workers meet at their mean weighted by masses
    trust     t_i = b_i min(p_i^(1/4), 8 p_i)         the weight of one step; less for a slow worker's older gradients
    factor    f_i = (t_i / m_i) sum(m) / sum(p t)     multiplies the worker's learning rates

Then a step u of worker i moves the weighted mean by `u t_i / sum(p t)`. So the mean goes as far in a second as the
fastest worker would alone, but on everybody's samples. Equal workers have the factor 1, and none has much more than 8.

Where sites have data of their own, a slow site must count as much as a fast one of its size. Its workers then get the
site's share as their mass, and make up for a pace p by steps that are 1/p times as large, as in FedNova (Wang et al.
2020, arXiv:2007.07481). If steps would be more than four times as large, the workers' mass grows instead.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from lightning_decgan.gossip.tensors.device import CPU, DeviceEvent

_TRUST_EXPONENT, _MOST_FACTOR = 0.25, 8.0  # the 1/4 and the 8 in the formula for the trust
_MOST_SITE_FACTOR = 4.0  # the steps of a slow site are at most this many times as large as usual
_MOST_STEPS_AT_ONCE = 2.0  # one step of a site may move the mean by at most this many of the mean's usual steps
_AS_FAST = 0.85  # a pace of at least this counts as 1, because identical machines never run exactly equally fast
_SLOW, _NO_LONGER_SLOW = 0.3, 0.4  # a worker becomes slow below the first pace, and stays so up to the second
_SKIPS, _NO_LONGER_SKIPS = 0.8, 0.9  # a worker starts skipping steps below the first pace, and stops above the second
_LEAST_DIFFERENCE_SECONDS = 0.005  # a smaller difference between two workers' step times may come from the OS scheduler
_LEAST_TIMED_SECONDS = 0.5  # the timed steps must add up to this before `Stopwatch.least_seconds` is known
_WINDOW_SECONDS = 5.0  # the step time is averaged over the latest steps that fit into this time,
_LEAST_WINDOW_STEPS, _MOST_WINDOW_STEPS = 4, 256  # within these limits on their number
_COUNTED_STEPS = 32  # `Stopwatch.share` is taken over this many of the worker's steps


class Work(NamedTuple):
    """The duration of a worker's step and the samples in it; `seconds` is 0 until it is known."""

    seconds: float = 0.0
    samples: float = 1.0


class Weight(NamedTuple):
    """A worker's relative speed, its weight in the mean (the largest is 1), and the factor on its learning rates."""

    pace: float = 1.0
    mass: float = 1.0
    factor: float = 1.0


class Weighting(NamedTuple):
    """The weights and speed classes of all workers, from which a worker plans its swaps.

    Attributes:
        weights: the pace, mass and learning rate factor of each worker.
        slow: the numbers of the workers that count as slow.
        fast_partner: the fast worker with which this worker swaps if it is slow.
        is_untimed: whether others have timed their steps and this worker has not, so that its steps may be very long.
    """

    weights: Mapping[int, Weight] = {}
    slow: frozenset[int] = frozenset()
    fast_partner: int | None = None
    is_untimed: bool = False


def weigh(works: Mapping[int, Work]) -> dict[int, Weight]:
    """Return the weight of each worker. A worker whose pace is not known yet counts as the fastest.

    Example:
        >>> weigh({0: Work(0.1, 32), 1: Work(0.1, 32)})[1]
        Weight(pace=1.0, mass=1.0, factor=1.0)
        >>> [round(number, 2) for number in weigh({0: Work(0.1, 32), 1: Work(1.6, 32)})[1]]
        [0.06, 0.06, 8.24]
    """
    paces = _paces(works)
    masses = {worker: paces[worker] * work.samples for worker, work in works.items()}
    trusts = {
        worker: min(paces[worker] ** _TRUST_EXPONENT, _MOST_FACTOR * paces[worker]) * work.samples
        for worker, work in works.items()
    }
    scale = sum(masses.values()) / sum(paces[worker] * trusts[worker] for worker in works)
    largest_mass = max(masses.values())
    return {
        worker: Weight(paces[worker], mass=mass / largest_mass, factor=scale * trusts[worker] / mass)
        for worker, mass in masses.items()
    }


def weigh_sites(works: Mapping[int, Work], sites: Sequence[tuple[Sequence[int], float]]) -> dict[int, Weight]:
    """Return weights with which each site moves the mean by its share; `sites` holds pairs of workers and share.

    Example: a site with half of the data and a quarter of the pace.
        >>> weigh_sites({0: Work(0.1, 32), 1: Work(0.4, 32)}, [([0], 0.5), ([1], 0.5)])[1]
        Weight(pace=0.25, mass=1.0, factor=4.0)
    """
    paces = _paces(works)
    masses: dict[int, float] = {}
    factors: dict[int, float] = {}
    for workers, share in sites:
        throughputs = {worker: paces[worker] * works[worker].samples for worker in workers}
        site_throughput = sum(throughputs.values())
        site_pace = sum(paces[worker] * throughput for worker, throughput in throughputs.items()) / site_throughput
        factor = min(1 / site_pace, _MOST_SITE_FACTOR)
        site_mass = share / (factor * site_pace)
        masses |= {worker: site_mass * throughput / site_throughput for worker, throughput in throughputs.items()}
        factors |= dict.fromkeys(workers, factor)
    scale = sum(masses.values()) / sum(share for _, share in sites)
    return {
        worker: Weight(paces[worker], mass=mass / max(masses.values()), factor=scale * factors[worker])
        for worker, mass in masses.items()
    }


def share_of(worker: int, weights: Mapping[int, Weight]) -> float:
    """Return the part of the mean's movement that comes from a worker's gradients; 0 if it has no weight.

    Example:
        >>> share_of(1, weigh_sites({0: Work(0.1, 32), 1: Work(0.4, 32)}, [([0], 0.75), ([1], 0.25)]))
        0.25
    """
    parts = {each: weight.mass * weight.factor * weight.pace for each, weight in weights.items()}
    return parts[worker] / sum(parts.values()) if worker in parts else 0.0


def effective_workers(works: Mapping[int, Work], weights: Mapping[int, Weight]) -> float:
    """Return the effective number of workers, which is at least 1.

    That many equally weighted workers like the fastest would give the mean as little noise as these workers do.

    Example: the second site counts half, on a fifth of the samples.
        >>> works = {0: Work(0.1, 32), 1: Work(0.1, 32), 2: Work(0.2, 32)}
        >>> round(effective_workers(works, weigh_sites(works, [([0, 1], 0.5), ([2], 0.5)])), 2)
        1.6
    """
    throughputs = {worker: weight.pace * works[worker].samples for worker, weight in weights.items()}
    parts = {worker: weight.mass * weight.factor * weight.pace for worker, weight in weights.items()}
    noise = sum((part / sum(parts.values())) ** 2 / throughputs[worker] for worker, part in parts.items())
    return max(1 / (noise * max(throughputs.values())), 1.0)


def most_lag(share: float) -> int:
    """Return n such that a site must train at least one of every n steps of the run, or the others wait for it.

    `share` is the weight of the site's data, as a fraction of the weight of all data.

    Example:
        >>> most_lag(0.5), most_lag(0.1)
        (4, 20)
    """
    return math.ceil(max(_MOST_STEPS_AT_ONCE / share, _MOST_SITE_FACTOR))


def _paces(works: Mapping[int, Work]) -> dict[int, float]:
    """Return each worker's speed relative to the fastest; 1 if it is nearly as fast, or has not been timed yet."""
    fastest_seconds = min((work.seconds for work in works.values() if work.seconds), default=0.0)
    return {
        worker: fastest_seconds / work.seconds if fastest_seconds < _AS_FAST * work.seconds else 1.0
        for worker, work in works.items()
    }


def is_slow(pace: float, was_slow: bool) -> bool:
    """Whether a worker is so slow that it swaps with a fast one only."""
    return pace < (_NO_LONGER_SLOW if was_slow else _SLOW)


def is_clearly_slower(own_seconds: float, fastest_seconds: float, was_slower: bool) -> bool:
    """Whether a worker's steps take so much longer than the fastest worker's that it should skip some.

    Example:
        >>> [is_clearly_slower(seconds, 0.1, was_slower=False) for seconds in (0.11, 0.2)]
        [False, True]
    """
    least_pace = _NO_LONGER_SKIPS if was_slower else _SKIPS
    return 0 < fastest_seconds < min(least_pace * own_seconds, own_seconds - _LEAST_DIFFERENCE_SECONDS)


class _Batch(NamedTuple):
    """A batch that the host has finished queueing; the device may still be computing it."""

    began: DeviceEvent
    ended: DeviceEvent
    samples: float
    completes_step: bool
    waited_seconds: float


class Stopwatch:
    """Measures a worker's recent steps on its device, leaving out the time between batches.

    Attributes:
        trained: the number of samples that the worker has trained on.
        expected_samples: the samples per step to assume until a step has been measured.
    """

    def __init__(self) -> None:
        self._steps = deque[Work](maxlen=_MOST_WINDOW_STEPS)
        self._step_numbers = deque[int](maxlen=_COUNTED_STEPS)  # the run's numbers for this worker's last steps
        self._began: DeviceEvent | None = None
        self._device = CPU
        self._untimed = deque[_Batch]()  # the batches that the device may not have finished yet
        self._seconds = self._samples = 0.0  # summed over the batches of a step that accumulates gradients
        self.trained = self.expected_samples = 0.0

    def start(self, device: torch.device = CPU) -> None:
        """Start timing a batch."""
        self._began, self._device = DeviceEvent(device), device

    def stop(self, samples: float, step: int | None, waited_seconds: float = 0.0) -> None:
        """Stop timing a batch.

        Args:
            samples: the size of the batch.
            step: the number of the step that the batch has completed; None if it has only accumulated gradients.
            waited_seconds: the time spent waiting for other workers, which is subtracted from the batch's time.
        """
        if self._began is None:
            return
        self.trained += samples
        if step is not None:
            self._step_numbers.append(step)
        self._untimed.append(_Batch(self._began, DeviceEvent(self._device), samples, step is not None, waited_seconds))
        while self._untimed and self._untimed[0].ended.has_come:
            self._count(self._untimed.popleft())

    def _count(self, batch: _Batch) -> None:
        self._seconds += max(batch.ended.seconds_since(batch.began) - batch.waited_seconds, 0.0)
        self._samples += batch.samples
        if batch.completes_step:
            self._steps.append(Work(self._seconds, self._samples))
            self._seconds = self._samples = 0.0

    @property
    def work(self) -> Work:
        """The mean of the recent steps without the longest, which may have compiled or saved the model."""
        steps = self._recent_steps()
        if not steps:
            return Work(0.0, self._steps[0].samples if self._steps else self.expected_samples)
        mean_seconds = sum(step.seconds for step in steps) / len(steps)
        mean_samples = sum(step.samples for step in steps) / len(steps)
        return Work(mean_seconds, mean_samples)

    @property
    def least_seconds(self) -> float:
        """The smaller of the mean and the median step time; 0 until enough steps have been measured."""
        seconds = [step.seconds for step in self._recent_steps()]
        is_enough = sum(seconds) >= _LEAST_TIMED_SECONDS or len(self._steps) == self._steps.maxlen
        return min(statistics.fmean(seconds), statistics.median(seconds)) if is_enough else 0.0

    @property
    def share(self) -> float:
        """The fraction of the run's recent steps that this worker has trained; 0 until enough have been counted."""
        numbers = self._step_numbers
        if len(numbers) < _COUNTED_STEPS // 4:
            return 0.0
        run_steps = numbers[-1] - numbers[0]
        return (len(numbers) - 1) / max(run_steps, 1)

    def count_anew(self) -> None:
        """Reset `share`, because the worker starts or stops skipping steps."""
        self._step_numbers.clear()

    def _recent_steps(self) -> list[Work]:
        """Drop the steps that have left the window, and return the others without the longest."""
        while len(self._steps) > _LEAST_WINDOW_STEPS and sum(step.seconds for step in self._steps) > _WINDOW_SECONDS:
            self._steps.popleft()
        return sorted(self._steps)[:-1]
