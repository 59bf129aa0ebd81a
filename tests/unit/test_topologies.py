"""Topologies: who meets whom with which weights, against closed forms, and what is refused."""

import copy
import itertools
import math
import pickle
import re
import subprocess
import sys

import networkx as nx
import numpy as np
import pytest

from lightning_decgan.topology import (
    TOPOLOGIES,
    Complete,
    Exponential,
    GraphTopology,
    Hypercube,
    MatrixTopology,
    OnePeerExponential,
    RandomMatching,
    RandomRing,
    Ring,
    Topology,
    Torus,
    build_topology,
)


class Star(Topology):
    name = "star"

    def neighbors(self, worker, round_number=0):
        return tuple(range(1, self.workers)) if worker == 0 else (0,)


class Blinking(Topology):
    """Even edges of a path in even rounds, odd ones in odd rounds."""

    name = "blinking"
    period = 2

    def neighbors(self, worker, round_number=0):
        other = worker + 1 if (worker + round_number) % 2 == 0 else worker - 1
        return (other,) if 0 <= other < self.workers else ()


def sizes(name):
    return (1, 2, 4, 8, 16) if name == "hypercube" else range(1, 18)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_round_keeps_the_mean_and_all_rounds_connect_everybody(name):
    for workers in sizes(name):
        topology = build_topology(name, workers, seed=3, rounds=2)
        assert (topology.name, topology.workers) == (name, workers)
        for round_number in range(topology.period or 12):
            matrix = topology.mixing_matrix(round_number)
            np.testing.assert_array_equal(matrix, matrix.T)  # bit for bit: increments of both ends are opposite
            np.testing.assert_allclose(matrix.sum(axis=1), 1, atol=1e-14)
            assert matrix.min() >= 0
            degrees = [topology.degree(worker, round_number) for worker in range(workers)]
            for worker in range(workers):
                neighbors, weights = topology.neighbors(worker, round_number), topology.weights(worker, round_number)
                assert neighbors == tuple(weights) == tuple(sorted(set(neighbors) - {worker}))
                assert weights == {j: 1 / (1 + max(degrees[worker], degrees[j])) for j in neighbors}, "Metropolis"
                if topology.period:
                    assert neighbors == topology.neighbors(worker, round_number + 3 * topology.period)
        assert 0 <= topology.consensus_rate() < 1
        assert topology.spectral_gap() == 1 - topology.consensus_rate()


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_topologies_travel_between_processes(name):
    topology = build_topology(name, 4, seed=5, rounds=3)
    for twin in (pickle.loads(pickle.dumps(topology)), copy.deepcopy(topology)):
        assert twin.describe() == topology.describe()
        assert [twin.neighbors(worker, 7) for worker in range(4)] == [topology.neighbors(w, 7) for w in range(4)]


def test_descriptions_differ_exactly_if_schedules_do():
    different = [
        *(kind(8) for kind in TOPOLOGIES.values()),
        *(Ring(9), RandomMatching(8, seed=1), RandomRing(8, seed=1), RandomRing(8, rounds_per_draw=2)),
        *(Torus(8, (1, 8)), Star(8), Blinking(8), GraphTopology(nx.path_graph(8))),
        MatrixTopology(0.5 * Ring(8).mixing_matrix() + 0.5 * np.eye(8)),
    ]
    assert len({topology.describe() for topology in different}) == len(different)
    assert Torus(8).describe() == Torus(8, (2, 4)).describe()
    edges = [(0, 1), (1, 2), (2, 3), (3, 0)]
    assert GraphTopology(nx.Graph(edges)).describe() == GraphTopology(nx.Graph(edges[::-1])).describe()


# ---- closed forms ----


def test_the_gap_of_a_ring():
    for workers in (4, 5, 8, 16, 32):
        expected = 2 / 3 * (1 - math.cos(2 * math.pi / workers))
        assert Ring(workers).spectral_gap() == pytest.approx(expected, abs=1e-12)
    assert Ring(2).weights(0) == {1: 0.5}
    assert Ring(3).neighbors(1) == (0, 2)


def test_an_exponential_graph_reaches_powers_of_two_on_both_sides():
    for workers in range(1, 40):
        steps = [2**k for k in range(10) if 2**k < workers]
        for worker in range(workers):
            expected = {(worker + sign * step) % workers for step in steps for sign in (1, -1)}
            assert Exponential(workers).neighbors(worker) == tuple(sorted(expected))


def test_the_eigenvalues_of_a_torus_are_sums_of_cosines():
    for rows, columns in [(3, 4), (4, 4), (3, 5), (5, 7)]:
        angles = itertools.product(np.arange(rows) / rows, np.arange(columns) / columns)
        values = [(1 + 2 * math.cos(2 * math.pi * a) + 2 * math.cos(2 * math.pi * b)) / 5 for a, b in angles]
        found = np.linalg.eigvalsh(Torus(rows * columns, (rows, columns)).mixing_matrix())
        np.testing.assert_allclose(found, sorted(values), atol=1e-12)


def test_a_torus_is_as_square_as_can_be():
    shapes = {1: (1, 1), 2: (1, 2), 12: (3, 4), 16: (4, 4), 18: (3, 6), 13: (1, 13)}
    assert {workers: Torus(workers).shape for workers in shapes} == shapes
    np.testing.assert_array_equal(Torus(13).mixing_matrix(), Ring(13).mixing_matrix())
    assert Torus(6, (2, 3)).neighbors(0) == (1, 2, 3), "a side of two has single edges"


def test_a_hypercube_has_the_gap_of_its_dimension():
    for dimensions in range(1, 6):
        cube = nx.convert_node_labels_to_integers(nx.hypercube_graph(dimensions), ordering="sorted")
        assert nx.utils.edges_equal(Hypercube(2**dimensions).graph().edges(), cube.edges())
        assert Hypercube(2**dimensions).spectral_gap() == pytest.approx(2 / (1 + dimensions))


def test_complete_is_the_exact_mean_in_one_round():
    for workers in (2, 3, 8, 17):
        np.testing.assert_allclose(Complete(workers).mixing_matrix(), 1 / workers, atol=1e-15)
        assert (Complete(workers).rounds_for(1e-12), Complete(workers).consensus_rate()) == (1, 0)


def test_one_peer_exponential_is_exact_after_log2_rounds():
    for dimensions in range(1, 7):
        topology, product = OnePeerExponential(2**dimensions), np.eye(2**dimensions)
        for round_number in range(dimensions):
            assert all(topology.degree(worker, round_number) == 1 for worker in range(2**dimensions))
            product = topology.mixing_matrix(round_number) @ product
        np.testing.assert_array_equal(product, 2.0**-dimensions)
        assert topology.consensus_rate() == 0
        assert topology.rounds_for(1e-12) == topology.period == dimensions


@pytest.mark.parametrize("workers", [2, 3, 4, 5, 8, 9])
def test_the_expected_matrix_and_the_rate_of_a_random_matching(workers):
    """A pair meets with probability 1/(N-1) for even N and 1/N for odd N, and then takes half of each other."""
    topology = RandomMatching(workers, seed=1)
    mean = np.mean([topology.mixing_matrix(round_number) for round_number in range(4000)], axis=0)
    meets = 1 / (workers - 1) if workers % 2 == 0 else 1 / workers
    expected = np.full((workers, workers), meets / 2)
    np.fill_diagonal(expected, 1 - meets / 2 * (workers - 1))
    np.testing.assert_allclose(mean, expected, atol=0.03)  # four standard errors
    square = (workers - 2) / (2 * (workers - 1)) if workers % 2 == 0 else 1 / 2
    assert topology.consensus_rate() == pytest.approx(math.sqrt(square), abs=1e-12)
    assert np.linalg.eigvalsh(expected - 1 / workers)[-1] == pytest.approx(square)  # W is a projection: E[W^2] = E[W]


@pytest.mark.parametrize("rounds", [1, 3])
def test_the_rate_of_a_random_ring(rounds):
    topology = RandomRing(7, seed=4, rounds_per_draw=rounds)
    powers = [np.linalg.matrix_power(topology.mixing_matrix(draw * rounds), 2 * rounds) for draw in range(1500)]
    sampled = np.linalg.eigvalsh(np.mean(powers, axis=0) - 1 / 7)[-1]
    assert topology.consensus_rate() ** (2 * rounds) == pytest.approx(sampled, rel=0.1)
    eigenvalues = np.array([(1 + 2 * math.cos(2 * math.pi * k / 7)) / 3 for k in range(1, 7)])
    exact = np.mean(eigenvalues ** (2 * rounds)) ** (1 / (2 * rounds))
    assert topology.consensus_rate() == pytest.approx(exact, rel=1e-12)


def test_a_random_ring_is_one_ring_and_is_kept_for_a_draw():
    topology, draws = RandomRing(9, seed=1, rounds_per_draw=4), []
    for round_number in range(12):
        graph = topology.graph(round_number)
        assert nx.is_connected(graph)
        assert {degree for _, degree in graph.degree} == {2}
        draws.append(sorted(map(sorted, graph.edges)))
    assert draws[0] == draws[3] != draws[4] == draws[7] != draws[8]


def test_random_draws_depend_on_the_seed_and_the_round_alone_and_need_no_torch():
    code = """
import sys
from lightning_decgan.topology import RandomMatching, RandomRing
print([kind(10, seed=1).neighbors(3, round) for kind in (RandomMatching, RandomRing) for round in range(40)])
print("torch" in sys.modules)"""
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout

    def draws(seed):
        kinds = (RandomMatching, RandomRing)
        return [kind(10, seed).neighbors(3, round_number) for kind in kinds for round_number in reversed(range(40))]

    here = draws(1)[39::-1] + draws(1)[:39:-1]
    assert found == f"{here}\nFalse\n"
    assert draws(2) != draws(1)
    assert len(set(here)) > 20


# ---- what users write ----


def test_a_name_a_class_a_function_a_graph_and_a_matrix_make_a_topology():
    ring = Ring(5)
    assert build_topology(ring, 5) is ring
    specs = ["ring", Ring, lambda workers: Ring(workers), nx.cycle_graph(5), ring.mixing_matrix(), Torus(5, (5, 1))]
    for spec in [*specs, ring.mixing_matrix().tolist(), ring.mixing_matrix().astype(np.float32)]:
        np.testing.assert_allclose(build_topology(spec, 5).mixing_matrix(), ring.mixing_matrix(), atol=1e-7)
    assert build_topology("random_matching", 8, seed=3).seed == 3
    for random_ring in ("random_ring", RandomRing):
        found = build_topology(random_ring, 8, seed=3, rounds=2)
        assert (found.seed, found.rounds_per_draw) == (3, 2)
    of_machines = Star(6)
    of_machines.nodes = 2  # a name that graphs have too
    assert build_topology(of_machines, 6) is of_machines
    for own in (Star, Star(6), Blinking(6)):
        assert build_topology(own, 6).rounds_for(1e-2) > 1


def test_a_graph_gets_metropolis_weights_and_a_matrix_keeps_its_own():
    path = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3
    np.testing.assert_allclose(GraphTopology(nx.path_graph(4)).mixing_matrix(), path, atol=1e-15)
    own = [[0.8, 0.2, 0.0], [0.2, 0.5, 0.3], [0.0, 0.3, 0.7]]
    np.testing.assert_allclose(MatrixTopology(own).mixing_matrix(), own, atol=1e-15)
    torch = pytest.importorskip("torch")
    assert MatrixTopology(torch.tensor(own)).neighbors(1) == (0, 2)


def test_the_rounding_of_a_matrix_is_corrected():
    matrix = Ring(7).mixing_matrix().astype(np.float32) + np.random.default_rng(1).uniform(-1e-8, 1e-8, (7, 7))
    given = matrix.copy()
    topology = MatrixTopology(matrix)
    clean = topology.mixing_matrix()
    np.testing.assert_array_equal(matrix, given)
    np.testing.assert_array_equal(clean, clean.T)
    np.testing.assert_allclose(clean.sum(axis=1), 1, atol=1e-15)
    assert [topology.neighbors(worker) for worker in range(7)] == [Ring(7).neighbors(worker) for worker in range(7)]


PAIRS = np.kron(np.eye(2), np.full((2, 2), 0.5))


@pytest.mark.parametrize(
    ("spec", "workers", "message"),
    [
        ("rign", 4, "topology must be one of complete, .*, torus, found 'rign'; did you mean 'ring'"),
        ("qqqq", 4, "found 'qqqq'$"),
        ("ring", 0, "workers must be an integer >= 1, found 0"),
        ("ring", 2.5, "workers must be an integer >= 1, found 2.5"),
        ("hypercube", 6, "workers must be a power of two for a hypercube, found 6"),
        (lambda workers: Torus(workers, (2, 3)), 8, r"shape must be \(rows, columns\) of 8 workers, found \(2, 3\)"),
        (Ring(5), 4, "topology must be for 4 workers, found ring for 5"),
        (lambda workers: "ring", 4, "topology must be a name, a Topology, .* found 'ring'"),
        (None, 4, "topology must be a name, a Topology, .* found None"),
        ({"ring": 1}, 4, "topology must be a name, a Topology"),
        (nx.DiGraph([(0, 1), (1, 0)]), 2, "undirected networkx.Graph, found DiGraph"),
        (nx.MultiGraph([(0, 1), (0, 1)]), 2, "undirected networkx.Graph, found MultiGraph"),
        (nx.Graph([("a", "b")]), 2, r"graph must have the nodes 0 to 1, found \['a', 'b'\]"),
        (nx.Graph([(0, 1), (2, 3)]), 4, "graph must bring all workers to agreement"),
        ([["a", "b"], ["c", "d"]], 2, "matrix must hold real numbers, found list"),
        (np.ones((2, 3)) / 3, 2, r"matrix must have the shape \(N, N\), found \(2, 3\)"),
        ([[np.nan, 0.5], [0.5, 0.5]], 2, r"matrix must be symmetric, found nan at \[0, 0\]"),
        ([[1.2, -0.2], [-0.2, 1.2]], 2, r"must not have negative weights, found -0\.2"),
        ([[0.5, 0.4], [0.5, 0.6]], 2, r"must be symmetric, found 0.4 at \[0, 1\] and 0.5 at \[1, 0\]"),
        ([[0.5, 0.4], [0.4, 0.6]], 2, r"must have rows that sum to 1, found 0.9 in row 0"),
        (PAIRS, 4, "matrix must bring all workers to agreement, .* connected"),
        ([[0, 1], [1, 0]], 2, "matrix must bring all workers to agreement, .* trade places"),
    ],
    ids=lambda value: re.sub(" at 0x[0-9a-f]+", "", str(value)),
)
def test_what_is_no_topology_is_refused_with_what_was_found(spec, workers, message):
    with pytest.raises((ValueError, TypeError), match=message):
        build_topology(spec, workers)


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        (
            {"neighbors": lambda s, w, round_number=0: (1, 2, 3) if w == 0 else ()},
            "round 0, must be symmetric, found 0.25",
        ),
        ({"neighbors": lambda s, w, round_number=0: (w ^ 1,)}, "topology broken must bring all workers to agreement"),
        ({"neighbors": lambda s, w, round_number=0: (w,)}, r"other workers as neighbours, .* found \(0,\)"),
        ({"neighbors": lambda s, w, round_number=0: (w + 1,)}, r"found \(4,\) .* for worker 3 in round 0"),
        ({"weights": lambda s, w, round_number=0: {}}, "each with a weight"),
        ({"weights": lambda s, w, round_number=0: dict.fromkeys(s.neighbors(w), 0.5)}, "negative weights, found -0.5"),
        ({"weights": lambda s, w, round_number=0: dict.fromkeys(s.neighbors(w), 0.1 + w / 50)}, "must be symmetric"),
        ({"weights": lambda s, w, round_number=0: dict.fromkeys(s.neighbors(w), math.nan)}, "found nan"),
    ],
)
def test_a_class_of_ones_own_that_would_hang_or_lose_the_mean_is_refused(monkeypatch, methods, message):
    broken = type("Broken", (Star,), {"name": "broken", **methods})
    monkeypatch.setitem(TOPOLOGIES, "broken", broken)
    for spec in (broken, "broken"):
        with pytest.raises(ValueError, match=message):
            build_topology(spec, 4)
