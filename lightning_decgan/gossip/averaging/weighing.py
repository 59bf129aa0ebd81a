"""Decides from the workers' reports who sends numbers for a mean, and how much each counts for each tensor."""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.peers.group import Group
from lightning_decgan.peers.protocols.all_reduce import Weights


class Lag(enum.IntEnum):
    """How many updates a worker's tensors that do not gossip, such as a moving average, have missed."""

    NONE = 0
    #: It has skipped steps since the last mean, but trains every step now.
    PAST = 1
    #: It skips steps all the time.
    STEADY = 2
    STALE = 3


class Report(NamedTuple):
    """What a worker tells the others before a mean.

    Attributes:
        summaries: the shape, dtype and checksum of each untrained tensor that it may send.
        not_gossiped: the names of the tensors that it may send and that do not gossip.
        updated: those of them that it has `Inventory.updated`.
        last_mean: a checksum of its last mean, or None if its model has changed since then.
        is_finite: whether all its trained parameters are finite. Others, such as masks, need not be.
        group: the workers of its group, with the leader first.
        zeros: a checksum of where each tensor is zero, for those that have zeros.
        has_news: whether it has buffers to broadcast before the mean.
    """

    summaries: dict[str, list[Any]]
    mass: float = 1.0
    lag: int = Lag.NONE
    not_gossiped: Collection[str] = ()
    updated: Collection[str] = ()
    last_mean: str | None = None
    bytes_a_second: float = math.inf
    may_round: bool = False
    is_finite: bool = True
    group: Sequence[int] = ()
    zeros: dict[str, str] | None = None
    has_news: bool = False


class Weighing:
    """The weights of one mean, which are the same on all workers.

    Args:
        reports: the reports of all workers.
        live: the tensors that are averaged.
        from_first: the names of those that all take from the first worker.

    Attributes:
        groups: the members of each leader's group. If one has been evicted, each of the others leads itself.
        leaders: the reports of the leaders, who alone send numbers.
        local: each worker's weight for each tensor that does not gossip.
        of_leaders: each leader's weight for every tensor.
    """

    def __init__(self, reports: Mapping[int, Report], live: Mapping[str, Tensor], from_first: Collection[str]) -> None:
        self._reports, self._live, self._from_first = reports, live, from_first
        whole = {worker: its.group for worker, its in reports.items() if reports.keys() >= {*its.group}}
        self.groups = {members[0]: members for members in (whole.get(worker) or [worker] for worker in reports)}
        self.leaders = {leader: reports[leader] for leader in sorted(self.groups)}
        # A worker that has missed steps may not know yet that a tensor has begun to gossip.
        local = (name for name in live if all(name in report.not_gossiped for report in reports.values()))
        self.local = {name: _weigh_local(name, live[name], reports) for name in local}
        self.of_leaders = {name: None if name in from_first else self._weigh(name) for name in live}

    def _weigh(self, name: str) -> Weights:
        if (local := self.local.get(name)) is None:
            weights = {leader: report.mass for leader, report in self.leaders.items()}
        else:
            weights = {leader: sum(local[member] for member in self.groups[leader]) for leader in self.leaders}
        return _only_finite(weights, self.leaders)

    def means_within(self, group: Group) -> dict[str, Tensor]:
        """Return a group's mean of each tensor that may differ between its members. All members must call this."""
        members, alike = group.workers, defaultdict[tuple[bool, ...], dict[str, Tensor]](dict)
        for name, weights in self.local.items() if group.size > 1 else ():
            count = tuple(weights[member] > 0 for member in members)
            summaries = {str(self._reports[member].summaries.get(name)) for member in members}
            if name not in self._from_first and any(count) and (len(summaries) > 1 or not all(count)):
                alike[count][name] = self._live[name].clone()
        for count, tensors in alike.items():
            group.gather("a mean of buffers", None)
            group.average([*tensors.values()], count[group.rank], sum(count))
        return {name: tensor for tensors in alike.values() for name, tensor in tensors.items()}


def _weigh_local(name: str, tensor: Tensor, reports: Mapping[int, Report]) -> dict[int, float]:
    """Return each worker's weight in the mean of a tensor that does not gossip."""
    updating = [worker for worker, report in reports.items() if name in report.updated]
    if not updating or not (isinstance(tensor, Parameter) or updating == [min(reports)]):
        updating = [*reports]
    least_lag = min(reports[worker].lag for worker in updating)
    return {worker: float(worker in updating and report.lag == least_lag) for worker, report in reports.items()}


def _only_finite(weights: dict[int, float], reports: Mapping[int, Report]) -> Weights:
    """Leave out the workers that are not finite, unless no other has a weight."""
    finite = {worker: weight for worker, weight in weights.items() if reports[worker].is_finite}
    return finite if any(finite.values()) else weights
