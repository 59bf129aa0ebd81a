"""What `lightning_decgan.topology` once offered, and what it asked of a user's own topology."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import numpy as np

from lightning_decgan import topology as package
from lightning_decgan.legacy import mixing, restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.topology import (
    TOPOLOGIES,
    Exponential,
    Hypercube,
    PowerTopology,
    Topology,
    Torus,
    is_split,
    rebuild,
)
from lightning_decgan.topology.graphs import _draw
from lightning_decgan.utils.checks import check_integer


class Survivors(Topology):
    """A topology of N workers, of whom only the members take part: member k plays worker k of the rule."""

    def __init__(self, rule: Topology, members: Sequence[int], workers: int) -> None:
        super().__init__(workers)
        self.rule, self.members = rule, _checked(members, workers)
        if rule.workers != len(members):
            raise ValueError(f"rule must be a topology of {len(members)} workers, found one of {rule.workers}")
        self.name, self.period = f"{rule.name} of {len(members)} survivors", rule.period

    def neighbors(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """The rule's, under the members' numbers; other workers have none."""
        return tuple(self.weights(worker, round))

    def weights(self, worker: int, round: int = 0) -> dict[int, float]:
        """The rule's, under the members' numbers."""
        weights = self.rule.weights(self.members.index(worker), round) if worker in self.members else {}
        return dict(sorted((self.members[other], weight) for other, weight in weights.items()))

    def links(self, worker: int) -> tuple[int, ...]:
        """The members that a member may meet."""
        return tuple(sorted(super().links(worker))) if worker in self.members else ()

    def graph(self, round: int = 0) -> Any:
        """The graph of all N workers."""
        graph = super().graph(round)
        graph.add_nodes_from(range(self.workers))
        return graph

    def mixing_matrix(self, round: int = 0) -> mixing.Matrix:
        """W of all N workers; who is no member keeps what it has."""
        matrix = np.eye(self.workers)
        matrix[np.ix_(self.members, self.members)] = self.rule.mixing_matrix(round)
        return matrix

    def consensus_rate(self) -> float:
        """Of the members."""
        return self.rule.consensus_rate()

    def rounds_for(self, tolerance: float) -> int:
        """Of the members."""
        return self.rule.rounds_for(tolerance)

    def rebuilt_for(self, workers: int) -> Topology:
        """The rule for another number of workers, who all take part."""
        return self.rule.rebuilt_for(workers)  # type: ignore[attr-defined]


def reknit(topology: Topology, members: Sequence[int]) -> Survivors:
    """A connected topology among the workers that are left."""
    members = sorted(_checked(members, topology.workers))
    lacks_rule = isinstance(topology, Hypercube) and len(members).bit_count() > 1
    rule = Exponential(len(members)) if lacks_rule else rebuild(topology, members).rule
    return Survivors(rule, members, topology.workers)


def falls_apart(topology: Topology, members: Sequence[int], lost_edges: Collection[tuple[int, int]] = ()) -> bool:
    """Whether the workers that are left are in groups that never hear of each other."""
    return len(members) > 0 and is_split(topology, _checked(members, topology.workers), lost_edges)


def check_topology(topology: Topology) -> None:
    """Raise a ValueError unless a topology keeps the mean and connects everybody."""
    package.build_topology(topology, topology.workers)


def _checked(members: Iterable[int], workers: int) -> tuple[int, ...]:
    numbers = tuple(check_integer("members", member, 0, workers - 1) for member in members)
    if not numbers or len(set(numbers)) < len(numbers):
        raise ValueError(f"members must name at least one worker, and each once, found {list(numbers)}")
    return numbers


class _Settings(tuple[str, ...]):
    """`Topology.settings` names arguments today, and was a method that returned them. This is both."""

    topology: Any = None

    def __get__(self, topology: Topology | None, owner: type) -> _Settings:
        bound = _Settings(self)
        bound.topology = topology
        return bound

    def __call__(self, topology: Any = None) -> dict[str, object]:
        topology = topology or self.topology  # it may be called on the class, as by an override
        restore.warn(f"{type(topology).__name__}.settings()", "its attributes, such as seed and shape")
        found: dict[str, object] = {name: getattr(topology, name) for name in self}
        if isinstance(topology, Torus):
            found["shape"] = f"{topology.shape[0]}x{topology.shape[1]}"
        if "seed" in self:
            order = np.asarray(_draw(topology.workers, topology.seed, 0)[0], dtype="<i8")
            found["first_draw"] = hashlib.sha256(order.tobytes()).hexdigest()[:12]
        return found


for _kind in TOPOLOGIES.values():
    _kind.settings = _Settings(_kind.settings)


@restore.method(Topology, "the worker and the round as they are")
def checked(self: Topology, worker: int, round: int) -> tuple[int, int]:
    """The worker and the round, if both are valid."""
    return check_integer("worker", worker, 0, self.workers - 1), check_integer("round", round, 0)


@restore.method(Topology, "build_topology", of_class=True)
def from_settings(cls: type[Topology], workers: int, *, seed: int = 0, rounds: int = 1) -> Topology:
    """The topology with those of a strategy's settings that it takes."""
    settings, taken = {"seed": seed, "rounds_per_draw": rounds}, inspect.signature(cls).parameters
    names = settings if restore.overrides(cls, "settings") else cls.settings
    return cls(workers, **{name: settings[name] for name in names if name in taken})


@restore.method(Topology, "resized")
def rebuilt_for(self: Any, workers: int) -> Topology:
    """The same rule for another number of workers; a ValueError if there is none."""
    if check_integer("workers", workers, 1) == self.workers:
        return self
    if isinstance(self, PowerTopology):
        return PowerTopology(self.topology.rebuilt_for(workers), self.rounds)  # type: ignore[attr-defined]
    try:
        return self.from_settings(workers, seed=getattr(self, "seed", 0), rounds=getattr(self, "rounds_per_draw", 1))
    except (TypeError, ValueError) as error:
        raise ValueError(f"topology {self.name} has no rule for {workers} workers: {error}") from error


@restore.around(Topology, "resized")
def _resized(resized: Function, self: Any, workers: int) -> Topology:
    if any(restore.overrides(type(self), name) for name in ("rebuilt_for", "from_settings", "settings")):
        restore.warn(f"{type(self).__name__}.rebuilt_for, from_settings or settings()", "resized")
        return self.rebuilt_for(workers)
    return resized(self, workers)


@restore.around(package, "build_topology")
def _build(build: Function, spec: Any, workers: int, **settings: int) -> Topology:
    kind: Any = TOPOLOGIES.get(spec) if isinstance(spec, str) else None
    if kind is not None and (restore.overrides(kind, "from_settings") or restore.overrides(kind, "settings")):
        restore.warn(f"{kind.__name__}.from_settings", "the class attribute settings")
        spec = kind.from_settings(workers, **settings)
    return build(spec, workers, **settings)


restore.names(
    package,
    {
        "Survivors": (Survivors, "MemberTopology"),
        "TopologySpec": (str | Topology | Callable[[int], Topology] | Iterable[Any], "str | Topology"),
        "check_topology": (check_topology, "build_topology"),
        "falls_apart": (falls_apart, "is_split"),
        "reknit": (reknit, "rebuild"),
    },
)
