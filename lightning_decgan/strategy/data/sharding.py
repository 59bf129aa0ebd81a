"""Divides the samples of an epoch among workers. This module knows nothing of loaders or of the network.

All workers draw the same order of the samples. A worker's share is a list of ranges of positions in that order, each
written as `[start, stop, step]`. A position beyond the end wraps around to the beginning.

Shares are made in two ways. `in_turn` is DDP's split, which each worker computes for itself. `shard_by_pace` sizes the
shares by the workers' speeds, and needs a meeting. `samplers.give_share` makes a loader yield either.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

Share = list[list[int]]

# A slower worker gets only this fraction of what it could train on, because leftover samples must be divided again.
_MARGIN = 0.95


class Capacity(NamedTuple):
    """How much data one worker can train on.

    Attributes:
        batch_size: the batch size of the worker's loader.
        pace: the fraction of the steps that the worker trains; below 1 only if it skips steps.
        needs_batch: whether the worker gets the samples for at least one step, provided that there are enough.
    """

    batch_size: int
    pace: float = 1.0
    needs_batch: bool = False


def count(share: Share) -> int:
    """Return the number of samples in a share."""
    return sum(len(range(*span)) for span in share)


def places(share: Share) -> Iterator[int]:
    """Yield all positions of a share, in order."""
    return (position for span in share for position in range(*span))


def cut(share: Share, samples: int) -> tuple[Share, Share]:
    """Split a share into its first `samples` samples and the rest.

    Example:
        >>> cut([[0, 10, 2], [20, 22, 1]], 3)
        ([[0, 6, 2]], [[6, 10, 2], [20, 22, 1]])
    """
    first: list[range] = []
    rest: list[range] = []
    for span in share:
        positions = range(*span)
        first.append(positions[:samples])
        rest.append(positions[samples:])
        samples = max(samples - len(positions), 0)
    return _as_share(first), _as_share(rest)


def _as_share(ranges: Sequence[range]) -> Share:
    return [[span.start, span.stop, span.step] for span in ranges if span]


def in_turn(samples: int, rank: int = 0, workers: int = 1, start: int = 0, done: int = 0) -> Share:
    """Return a share of `samples` samples, where the workers take one each in turn as with `DistributedSampler`.

    Rank 0 begins at the position `start`. The share's first `done` samples are left out.

    Example:
        >>> [*places(in_turn(4, rank=1, workers=2, start=10, done=1))]
        [13, 15, 17]
    """
    return _as_share([range(start + rank, start + rank + samples * workers, workers)[done:]])


def shard_by_pace(
    rest: Share, capacities: Mapping[int, Capacity], drop_last: bool = False, accumulated: int = 1
) -> tuple[dict[int, Share], int]:
    """Divide samples in whole batches so that all workers finish at the same time.

    Returns each worker's share, and the number of batches that the workers at full pace need for theirs.

    Args:
        rest: the samples to divide.
        capacities: each worker's batch size and pace. At least one worker must have the pace 1.
        drop_last: leave out the samples that do not fill a batch.
        accumulated: the number of batches per optimizer step. A worker that skips gets samples for whole steps.

    Example:
        >>> shard_by_pace([[0, 100, 1]], {0: Capacity(4), 1: Capacity(4, pace=0.25)})
        ({0: [[0, 84, 1]], 1: [[84, 100, 1]]}, 21)
    """
    fast = {worker: capacity.batch_size for worker, capacity in capacities.items() if capacity.pace == 1.0}
    slower = {worker: capacity for worker, capacity in capacities.items() if worker not in fast}
    left = count(rest)  # the samples that no worker has been given yet
    counts = {}
    slower_samples = sum(capacity.pace * capacity.batch_size for capacity in slower.values())
    samples_per_batch = sum(fast.values()) + _MARGIN * slower_samples  # of all workers together
    steps = left / samples_per_batch / accumulated
    for worker, capacity in slower.items():
        step_samples = capacity.batch_size * accumulated
        wanted_steps = max(math.floor(_MARGIN * capacity.pace * steps), 1 if capacity.needs_batch else 0)
        available_steps = (left - max(fast.values())) // step_samples  # one batch must remain for the fast workers
        counts[worker] = step_samples * max(min(wanted_steps, available_steps), 0)
        left -= counts[worker]
    batches, left = divmod(left, sum(fast.values()))
    for worker, batch_size in fast.items():
        last_batch = 0 if drop_last and left < batch_size else min(left, batch_size)
        counts[worker] = batches * batch_size + last_batch
        left -= last_batch
    shares = {}
    for worker in capacities:
        shares[worker], rest = cut(rest, counts[worker])
    batch_counts = [math.ceil(counts[worker] / batch_size) for worker, batch_size in fast.items()]
    return shares, max(1, *batch_counts)
