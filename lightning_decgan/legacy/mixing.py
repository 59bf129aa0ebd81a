"""The functions of graphs and mixing matrices that `lightning_decgan.topology` once offered."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from lightning_decgan import topology
from lightning_decgan.legacy import restore
from lightning_decgan.utils.checks import check_integer, check_number

Matrix: TypeAlias = npt.NDArray[np.float64]


def check_graph(graph: Any) -> None:
    """Raise unless a networkx graph is undirected, simple and connected, and has the nodes 0 to N - 1."""
    if hasattr(graph, "edges") and (graph.is_directed() or graph.is_multigraph()):
        raise ValueError(f"graph must be undirected and without parallel edges, found a {type(graph).__name__}")
    topology.GraphTopology(graph)
    if loops := [node for node in graph if graph.has_edge(node, node)]:
        raise ValueError(f"graph must not have self loops, found one at node {loops[0]}")


def check_mixing_matrix(matrix: npt.ArrayLike, workers: int | None = None) -> Matrix:
    """Raise unless gossip with this matrix keeps the mean and converges to it; return it free of rounding."""
    found = topology.MatrixTopology(matrix)
    if workers not in (None, found.workers):
        raise ValueError(f"matrix must have a row for each of {workers} workers, found {found.workers}")
    return found.mixing_matrix()


def metropolis_weights(graph: Any) -> Matrix:
    """`W[i, j] = 1 / (1 + max(degree_i, degree_j))` on the edges of a graph."""
    check_graph(graph)
    return topology.GraphTopology(graph).mixing_matrix()


def consensus_rate(matrices: Sequence[npt.ArrayLike]) -> float:
    """What a round leaves of the disagreement, on average over a schedule that repeats."""
    return topology.mixing.repeating_rate(_square(matrices))


def spectral_gap(matrix: npt.ArrayLike) -> float:
    """`1 - max(|lambda_2|, |lambda_N|)`."""
    return 1 - consensus_rate([matrix])


def random_consensus_rate(draws: Iterable[npt.ArrayLike]) -> float:
    """The root mean square of what a round leaves of the disagreement, over independent draws."""
    return topology.mixing.mean_square_rate(np.mean([draw @ draw for draw in _square(draws)], axis=0))


def relabelled_consensus_rate(matrix: npt.ArrayLike, rounds: int = 1) -> float:
    """The exact rate if the workers get new places in the matrix every few rounds."""
    return topology.mixing.relabelled_rate(_square([matrix])[0], check_integer("rounds", rounds, 1))


def rounds_for(matrices: Sequence[npt.ArrayLike], tolerance: float) -> int:
    """The fewest rounds after which a schedule that repeats leaves this fraction of the disagreement."""
    schedule, tolerance = _square(matrices), check_number("tolerance", tolerance, "[1e-12, 1)")
    if consensus_rate(schedule) > 1 - 1e-12:
        raise ValueError("matrices must reach consensus, found a schedule that does not")
    return 0 if len(schedule[0]) == 1 else topology.mixing.rounds_of_schedule(schedule, tolerance)


def rounds_from_rate(rate: float, tolerance: float) -> int:
    """The smallest n with `rate ** n <= tolerance`."""
    rate, tolerance = check_number("rate", rate, "[0, 1)"), check_number("tolerance", tolerance, "[1e-12, 1)")
    return topology.mixing.rounds_from_rate(rate, tolerance)


def _square(matrices: Iterable[npt.ArrayLike]) -> list[Matrix]:
    arrays = [np.asarray(matrix).astype(np.float64) for matrix in matrices]
    shapes = {array.shape for array in arrays}
    if len(shapes) != 1 or arrays[0].ndim != 2 or len(set(arrays[0].shape)) != 1:
        raise ValueError(f"matrices must be square and of one shape, found {sorted(shapes)}")
    return arrays


restore.names(
    topology,
    {
        "check_graph": (check_graph, "GraphTopology(graph)"),
        "check_mixing_matrix": (check_mixing_matrix, "MatrixTopology(matrix).mixing_matrix()"),
        "consensus_rate": (consensus_rate, "Topology.consensus_rate"),
        "metropolis_weights": (metropolis_weights, "GraphTopology(graph).mixing_matrix()"),
        "random_consensus_rate": (random_consensus_rate, "Topology.consensus_rate"),
        "relabelled_consensus_rate": (relabelled_consensus_rate, "Topology.consensus_rate"),
        "rounds_for": (rounds_for, "Topology.rounds_for"),
        "rounds_from_rate": (rounds_from_rate, "Topology.rounds_for"),
        "spectral_gap": (spectral_gap, "Topology.spectral_gap"),
    },
)
