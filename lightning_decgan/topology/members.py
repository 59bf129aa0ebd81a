"""Topologies of some of the workers: for those who are left when others were lost."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from lightning_decgan.topology.base import Topology
from lightning_decgan.topology.build import GraphTopology, build_topology
from lightning_decgan.topology.power import PowerTopology


class MemberTopology(Topology):
    """A topology of workers that are not numbered from 0 to N - 1, or cannot all reach each other.

    Args:
        rule: a topology of as many workers as there are members; the smallest member takes the place of worker 0.
        members: the workers' numbers.
        apart: pairs that are no neighbours, though the rule has them so; their weight stays with both.

    Example:
        >>> from lightning_decgan.topology import Ring
        >>> MemberTopology(Ring(4), [0, 2, 5, 9]).neighbors(5)
        (2, 9)
    """

    def __init__(self, rule: Topology, members: Iterable[int], apart: Iterable[tuple[int, int]] = ()) -> None:
        super().__init__(rule.workers)
        self.rule, self.members = rule, tuple(sorted(members))
        self.name, self.period = rule.name, rule.period
        self._apart = {frozenset(pair) for pair in apart}

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The rule's, under the members' numbers."""
        return tuple(self.weights(worker, round))

    def weights(self, worker: int, round: int = 0) -> dict[int, float]:
        """The rule's, under the members' numbers."""
        weights = self.rule.weights(self.members.index(worker), round)
        named = {self.members[other]: weight for other, weight in weights.items()}
        return {other: weight for other, weight in named.items() if {worker, other} not in self._apart}

    def consensus_rate(self) -> float:
        """The rule's, if all pairs can reach each other."""
        return super().consensus_rate() if self._apart else self.rule.consensus_rate()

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


def is_split(topology: Topology, members: Collection[int], lost_edges: Iterable[tuple[int, int]] = ()) -> bool:
    """Whether the remaining workers are in groups that are not connected in any round.

    Args:
        topology: of the run.
        members: the workers that are left.
        lost_edges: pairs of workers that can no longer reach each other.

    Example:
        >>> from lightning_decgan.topology import Ring
        >>> is_split(Ring(6), [0, 1, 2, 3, 4]), is_split(Ring(6), [0, 1, 2, 3, 4], [(2, 3)])
        (False, True)
    """
    import networkx as nx

    graph: nx.Graph[int] = nx.Graph()
    graph.add_nodes_from(members)
    graph.add_edges_from((member, other) for member in members for other in topology.links(member) if other in graph)
    graph.remove_edges_from(lost_edges)
    return len(graph) > 0 and not nx.is_connected(graph)


def rebuild(topology: Topology, members: Iterable[int], apart: Collection[tuple[int, int]] = ()) -> MemberTopology:
    """A connected topology for any set of workers: the same rule for their number.

    If there is none (a hypercube of seven, a given graph, a class whose `resized` raises), what is left of the edges
    together with a ring through all members. If some cannot reach each other and that splits the graph, what is left of
    the edges together with as few as connect everybody. Workers that ask the same get the same answer.

    Args:
        topology: that the run began with.
        members: the workers that take part now, at least one; they may be new ones.
        apart: pairs that cannot reach each other.

    Example:
        >>> from lightning_decgan.topology import Ring
        >>> rebuild(Ring(3), [0, 2, 5, 9]).neighbors(0)
        (2, 9)
        >>> rebuild(Ring(4), range(4), apart=[(1, 2), (2, 3), (1, 3)]).neighbors(0)
        (1, 2, 3)
    """
    members = sorted(set(members))
    found = MemberTopology(_rule(topology, members), members, apart)
    if not apart or not is_split(found, members, apart):
        return found
    import networkx as nx

    pairs = nx.complete_graph(members)
    # These come last. They are needed for a worker that nobody reaches, as while it dies; swaps over them are skipped.
    pairs.add_edges_from((pair for pair in apart if pairs.has_edge(*pair)), weight=2)
    return MemberTopology(_what_is_left(found, members, nx.minimum_spanning_tree(pairs).edges), members)


def _rule(topology: Topology, members: list[int]) -> Topology:
    if isinstance(topology, PowerTopology):
        rule = _rule(topology.topology, members)
        # A function of the number of workers may choose a schedule now. It has no power: one round has to do.
        return PowerTopology(rule, topology.rounds) if rule.period == 1 else rule
    if members == list(topology.members) and not isinstance(topology, MemberTopology):
        return topology  # only edges were lost
    try:
        return build_topology(topology.resized(len(members)), len(members))  # checks a class of the user's own
    except Exception:  # of the user's own code
        return _what_is_left(topology, members, zip(members, members[1:] + members[:1], strict=True))


def _what_is_left(topology: Topology, members: list[int], joints: Iterable[tuple[int, int]]) -> Topology:
    """The edges among these members, together with others that connect everybody."""
    import networkx as nx

    graph: nx.Graph[int] = nx.Graph(joints)
    graph.add_nodes_from(members)
    if topology.period is not None:  # otherwise everybody may meet everybody, and the fewest edges are the cheapest
        old = set(members) & set(topology.members)
        graph.add_edges_from((one, other) for one in old for other in topology.links(one) if other in old)
    return _Substitute(nx.relabel_nodes(graph, {member: place for place, member in enumerate(members)}))
