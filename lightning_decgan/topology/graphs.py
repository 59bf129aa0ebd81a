"""The topologies that have a name: fixed graphs, and schedules that change from round to round.

To add one, write a class with `neighbors` and list it in `TOPOLOGIES`.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

import numpy as np

from lightning_decgan.topology.base import Topology
from lightning_decgan.topology.mixing import relabelled_rate
from lightning_decgan.utils.checks import check_integer


class Ring(Topology):
    """Every worker meets the one before and the one after.

    It is the cheapest fixed graph and the slowest to agree, with a spectral gap of about `13 / N^2`.

    Example:
        >>> Ring(5).neighbors(0)
        (1, 4)

    Source: Lian et al., NeurIPS 2017.
    """

    name = "ring"

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The workers beside it."""
        return _around(worker, [1], self.workers)


class Exponential(Topology):
    """Every worker meets those 1, 2, 4, 8, ... places away, on both sides.

    Its spectral gap shrinks only with log N.

    Example:
        >>> Exponential(16).neighbors(0)
        (1, 2, 4, 8, 12, 14, 15)

    Source: Ying et al. 2021, arXiv:2110.13363, in symmetric form.
    """

    name = "exponential"

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The workers at distances that are powers of two."""
        return _around(worker, [2**bit for bit in range(_bits(self.workers))], self.workers)


class Torus(Topology):
    """Workers on a grid whose opposite sides are joined; each meets the next ones in its row and in its column.

    `shape` is (rows, columns), filled row by row, and by default as square as possible. A square's spectral gap shrinks
    with 1/N.

    Example:
        >>> Torus(12).shape, Torus(12).neighbors(0)
        ((3, 4), (1, 3, 4, 8))

    Source: Xiao and Boyd, Systems & Control Letters 2004.
    """

    name = "torus"

    def __init__(self, workers: int, shape: tuple[int, int] | None = None) -> None:
        super().__init__(workers)
        rows = max(side for side in range(1, int(self.workers**0.5) + 1) if self.workers % side == 0)
        self.shape = (rows, self.workers // rows) if shape is None else (int(shape[0]), int(shape[1]))
        if min(self.shape) < 1 or self.shape[0] * self.shape[1] != self.workers:
            raise ValueError(f"shape must be (rows, columns) of {self.workers} workers, found {shape}")

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The workers beside, above and below it."""
        rows, columns = self.shape
        row, column = divmod(worker, columns)
        beside = [row * columns + other for other in _around(column, [1], columns)]
        above = [other * columns + column for other in _around(row, [1], rows)]
        return tuple(sorted(beside + above))


class Hypercube(Topology):
    """Every worker meets those whose number differs from its own in one bit.

    N must be a power of two. The spectral gap is `2 / (1 + log2 N)`.

    Example:
        >>> Hypercube(8).neighbors(5)
        (1, 4, 7)

    Source: Cybenko, J. Parallel Distrib. Comput. 1989.
    """

    name = "hypercube"

    def __init__(self, workers: int) -> None:
        super().__init__(workers)
        above = 2 ** _bits(self.workers)
        if self.workers != above:
            raise ValueError(
                f"workers must be a power of two for a hypercube, found {workers}; the nearest are {above // 2} and"
                f" {above}"
            )

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The workers one bit away."""
        return tuple(sorted(worker ^ 2**bit for bit in range(_bits(self.workers))))


class Complete(Topology):
    """Everybody meets everybody: the exact mean in one round, as by all-reduce, for N - 1 messages a worker.

    Example:
        >>> Complete(4).weights(0)
        {1: 0.25, 2: 0.25, 3: 0.25}
    """

    name = "complete"

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """All other workers."""
        return tuple(other for other in range(self.workers) if other != worker)

    def degree(self, worker: int, round: int = 0) -> int:
        """Everybody but itself."""
        return self.workers - 1


class OnePeerExponential(Topology):
    """Every worker meets one other a round, twice as far away each time: the exact mean after log2(N) rounds.

    If N is no power of two, some workers sit rounds out, and the mean is only approached.

    Example:
        >>> topology = OnePeerExponential(8)
        >>> [topology.neighbors(5, round) for round in range(4)]
        [(4,), (7,), (1,), (4,)]
        >>> topology.rounds_for(1e-9)
        3

    Source: Ying et al. 2021, arXiv:2110.13363, in symmetric form.
    """

    name = "one_peer_exponential"

    def __init__(self, workers: int) -> None:
        super().__init__(workers)
        self.period: int = max(1, _bits(self.workers))

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """One other worker, or none."""
        other = worker ^ 2 ** (round % self.period)
        return (other,) if other < self.workers else ()


class RandomMatching(Topology):
    """All workers in random pairs, new ones every round; one sits out if N is odd.

    A round about halves the squared disagreement, for any N. `seed` must be the same on every worker.

    Example:
        >>> topology = RandomMatching(6, seed=1)
        >>> partner, = topology.neighbors(0, round=7)
        >>> topology.neighbors(partner, round=7)
        (0,)

    Source: Boyd et al., IEEE Trans. Inf. Theory 2006.
    """

    name = "random_matching"
    period = None
    settings = ("seed",)

    def __init__(self, workers: int, seed: int = 0) -> None:
        super().__init__(workers)
        self.seed = seed

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """One other worker, or none."""
        order, place = _draw(self.workers, self.seed, round)
        partner = place[worker] ^ 1  # places 2k and 2k + 1 are a pair
        return (order[partner],) if partner < self.workers else ()

    def consensus_rate(self) -> float:
        """The exact root mean square."""
        return relabelled_rate(self.mixing_matrix())


class RandomRing(Topology):
    """A ring in a random order, drawn anew after `rounds_per_draw` rounds. The strategy draws one for each step.

    `seed` must be the same on every worker.

    Example:
        >>> topology = RandomRing(100, seed=3, rounds_per_draw=2)
        >>> topology.neighbors(0, round=4) == topology.neighbors(0, round=5)
        True
        >>> round(topology.consensus_rate(), 2)   # Ring(100) has 0.9987
        0.69

    Source: Rand-DP-OAdam of Liu et al. 2020, arXiv:1910.12999, which does not say how neighbours are drawn.
    """

    name = "random_ring"
    period = None
    settings = ("seed", "rounds_per_draw")

    def __init__(self, workers: int, seed: int = 0, rounds_per_draw: int = 1) -> None:
        super().__init__(workers)
        self.seed = seed
        self.rounds_per_draw = check_integer("rounds_per_draw", rounds_per_draw, 1)

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The workers beside it in this draw."""
        order, place = _draw(self.workers, self.seed, round // self.rounds_per_draw)
        return tuple(sorted(order[other] for other in _around(place[worker], [1], self.workers)))

    def consensus_rate(self) -> float:
        """The exact root mean square, over whole draws."""
        return relabelled_rate(self.mixing_matrix(), self.rounds_per_draw)


TOPOLOGIES: dict[str, type[Topology]] = {
    topology.name: topology
    for topology in (
        Ring,
        Exponential,
        OnePeerExponential,
        RandomMatching,
        RandomRing,
        Torus,
        Hypercube,
        Complete,
    )
}
"""The topologies by name; add a class of your own to give it one."""


def _bits(workers: int) -> int:
    """The bits that number the workers, ceil(log2 N)."""
    return (workers - 1).bit_length()


def _around(worker: int, distances: Iterable[int], workers: int) -> tuple[int, ...]:
    """The workers at some distances on a circle, on both sides."""
    places = {(worker + side * distance) % workers for distance in distances for side in (1, -1)}
    return tuple(sorted(places - {worker}))


@functools.lru_cache(maxsize=16)
def _draw(workers: int, seed: int, number: int) -> tuple[list[int], list[int]]:
    """The workers in random order, and the place of each; the same in every process."""
    order = np.random.default_rng((seed, number)).permutation(workers)
    return order.tolist(), np.argsort(order).tolist()
