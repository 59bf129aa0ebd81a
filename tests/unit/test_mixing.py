"""How fast workers agree, and t rounds as one exchange, against plain NumPy."""

import math
import pickle

import networkx as nx
import numpy as np
import pytest

from lightning_decgan.topology import (
    Complete,
    Exponential,
    GraphTopology,
    Hypercube,
    MatrixTopology,
    OnePeerExponential,
    PowerTopology,
    RandomMatching,
    Ring,
    Topology,
    Torus,
    merges_well,
    rebuild,
)

KARATE = GraphTopology(nx.karate_club_graph())
NOTHING_KEPT = MatrixTopology((np.ones((3, 3)) - np.eye(3)) / 2)


class Schedule(Topology):
    """Given topologies in turn."""

    name = "schedule"

    def __init__(self, *topologies):
        super().__init__(topologies[0].workers)
        self.topologies, self.period = topologies, len(topologies)

    def neighbors(self, worker, round_number=0):
        return self.topologies[round_number % self.period].neighbors(worker)

    def weights(self, worker, round_number=0):
        return self.topologies[round_number % self.period].weights(worker)


class SampledMatching(RandomMatching):
    """Random pairs without the closed form of their rate."""

    consensus_rate = Topology.consensus_rate


def schedule_of(*graphs):
    return Schedule(*map(GraphTopology, graphs))


def test_the_second_eigenvalue_of_a_ring_is_the_one_in_the_literature():
    for workers, second in [(4, 1 / 3), (8, 0.805), (16, 0.949), (32, 0.987)]:
        assert Ring(workers).consensus_rate() == pytest.approx(second, abs=5e-4)
    assert MatrixTopology([[0.1, 0.9], [0.9, 0.1]]).spectral_gap() == pytest.approx(0.2)  # eigenvalues 1 and -0.8


def test_one_worker_agrees_with_itself():
    assert (Ring(1).consensus_rate(), Ring(1).spectral_gap(), Ring(1).rounds_for(1e-9)) == (0, 1, 0)


def test_the_rate_of_a_schedule_is_the_root_of_what_a_period_leaves():
    schedule = schedule_of(nx.path_graph(5), nx.cycle_graph(5), nx.star_graph(4))
    first, second, third = (schedule.mixing_matrix(round_number) for round_number in range(3))
    expected = np.linalg.norm(third @ second @ first - 1 / 5, 2) ** (1 / 3)
    assert schedule.consensus_rate() == pytest.approx(expected, rel=1e-12)


def test_an_exact_schedule_has_rate_zero_and_a_fast_one_has_not():
    thirds = MatrixTopology(np.kron(np.eye(3), np.full((3, 3), 1 / 3)) * 0.5 + np.full((9, 9), 1 / 18))
    assert Schedule(thirds, Complete(9)).consensus_rate() == 0
    assert Schedule(thirds, Complete(9)).rounds_for(1e-12) == 2
    fast = MatrixTopology(np.full((3, 3), 1 / 3) + 1e-2 * (np.eye(3) - 1 / 3))
    assert Schedule(*[fast] * 12).consensus_rate() == pytest.approx(1e-2, rel=1e-9)  # 1e-24 a period


def test_the_rate_of_random_draws_can_be_sampled():
    exact, sampled = RandomMatching(6, seed=2).consensus_rate(), SampledMatching(6, seed=2).consensus_rate()
    assert exact <= sampled == pytest.approx(exact, rel=0.1)


@pytest.mark.parametrize("tolerance", [0.5, 1e-2, 1e-6])
@pytest.mark.parametrize(
    "topology",
    [Ring(9), Torus(12), OnePeerExponential(7), schedule_of(nx.path_graph(6), nx.star_graph(5))],
    ids=lambda topology: topology.name,
)
def test_rounds_for_is_the_first_round_that_is_close_enough(topology, tolerance):
    rounds, product = 0, np.eye(topology.workers)
    while np.linalg.norm(product - 1 / topology.workers, 2) > tolerance:
        product = topology.mixing_matrix(rounds % topology.period) @ product
        rounds += 1
    assert topology.rounds_for(tolerance) == rounds


def test_rounds_for_knows_slow_topologies_without_counting():
    expected = math.ceil(math.log(1e-2) / math.log((1 + 2 * math.cos(2 * math.pi / 200)) / 3))
    assert expected > 10_000
    assert Ring(200).rounds_for(1e-2) == Schedule(Ring(200), Ring(200)).rounds_for(1e-2) == expected


def test_rounds_for_refuses_what_has_no_answer():
    for tolerance in (0, 1, -1e-2, float("nan"), 1e-13):
        with pytest.raises(ValueError, match=r"tolerance must be in \[1e-12, 1\), found"):
            Ring(4).rounds_for(tolerance)

    class Nobody(Topology):
        def neighbors(self, worker, round_number=0):
            return ()

    with pytest.raises(ValueError, match="never brings its workers to agreement"):
        Nobody(3).rounds_for(1e-2)


# ---- t rounds as one exchange ----


@pytest.mark.parametrize(
    "topology",
    [
        *(Ring(n) for n in (1, 2, 3, 5, 8, 13)),
        *(Complete(5), Torus(12), Hypercube(8), Exponential(9)),
        *(KARATE, NOTHING_KEPT, rebuild(Ring(8), [0, 2, 3, 6, 7])),
    ],
    ids=lambda topology: f"{topology.name}-{topology.workers}",
)
def test_one_exchange_is_t_rounds(topology):
    for rounds in (1, 2, 3, 7):
        power = PowerTopology(topology, rounds)
        matrix = power.mixing_matrix()
        np.testing.assert_array_equal(matrix, matrix.T)  # bit for bit
        np.testing.assert_allclose(matrix, np.linalg.matrix_power(topology.mixing_matrix(), rounds), rtol=0, atol=1e-12)
        assert power.consensus_rate() == pytest.approx(topology.consensus_rate() ** rounds, abs=1e-12)
        for worker in power.members:
            assert power.neighbors(worker) == tuple(power.weights(worker))
            assert all(0 < weight <= 1 for weight in power.weights(worker).values())


def test_the_power_of_a_ring_has_a_closed_form():
    for workers, rounds in [(8, 2), (9, 3), (64, 10), (101, 4)]:
        weights, angles = PowerTopology(Ring(workers), rounds).weights(5), 2 * math.pi * np.arange(workers) / workers
        for distance in range(1, workers):
            expected = np.mean(((1 + 2 * np.cos(angles)) / 3) ** rounds * np.cos(angles * distance))
            assert weights.get((5 + distance) % workers, 0.0) == pytest.approx(expected, abs=1e-14)


def test_weights_that_only_rounding_made_are_no_edges():
    # Two sides of 49 workers that keep nothing, but for one pair: two rounds lead back to one's own side. In float64
    # 49 times 1/49 is less than 1, and the rest would lead to the other side.
    side = np.full((49, 49), 1 / 49)
    side[0, 0] /= 2
    matrix = np.block([[np.zeros((49, 49)), side], [side.T, np.zeros((49, 49))]])
    np.fill_diagonal(matrix, 1 - matrix.sum(axis=1))
    own_side = [worker for worker in range(49) if worker != 5]
    assert PowerTopology(MatrixTopology(matrix), 2).neighbors(5) == (*own_side, 49)
    assert PowerTopology(Ring(200), 60).degree(0) < 120, "(1/3)^60 is not worth a message"


def test_a_power_travels_between_processes():
    power = PowerTopology(Ring(64), 3)
    twin = pickle.loads(pickle.dumps(power))
    assert (twin.describe(), twin.weights(7)) == (power.describe(), power.weights(7))
    assert power.describe() != PowerTopology(Ring(64), 2).describe()


@pytest.mark.parametrize("topology", [OnePeerExponential(8), RandomMatching(8)])
def test_only_a_topology_that_never_changes_has_a_power(topology):
    with pytest.raises(ValueError, match=f"topology must be the same in every round .*{topology.name}"):
        PowerTopology(topology, 2)
    assert not merges_well(topology, 2)


def test_rounds_merge_where_nobody_sends_more():
    for topology in [Ring(2), Ring(6), Ring(64), Complete(7), Torus(36), Hypercube(8), Exponential(9), KARATE]:
        edges = topology.mixing_matrix() > 0
        np.fill_diagonal(edges, False)
        for rounds in (2, 3, 4):
            reached = np.linalg.matrix_power(topology.mixing_matrix(), rounds) > 1e-12
            np.fill_diagonal(reached, False)
            merges = bool((reached.sum(axis=1) <= rounds * edges.sum(axis=1)).all())
            assert merges_well(topology, rounds) == merges
            assert merges or not isinstance(topology, Ring | Complete)
    assert not merges_well(Ring(6), 1)
