"""Which worker trains on which images, where each keeps a part of the data for good.

A partition depends only on labels, the number of workers and a seed, so that all workers find the same by themselves.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Literal, get_args, override

import numpy as np
import numpy.typing as npt
from torch.utils.data import DistributedSampler

from lightning_decgan.utils.checks import check_choice

type Partition = Literal["iid", "by_label", "dirichlet"]
type Shard = npt.NDArray[np.int64]
"""Positions of images."""


def check_partition(partition: str, alpha: float | None) -> None:
    """Raise a ValueError for a partition that does not exist, or an alpha that is out of range or has no effect."""
    check_choice("partition", partition, get_args(Partition.__value__))
    if alpha is None:
        return
    if partition != "dirichlet":
        raise ValueError(f"alpha must be None unless partition is 'dirichlet', found {alpha!r} with {partition!r}")
    # Beyond this range shares are 0 and 1, or equal, for data of any size.
    if not isinstance(alpha, int | float) or not 1e-6 <= alpha <= 1e6:
        raise ValueError(f"alpha must be from 1e-6 to 1e6, found {alpha!r}")


def shards_by_label(labels: npt.ArrayLike, workers: int, seed: int) -> list[Shard]:
    """Give each worker a part of the classes.

    With C classes and N <= C workers each has all images of ``floor(C / N)`` or ``ceil(C / N)`` classes, chosen by
    ``seed``. With more workers than classes each has one class, whose images are divided equally among its workers.

    Args:
        labels: ``(n,)`` integers.
        workers: N.
        seed: Of the choice.

    Returns:
        N arrays of positions in ``labels``, disjoint, together all of them.

    Raises:
        ValueError: If a class has fewer images than workers that share it.

    Example:
        >>> labels = [0, 1, 2, 3] * 2
        >>> [sorted({labels[i] for i in shard}) for shard in shards_by_label(labels, workers=2, seed=0)]
        [[1, 2], [0, 3]]
    """
    labels = np.asarray(labels)
    random = np.random.default_rng(seed)
    classes = random.permutation(np.unique(labels))
    pieces: list[list[Shard]] = [[] for _ in range(workers)]
    for turn, label in enumerate(classes):
        owners = range(turn, workers, len(classes)) if workers > len(classes) else [turn % workers]
        positions = random.permutation(np.flatnonzero(labels == label))
        if len(positions) < len(owners):
            raise ValueError(
                f"partition='by_label' needs an image for each of the {len(owners)} workers that share class {label},"
                f" found {len(positions)}"
            )
        for owner, piece in zip(owners, np.array_split(positions, len(owners)), strict=True):
            pieces[owner].append(piece)
    return [np.sort(np.concatenate(piece)) for piece in pieces]


def dirichlet_shards(labels: npt.ArrayLike, workers: int, seed: int, alpha: float = 0.5) -> list[Shard]:
    r"""Give each worker a random share of each class.

    .. math:: (p_{k1}, \ldots, p_{kN}) \sim \mathrm{Dir}(\alpha, \ldots, \alpha) \text{ for each class } k

    are the shares of the workers. They have mean 1/N and variance :math:`(1/N)(1 - 1/N) / (N\alpha + 1)`: a large
    ``alpha`` gives all workers the same mixture, a small one gives most classes to one worker each. A worker that would
    have no image gets one from the worker with the most.

    Args:
        labels: ``(n,)`` integers.
        workers: N.
        seed: Of the draws.
        alpha: The concentration, from 1e-6 to 1e6.

    Returns:
        N arrays of positions in ``labels``, disjoint, together all of them, none empty.

    Raises:
        ValueError: If there are fewer images than workers.

    Example:
        >>> labels = np.array([0, 1] * 50)
        >>> [np.bincount(labels[shard]).tolist() for shard in dirichlet_shards(labels, workers=2, seed=0, alpha=1e6)]
        [[25, 25], [25, 25]]

    Source:
        M. Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks", 2019, arXiv:1905.12022,
        section 4.
    """
    labels = np.asarray(labels)
    if len(labels) < workers:
        raise ValueError(f"partition='dirichlet' needs an image for each of {workers} workers, found {len(labels)}")
    random = np.random.default_rng(seed)
    pieces: list[list[Shard]] = [[] for _ in range(workers)]
    for label in np.unique(labels):
        positions = random.permutation(np.flatnonzero(labels == label))
        shares = random.dirichlet(np.full(workers, float(alpha)))
        cuts = np.rint(np.cumsum(shares)[:-1] * len(positions)).astype(int)
        for worker, piece in enumerate(np.split(positions, cuts)):
            pieces[worker].append(piece)
    shards = [np.concatenate(piece) for piece in pieces]
    for worker, shard in enumerate(shards):
        if not len(shard):
            richest = max(range(workers), key=lambda other: len(shards[other]))
            shards[worker], shards[richest] = shards[richest][:1], shards[richest][1:]
    return [np.sort(shard) for shard in shards]


class ShardSampler(DistributedSampler[int]):
    r"""Draws one worker's images from its own shard, equally many an epoch for all workers: the mean size L of a shard.

    A worker goes through its shard again and again, each time in a new random order, and epoch e takes the positions
    :math:`eL, \ldots, (e + 1)L - 1` of that sequence: small shards are repeated, large ones take several epochs.

    As a ``DistributedSampler`` it is left in place by Lightning, which calls ``set_epoch``.

    Args:
        shards: The positions that each worker has.
        worker: Whose shard is drawn from.
        seed: Of the order.

    Example:
        >>> shards = [np.array([0, 1, 2, 3, 4, 5]), np.array([6, 7])]
        >>> sorted(ShardSampler(shards, worker=1))
        [6, 6, 7, 7]
    """

    is_partition = True  # the gossip strategy reads this, and corrects the gradients for the workers' different data

    def __init__(self, shards: Sequence[Shard], worker: int, seed: int = 0) -> None:
        self.shard = shards[worker]
        super().__init__(self.shard, num_replicas=len(shards), rank=worker, seed=seed)  # type: ignore[arg-type]
        self.num_samples = math.ceil(sum(map(len, shards)) / len(shards))
        self.total_size = self.num_samples * len(shards)

    @override
    def __iter__(self) -> Iterator[int]:
        first, size = self.epoch * self.num_samples, len(self.shard)
        passes = range(first // size, (first + self.num_samples - 1) // size + 1)
        order = np.concatenate(
            [np.random.default_rng([self.seed, self.rank, number]).permutation(self.shard) for number in passes]
        )
        skipped = first % size
        return iter(order[skipped : skipped + self.num_samples].tolist())
