"""From what a user writes to a topology: a name, a topology, a function, a graph or a matrix."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from lightning_decgan.topology import graphs
from lightning_decgan.topology.base import Topology
from lightning_decgan.topology.graphs import TOPOLOGIES
from lightning_decgan.topology.mixing import Matrix
from lightning_decgan.utils.checks import check_integer

if TYPE_CHECKING:
    import networkx as nx

_ROUNDING = 1e-6  # forgiven in a given matrix: float32 passes, a mistyped weight does not


def build_topology(
    spec: str | Topology | Callable[[int], Topology] | nx.Graph[int] | npt.ArrayLike,
    workers: int,
    *,
    seed: int = 0,
    rounds: int = 1,
) -> Topology:
    """Make the topology that `spec` describes.

    Args:
        spec: a name in `TOPOLOGIES`, a `Topology`, a class or function that takes the number of workers, a networkx
            graph with the nodes 0 to N - 1, or an (N, N) mixing matrix.
        workers: N.
        seed: of a random topology.
        rounds: for which a random ring keeps its order.

    Raises:
        TypeError: spec is none of these.
        ValueError: an unknown name, another number of workers, or a topology that does not bring workers to agreement.

    Example:
        >>> build_topology("ring", 4).neighbors(0)
        (1, 3)
        >>> build_topology([[0.5, 0.5], [0.5, 0.5]], 2).weights(0)
        {1: 0.5}
    """
    settings = {"seed": check_integer("seed", seed, 0), "rounds_per_draw": rounds}
    kind = _by_name(spec) if isinstance(spec, str) else spec
    given = {}
    if isinstance(kind, partial) and not kind.args:  # this is how Hydra gives a class that is named by its _target_
        given = kind.keywords
        kind = kind.func
    topology: object
    if isinstance(kind, type) and issubclass(kind, Topology):
        taken = inspect.signature(kind).parameters  # a subclass may have settled what its base takes
        topology = kind(workers, **{name: settings[name] for name in kind.settings if name in taken} | given)
        if given:
            topology.resized = partial(build_topology, spec, seed=seed, rounds=rounds)  # type: ignore
    elif hasattr(spec, "nodes") and not isinstance(spec, Topology):
        topology = GraphTopology(spec)  # type: ignore[arg-type]  # which says so if it is no networkx graph
    elif isinstance(spec, Sequence) or hasattr(spec, "__array__"):
        topology = MatrixTopology(spec)
    else:
        topology = spec(workers) if callable(spec) else spec
        if callable(spec) and not isinstance(spec, type) and isinstance(topology, Topology):
            topology.resized = spec  # type: ignore  # it may choose another class then
    if not isinstance(topology, Topology):
        raise TypeError(
            "topology must be a name, a Topology, a function of the number of workers that returns one, a"
            f" networkx.Graph or an (N, N) matrix, found {topology!r}"
        )
    if topology.workers != workers:
        raise ValueError(f"topology must be for {workers} workers, found {topology.name} for {topology.workers}")
    if type(topology).__module__ not in (graphs.__name__, __name__):
        _check_own_class(topology)
    return topology


def _by_name(name: str) -> type[Topology]:
    if name not in TOPOLOGIES:
        close = difflib.get_close_matches(name, TOPOLOGIES, n=1, cutoff=0.5)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise ValueError(f"topology must be one of {', '.join(sorted(TOPOLOGIES))}, found {name!r}{hint}")
    return TOPOLOGIES[name]


class GraphTopology(Topology):
    """The edges of a networkx graph, with Metropolis weights; attributes and self loops are not used.

    Args:
        graph: undirected, connected, with the nodes 0 to N - 1.

    Raises:
        TypeError, ValueError: it is not such a graph.

    Example:
        >>> import networkx
        >>> GraphTopology(networkx.path_graph(3)).neighbors(1)
        (0, 2)
    """

    name = "graph"

    def __init__(self, graph: nx.Graph[int]) -> None:
        import networkx as nx

        if not isinstance(graph, nx.Graph) or graph.is_directed() or graph.is_multigraph():
            raise TypeError(f"graph must be an undirected networkx.Graph, found {type(graph).__name__}")
        super().__init__(len(graph))
        if set(graph) != set(self.members):
            raise ValueError(
                f"graph must have the nodes 0 to {self.workers - 1}, found {list(graph)[:5]}; use"
                " networkx.convert_node_labels_to_integers(graph)"
            )
        self._neighbors = [tuple(sorted(set(graph[worker]) - {worker})) for worker in self.members]
        _check_agreement("graph", self)

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The neighbours in the graph."""
        return self._neighbors[worker]


class MatrixTopology(Topology):
    """A mixing matrix with weights of your own, the same in every round.

    Args:
        matrix: array-like of shape (N, N): symmetric, no negative entries, rows that sum to 1 (all to 1e-6, smaller
            errors are corrected), connected, and not periodic.

    Raises:
        TypeError, ValueError: it is not such a matrix; the message says where.

    Example:
        >>> MatrixTopology([[0.8, 0.2, 0.0], [0.2, 0.5, 0.3], [0.0, 0.3, 0.7]]).weights(1)
        {0: 0.2, 2: 0.3}
    """

    name = "matrix"

    def __init__(self, matrix: npt.ArrayLike) -> None:
        try:
            array = np.asarray(matrix).astype(np.float64)
        except (TypeError, ValueError, RuntimeError) as error:  # torch raises all three
            raise TypeError(f"matrix must hold real numbers, found {type(matrix).__name__}: {error}") from error
        if array.ndim != 2 or array.shape[0] != array.shape[1]:
            raise ValueError(f"matrix must have the shape (N, N), found {array.shape}")
        super().__init__(len(array))
        _check_mixing("matrix", array, _ROUNDING)
        array = (array + array.T) / 2
        np.fill_diagonal(array, 0)
        self._weights = [{int(j): float(row[j]) for j in np.flatnonzero(row > _ROUNDING)} for row in array]
        _check_agreement("matrix", self)

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The columns of positive entries."""
        return tuple(self._weights[worker])

    def weights(self, worker: int, round: int = 0) -> dict[int, float]:
        """The positive entries beside the diagonal."""
        return self._weights[worker]


def _check_own_class(topology: Topology) -> None:
    """Raise unless a user's own class keeps the mean and brings workers to agreement."""
    name = f"topology {topology.name}"
    for round_number in range(topology.period or 16):
        for worker in topology.members:
            neighbors, weights = topology.neighbors(worker, round_number), topology.weights(worker, round_number)
            if set(neighbors) != set(weights) or not set(neighbors) <= set(topology.members) - {worker}:
                raise ValueError(
                    f"{name} must have other workers as neighbours, each with a weight, found {neighbors} with the"
                    f" weights {weights} for worker {worker} in round {round_number}"
                )
        _check_mixing(f"{name}, round {round_number},", topology.mixing_matrix(round_number), 0.0)
    _check_agreement(name, topology)


def _check_mixing(name: str, matrix: Matrix, tolerance: float) -> None:
    """Raise unless a matrix is symmetric and doubly stochastic."""
    asymmetry = np.abs(matrix - matrix.T)
    row, column = np.unravel_index(asymmetry.argmax(), matrix.shape)  # of a NaN, if there is one
    if not asymmetry.max() <= tolerance:
        raise ValueError(
            f"{name} must be symmetric, found {matrix[row, column]:g} at [{row}, {column}] and"
            f" {matrix[column, row]:g} at [{column}, {row}]"
        )
    if matrix.min() < -_ROUNDING:
        raise ValueError(f"{name} must not have negative weights, found {matrix.min():g}")
    sums = matrix.sum(axis=1)
    worst = np.abs(sums - 1).argmax()
    if abs(sums[worst] - 1) > _ROUNDING:
        raise ValueError(f"{name} must have rows that sum to 1, found {sums[worst]:g} in row {worst}")


def _check_agreement(name: str, topology: Topology) -> None:
    """Raise unless repeated rounds bring all workers to their mean."""
    if topology.consensus_rate() > 1 - 1e-7:
        raise ValueError(
            f"{name} must bring all workers to agreement, found a spectral gap of 0: its graph must be connected, and"
            " workers must not only trade places"
        )
