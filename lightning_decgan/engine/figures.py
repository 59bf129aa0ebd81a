"""What each machine has trained, sent and waited for, as the log, `decgan status` and the report show it."""

from __future__ import annotations

import textwrap
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple, NotRequired, TypedDict

from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.transport.waits import Wait
from lightning_decgan.utils.terminal import COLUMNS


class Figures(NamedTuple):
    """What a worker publishes about one `fit`. The fields that `Machine` has too mean the same.

    Attributes:
        session: the number of that `fit` (`Mesh.session`).
        workers: the most workers that its machine has had at once.
        waits: the seconds that it has waited for each `Wait`.
    """

    session: int
    workers: int
    batches: int
    samples: int
    seconds: float
    waits: Sequence[float]
    models: float
    bytes_sent: int


class Machine(TypedDict):
    """The figures of a machine, as `summary.json` holds them.

    Attributes:
        host: the machine's name.
        batches, samples: what its workers have trained. A batch of unknown size counts as one sample.
        seconds: the time since it began to train or to join.
        waits: the seconds that it has waited, by reason.
        models: how often it has exchanged the whole model with other machines.
        bytes_sent: its gossip to other machines. Releases up to 0.10.0 did not store this.
    """

    host: str
    batches: int
    samples: int
    seconds: float
    waits: dict[str, float]
    models: float
    bytes_sent: NotRequired[int]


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


def _sum(rows: Sequence[Row]) -> Machine:
    """Sum the workers of a machine. Times are averaged over those that ran side by side, and added after a restart."""
    workers = [figures_of(row) for row in rows]
    # Only the leaders' times count: a group's followers wait whenever it does, but may count that as training.
    leaders = [figures_of(row) for row in rows if (row.status.get("group") or [row.name])[0] == row.name] or workers
    starts = max(len(workers) / max(worker.workers for worker in workers), 1)
    weight = starts / len(leaders)
    return Machine(
        host=rows[0].endpoint.host,
        batches=sum(worker.batches for worker in workers),
        samples=sum(worker.samples for worker in workers),
        seconds=weight * sum(leader.seconds for leader in leaders),
        waits={wait.value: weight * sum(leader.waits[index] for leader in leaders) for index, wait in enumerate(Wait)},
        models=sum(worker.models for worker in workers),
        bytes_sent=sum(worker.bytes_sent for worker in workers),
    )


def table(machines: Sequence[Machine]) -> list[tuple[str, ...]]:
    """Return a heading, and a row for each machine."""
    unit = "batches" if all(machine["samples"] == machine["batches"] for machine in machines) else "samples"
    rows: list[tuple[str, ...]] = [("machine", unit, "time", "gossip sent", "whole model exchanged", "waited for")]
    for machine in machines:
        sent = f"{machine['bytes_sent'] / 1e6:,.1f} MB" if "bytes_sent" in machine else "-"
        exchanged = f"{machine['models']:,.1f} times"
        longest_first = sorted(machine["waits"].items(), key=lambda wait: -wait[1])
        waits = ", ".join(f"{reason} {_duration(seconds)}" for reason, seconds in longest_first if round(seconds))
        trained = f"{machine['samples']:,}", _duration(machine["seconds"])
        rows.append((machine["host"], *trained, sent, exchanged, waits or "nothing"))
    return rows


def describe(machines: Sequence[Machine], title: str) -> list[str]:
    """Return the table as lines for a terminal, or nothing if no machine has trained yet."""
    if not machines:
        return []
    cells = table(machines)
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = [title]
    for host, *numbers, waits in cells:
        start = "  ".join(["", host.ljust(widths[0]), *map(str.rjust, numbers, widths[1:]), ""])
        width = max(COLUMNS, len(start) + 20)
        lines += textwrap.wrap(waits, width, initial_indent=start, subsequent_indent=" " * len(start))
    return lines


def _duration(seconds: float) -> str:
    if seconds < 300:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
