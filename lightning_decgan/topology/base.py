"""`Topology`: the neighbours and weights of every round of gossip, and what follows from them."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import reduce
from typing import TYPE_CHECKING

import numpy as np

from lightning_decgan.topology import mixing
from lightning_decgan.topology.mixing import Matrix
from lightning_decgan.utils.checks import check_integer

if TYPE_CHECKING:
    import networkx as nx

_DRAWS = 256  # of a random topology, for the mean of W^2


class Topology(ABC):
    """Who exchanges with whom in each round of gossip, and with which weights.

    In a round, worker i moves towards its neighbours j: `x_i <- x_i + sum_j W[i, j] (x_j - x_i)`. Rounds are counted
    from the start of training.

    A subclass defines `neighbors`. Two workers must name each other, and the answer may depend only on the arguments
    and a common seed.

    Attributes:
        members: the numbers of the N `workers`, 0 to N - 1 except in a `MemberTopology`.
        name: for tables and logs.
        period: rounds after which the schedule repeats: 1 for a fixed graph, None for random draws.
        settings: which of `"seed"` and `"rounds_per_draw"` the constructor takes; the strategy passes its own.

    Example:
        >>> class Star(Topology):
        ...     name = "star"
        ...     def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        ...         return tuple(range(1, self.workers)) if worker == 0 else (0,)
        >>> star = Star(4)
        >>> star.weights(0)
        {1: 0.25, 2: 0.25, 3: 0.25}
        >>> star.rounds_for(1e-2)
        17
    """

    name: str = "custom"
    period: int | None = 1
    settings: tuple[str, ...] = ()

    def __init__(self, workers: int) -> None:
        self.workers = check_integer("workers", workers, 1)
        self.members: Sequence[int] = range(self.workers)

    @abstractmethod
    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The neighbours of a worker in a round, sorted."""

    def degree(self, worker: int, round: int = 0) -> int:
        """The number of neighbours."""
        return len(self.neighbors(worker, round))

    def weights(self, worker: int, round: int = 0) -> dict[int, float]:
        """W[worker, j] for each neighbour j; by default Metropolis, `1 / (1 + max(degree_i, degree_j))`.

        Source: Xiao, Boyd and Lall, IPSN 2005.
        """
        neighbors = self.neighbors(worker, round)
        return {other: 1 / (1 + max(len(neighbors), self.degree(other, round))) for other in neighbors}

    def resized(self, workers: int) -> Topology:
        """The same rule for another number of workers.

        Override it in a class whose constructor needs more than that number.
        """
        return type(self)(workers, **{name: getattr(self, name) for name in self.settings})

    def graph(self, round: int = 0) -> nx.Graph[int]:
        """The graph of a round, with W[i, j] as the attribute ``weight`` of an edge."""
        import networkx as nx  # where it is needed only: it takes a tenth of a second

        graph: nx.Graph[int] = nx.Graph(name=self.name)
        graph.add_nodes_from(self.members)
        for worker in self.members:
            graph.add_weighted_edges_from((worker, *edge) for edge in self.weights(worker, round).items())
        return graph

    def mixing_matrix(self, round: int = 0) -> Matrix:
        """W of a round: float64, shape (N, N), symmetric and doubly stochastic."""
        place = {member: place for place, member in enumerate(self.members)}
        matrix: Matrix = np.zeros((self.workers, self.workers))
        for row, worker in zip(matrix, self.members, strict=True):
            weights = self.weights(worker, round)
            row[[place[other] for other in weights]] = list(weights.values())
            row[place[worker]] = 1 - sum(weights.values())
        return matrix

    def consensus_rate(self) -> float:
        """The fraction of their disagreement that workers keep in a round: 0 is the exact mean, near 1 is slow.

        For a schedule that repeats ``||W_{p-1} ... W_0 - J||_2 ** (1 / p)``, with J all 1/N; for random draws the root
        mean square, ``sqrt(lambda_max(E[W^2] - J))``.

        Source: Boyd, Ghosh, Prabhakar, Shah, "Randomized gossip algorithms", IEEE Trans. Inf. Theory 2006.
        """
        if self.period is None:
            draws = (self.mixing_matrix(round_number) for round_number in range(_DRAWS))
            return mixing.mean_square_rate(reduce(np.add, (draw @ draw for draw in draws)) / _DRAWS)
        return mixing.repeating_rate([self.mixing_matrix(round_number) for round_number in range(self.period)])

    def spectral_gap(self) -> float:
        """``1 - max(|lambda_2|, |lambda_N|)`` of W; in general one minus the `consensus_rate`."""
        return 1 - self.consensus_rate()

    def rounds_for(self, tolerance: float) -> int:
        """The fewest rounds after which the workers' distance from their mean is this fraction of what it was.

        It is exact for the worst start if the schedule repeats, and a root mean square for random draws. `tolerance`
        must be in [1e-12, 1).
        """
        if not 1e-12 <= tolerance < 1:
            raise ValueError(f"tolerance must be in [1e-12, 1), found {tolerance}")
        rate = self.consensus_rate()
        if rate > 1 - 1e-12:
            raise ValueError(f"topology {self.name} never brings its workers to agreement")
        if self.workers == 1:
            return 0
        if self.period is None or self.period == 1:
            return mixing.rounds_from_rate(rate, tolerance)
        return mixing.rounds_of_schedule(
            [self.mixing_matrix(round_number) for round_number in range(self.period)], tolerance
        )

    def describe(self) -> str:
        """One line that differs if two workers have different topologies: a digest of all weights."""
        rounds = range(self.period or 16)
        weights = [
            sorted(self.weights(worker, round_number).items()) for round_number in rounds for worker in self.members
        ]
        return f"{self.name}(workers={self.workers}) {hashlib.sha256(repr(weights).encode()).hexdigest()[:16]}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.workers} workers>"
