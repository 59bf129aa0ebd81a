"""Any set of members gets the same rule on its own numbers, connected, and everybody finds the same one."""

from __future__ import annotations

import pickle

import networkx as nx
import numpy as np
import pytest

from lightning_decgan.topology import (
    TOPOLOGIES,
    Complete,
    GraphTopology,
    Hypercube,
    MatrixTopology,
    OnePeerExponential,
    PowerTopology,
    RandomMatching,
    RandomRing,
    Ring,
    Topology,
    Torus,
    build_topology,
    rebuild,
)

LEFT = [0, 2, 3, 6, 7]  # of eight
CHORDED = nx.cycle_graph(8)
CHORDED.add_edges_from([(0, 4), (2, 6)])


class Star(Topology):
    name = "star"

    def neighbors(self, worker, round_number=0):
        return tuple(range(1, self.workers)) if worker == 0 else (0,)


class Racks(Ring):
    """Takes more than the number of workers."""

    def __init__(self, workers, racks):
        super().__init__(workers)
        self.racks = racks


class OnlyEven(Topology):
    """With an odd number of workers, the last has nobody."""

    name = "only_even"

    def neighbors(self, worker, round_number=0):
        even = self.workers - self.workers % 2
        return Complete(even).neighbors(worker) if worker < even else ()


@pytest.mark.parametrize("name", TOPOLOGIES)
@pytest.mark.parametrize("members", [LEFT, [4], [1, 5], [0, 2, 5, 9], range(8), range(3, 14)], ids=str)
def test_any_members_play_the_same_rule_on_their_own_numbers(name, members):
    topology = build_topology(name, 8, seed=5, rounds=3)
    found, size = rebuild(topology, members), len(members)
    assert (list(found.members), found.workers) == (list(members), size)
    assert found.spectral_gap() > 0
    assert found.describe() == rebuild(topology, list(members)[::-1]).describe()
    if name == "hypercube" and size not in (1, 2, 4, 8):
        return
    expected = build_topology(name, size, seed=5, rounds=3)
    assert (found.name, found.period, found.rounds_for(1e-3)) == (name, expected.period, expected.rounds_for(1e-3))
    for round_number in range(found.period or 5):
        np.testing.assert_array_equal(found.mixing_matrix(round_number), expected.mixing_matrix(round_number))
        for place, worker in enumerate(members):
            neighbors = found.neighbors(worker, round_number)
            assert neighbors == tuple(members[other] for other in expected.neighbors(place, round_number))
            assert neighbors == tuple(found.weights(worker, round_number)) == tuple(sorted(neighbors))


def test_a_rule_keeps_its_seed_and_its_rounds():
    assert rebuild(RandomMatching(8, seed=9), LEFT).rule.seed == 9
    rule = rebuild(RandomRing(8, seed=9, rounds_per_draw=4), LEFT).rule
    assert (rule.seed, rule.rounds_per_draw, rule.workers) == (9, 4, 5)
    assert rebuild(Torus(12, (2, 6)), range(9)).rule.shape == (3, 3)
    merged = rebuild(PowerTopology(Ring(8), 3), LEFT).rule
    assert merged.describe() == PowerTopology(Ring(5), 3).describe()


@pytest.mark.parametrize("given", [GraphTopology(CHORDED), MatrixTopology(GraphTopology(CHORDED).mixing_matrix())])
def test_what_is_left_of_a_given_graph_is_joined_by_a_ring(given):
    found = rebuild(given, LEFT)
    ring = {frozenset(edge) for edge in zip(LEFT, LEFT[1:] + LEFT[:1], strict=True)}
    kept = {frozenset(edge) for edge in CHORDED.subgraph(LEFT).edges}
    assert frozenset((2, 6)) in kept - ring
    assert {frozenset(edge) for edge in found.graph().edges} == ring | kept
    graph = nx.convert_node_labels_to_integers(found.graph(), ordering="sorted")
    np.testing.assert_allclose(found.mixing_matrix(), GraphTopology(graph).mixing_matrix(), atol=1e-15)
    assert rebuild(given, range(8)).describe() == given.describe(), "all are there"
    assert rebuild(given, [5]).neighbors(5) == ()
    assert rebuild(given, [1, 5]).weights(1) == {5: 0.5}
    assert set(rebuild(given, [0, 4, 9]).neighbors(9)) == {0, 4}, "a new worker joins the ring"


def test_a_hypercube_of_another_number_keeps_its_edges():
    found = rebuild(Hypercube(8), range(7))
    cube = Hypercube(8).graph().subgraph(range(7))
    assert all(found.graph().has_edge(*edge) for edge in cube.edges)
    assert rebuild(PowerTopology(Hypercube(8), 2), range(7)).rule.rounds == 2


def test_a_function_may_choose_a_schedule_for_those_who_are_left_where_rounds_were_one_exchange():
    rule = build_topology(lambda workers: (Hypercube if workers == 8 else OnePeerExponential)(workers), 8)
    assert rebuild(PowerTopology(rule, 2), LEFT).name == "one_peer_exponential"
    assert rebuild(PowerTopology(rule, 2), range(8)).rule.rounds == 2


def test_a_class_of_ones_own_keeps_its_rule_where_that_is_sound():
    star = rebuild(Star(6), [1, 2, 4, 5])
    assert (star.name, star.neighbors(1)) == ("star", (2, 4, 5))
    assert rebuild(Racks(6, racks=2), [0, 1, 3, 5]).neighbors(0) == (1, 5)
    assert rebuild(OnlyEven(6), [0, 1, 3, 4]).name == "only_even"
    assert rebuild(OnlyEven(6), [0, 1, 3, 4, 5]).name == "graph"


def test_survivors_can_lose_somebody_too():
    for topology in (Ring(8), Hypercube(8), GraphTopology(CHORDED)):
        first = rebuild(topology, range(7))
        assert pickle.loads(pickle.dumps(first)).describe() == first.describe()
        second = rebuild(first, [0, 2, 4, 5, 6])
        assert nx.is_connected(second.graph())
        assert second.workers == 5
