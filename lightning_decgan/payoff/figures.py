"""What each worker measures about its training, and the sums for each machine."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.transport.waits import Wait


@dataclass(frozen=True)
class _Measured:
    """What is known of a worker and of a machine alike. Time is "shared" while another machine trains too.

    Attributes:
        batches, samples: what it has trained. A batch of unknown size counts as one sample.
        seconds: the time since it began to train or to join.
        models: how often it has exchanged the whole model with other machines.
        own_rate: its samples in a second in which it does not wait.
        shared_seconds: the shared time, to which the following refer.
        run_rate: the samples a second of all workers.
        waiting: the fraction of that time for which it has waited.
        bits, mbit: its gossip to other machines, in bits for each weight and step, and in Mbit/s while it trains.
    """

    batches: int
    samples: int
    seconds: float
    models: float
    own_rate: float
    shared_seconds: float
    run_rate: float
    waiting: float
    bits: float
    mbit: float


@dataclass(frozen=True)
class Figures(_Measured):
    """A worker's figures for one `fit`.

    Attributes:
        session: the number of that `fit` (`Mesh.session`).
        workers: the most workers that its machine has had at once.
        waits: the seconds that it has waited for each `Wait`.
    """

    session: int
    workers: int
    waits: Sequence[float]


@dataclass(frozen=True)
class Machine(_Measured):
    """The `Figures` of a machine. Times are means over its groups; amounts and rates are sums.

    Attributes:
        workers: the most workers that it has had at once.
        groups: how many of those gossip: the leader of each group, and each worker that is alone.
    """

    host: str
    waits: dict[str, float]
    has_own_data: bool
    workers: int = 1
    groups: int = 1


def figures_of(row: Row) -> Figures:
    """Return the figures that a worker has published."""
    return Figures(*row.status["figures"])


def by_machine(rows: Iterable[Row]) -> list[Machine]:
    """Sum the figures of the latest `fit` for each machine, the oldest machine first."""
    published = sorted((row for row in rows if "figures" in row.status), key=lambda row: row.number)
    session = max((figures_of(row).session for row in published), default=0)
    machines = defaultdict[str, list[Row]](list)
    for row in published:
        if figures_of(row).session == session:
            machines[row.endpoint.machine].append(row)
    return [_sum(its_rows) for its_rows in machines.values()]


def _by_group(rows: Sequence[Row]) -> list[Figures]:
    """Return the figures of each group as those of one worker with the samples of all members.

    The times and the traffic are the leader's: its followers wait whenever it does, but may count that as training.
    """
    groups = defaultdict[int, list[Figures]](list)
    for row in rows:
        leader = (row.status.get("group") or [row.name])[0]
        groups[leader].insert(0 if row.name == leader else len(groups[leader]), figures_of(row))
    return [*map(_as_one_worker, groups.values())]


def _as_one_worker(members: Sequence[Figures]) -> Figures:
    batch_sizes = [member.samples / member.batches for member in members]  # their reports differ in age
    return replace(
        members[0],
        batches=sum(member.batches for member in members),
        samples=sum(member.samples for member in members),
        own_rate=members[0].own_rate * sum(batch_sizes) / (batch_sizes[0] or 1),
    )


def _sum(rows: Sequence[Row]) -> Machine:
    """Sum the processes of a machine, which may have run side by side or one after the other."""
    parts = _by_group(rows)
    workers = min(max(figures_of(row).workers for row in rows), len(rows))
    groups = max(round(workers * len(parts) / len(rows)), 1)
    longest = max(parts, key=lambda part: part.shared_seconds)
    batches = sum(part.batches for part in parts)

    def mean(name: str) -> float:
        return float(sum(getattr(part, name) * part.batches for part in parts) / batches)

    return Machine(
        host=rows[0].endpoint.host,
        batches=batches,
        samples=sum(part.samples for part in parts),
        seconds=sum(part.seconds for part in parts) / groups,
        waits={wait.value: sum(part.waits[index] for part in parts) / groups for index, wait in enumerate(Wait)},
        models=sum(part.models for part in parts),
        own_rate=groups * mean("own_rate"),
        shared_seconds=longest.shared_seconds,
        run_rate=longest.run_rate,
        waiting=mean("waiting"),
        bits=groups * mean("bits"),
        mbit=groups * mean("mbit"),
        has_own_data=any(row.status.get("site") for row in rows),
        workers=workers,
        groups=groups,
    )
