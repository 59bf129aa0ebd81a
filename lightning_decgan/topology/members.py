"""Topologies of some of the workers: for those who are left when others were lost."""

from __future__ import annotations

from collections.abc import Iterable

from lightning_decgan.topology.base import Topology
from lightning_decgan.topology.build import GraphTopology, build_topology
from lightning_decgan.topology.power import PowerTopology


class MemberTopology(Topology):
    """A topology of workers that are not numbered from 0 to N - 1.

    Args:
        rule: a topology of as many workers as there are members; the smallest member takes the place of worker 0.
        members: the workers' numbers.

    Example:
        >>> from lightning_decgan.topology import Ring
        >>> MemberTopology(Ring(4), [0, 2, 5, 9]).neighbors(5)
        (2, 9)
    """

    def __init__(self, rule: Topology, members: Iterable[int]) -> None:
        super().__init__(rule.workers)
        self.rule, self.members = rule, tuple(sorted(members))
        self.name, self.period = rule.name, rule.period

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The rule's, under the members' numbers."""
        return tuple(self.weights(worker, round))

    def weights(self, worker: int, round: int = 0) -> dict[int, float]:
        """The rule's, under the members' numbers."""
        weights = self.rule.weights(self.members.index(worker), round)
        return {self.members[other]: weight for other, weight in weights.items()}

    def consensus_rate(self) -> float:
        """The rule's."""
        return self.rule.consensus_rate()

    def resized(self, workers: int) -> Topology:
        """The rule for another number of workers."""
        return self.rule.resized(workers)


class _Substitute(GraphTopology):
    """The graph that `rebuild` uses where a rule has none."""


def is_substitute(topology: Topology) -> bool:
    """Whether `rebuild` has made this topology in the place of one that does not exist for its members."""
    if isinstance(topology, MemberTopology):
        return is_substitute(topology.rule)
    if isinstance(topology, PowerTopology):
        return is_substitute(topology.topology)
    return isinstance(topology, _Substitute)


def rebuild(topology: Topology, members: Iterable[int]) -> MemberTopology:
    """Return a connected topology for any set of workers: the same rule for their number.

    Where that does not exist (a hypercube of seven, a given graph, a class whose `resized` raises), the members keep
    the edges among them, and a ring through all of them is added. Workers that ask the same get the same answer.

    Args:
        topology: the one that the run began with.
        members: the workers that take part now, at least one; they may be new ones.

    Example:
        >>> from lightning_decgan.topology import Ring
        >>> rebuild(Ring(3), [0, 2, 5, 9]).neighbors(0)
        (2, 9)
    """
    members = sorted(set(members))
    return MemberTopology(_rule(topology, members), members)


def _rule(topology: Topology, members: list[int]) -> Topology:
    if isinstance(topology, PowerTopology):
        rule = _rule(topology.topology, members)
        # A function of the number of workers may choose a schedule now. It has no power: one round has to do.
        return PowerTopology(rule, topology.rounds) if rule.period == 1 else rule
    if members == list(topology.members) and not isinstance(topology, MemberTopology):
        return topology
    try:
        return build_topology(topology.resized(len(members)), len(members))  # checks a class of the user's own
    except Exception:  # of the user's own code
        return _what_is_left(topology, members)


def _what_is_left(topology: Topology, members: list[int]) -> Topology:
    """Return the edges among these members, together with a ring through all of them."""
    import networkx as nx

    graph: nx.Graph[int] = nx.cycle_graph(members)
    for round_number in range(topology.period or 0):  # random draws have no lasting edges, so they leave only the ring
        graph.add_edges_from(topology.graph(round_number).subgraph(members).edges)
    return _Substitute(nx.relabel_nodes(graph, {member: place for place, member in enumerate(members)}))
