"""`decgan status`: who takes part in a run, from anywhere."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from lightning_decgan.cli.agent.inviting import hide_key
from lightning_decgan.cli.agent.rendezvous import call
from lightning_decgan.cli.arguments import Parser, invitation
from lightning_decgan.engine import figures
from lightning_decgan.launch.invitation import Invitation, explain_failed_call
from lightning_decgan.peers.membership.members import Members, Row, State, Table
from lightning_decgan.peers.membership.tables import decode
from lightning_decgan.peers.transport import dial
from lightning_decgan.utils.errors import UsageError

_SILENT_SECONDS = 3.0


def main(argv: Sequence[str]) -> int:
    """Runs `decgan status`."""
    parser = Parser("status", "Show who takes part in a run that `decgan run` has started, and how far they are.")
    parser.add_argument("run", type=invitation, metavar="ADDRESS:PORT/KEY", help="as the run has printed it")
    arguments = parser.parse_args(argv)
    hide_key(arguments.run)
    print(f"decgan status: calling {arguments.run.address} ...", file=sys.stderr, flush=True)
    print("\n".join(describe(*look(arguments.run))))
    return 0


def look(run: Invitation) -> tuple[Table, list[Any]]:
    """The table of members of whoever listens there, and its `Mesh.describe_losses`; raises a UsageError."""
    try:
        answer = call(run, {})
    except dial.FAILURES as error:
        raise UsageError(explain_failed_call(error, run.address, run.port)) from error
    if "refusal" in answer:
        raise UsageError(f"the run does not answer this program: {answer['refusal']}")
    return decode(answer["table"]), answer["lost"]


def describe(table: Table, losses: Sequence[Any] = ()) -> list[str]:
    r"""A line for each worker and each machine that has gone, and what each machine has done.

    Example:
        >>> from lightning_decgan.peers.membership.members import Endpoint
        >>> def row(number, host, seconds, **fields):
        ...     status = {"speed": [seconds, 32], "distance": 0.25}
        ...     endpoint = Endpoint(host=host)
        ...     return Row(number + 1, number, State.ACTIVE, endpoint=endpoint, step=30, status=status, **fields)
        >>> table = [(row(0, "lab", 0.1), 0.0), (row(2, "laptop", 0.4), 0.2), (row(3, "pi", 1.0, apart=(3,)), 8.0)]
        >>> print("\n".join(describe(table, [(1, "server", "it slept", 7200.0)])))
        3 workers
        worker  machine    step  steps/s  share  distance  cannot reach
             0  lab          30     10.0   80 %      0.25
             2  laptop       30      2.5   20 %      0.25  3
             3  pi       silent                            2
        server: gone for 2.0 hours (worker 1: it slept)
    """
    members = Members(table[0][0], is_open=True)
    members.hear(table := [(row, age) for row, age in table if row.number not in [loss[0] for loss in losses]])
    view, silent = members.view, {row.number for row, age in table if age > _SILENT_SECONDS}
    speeds = {worker: view.rows[worker].status.get("speed", [0.0, 0.0]) for worker in view.workers}
    work = {
        worker: samples / seconds for worker, (seconds, samples) in speeds.items() if seconds and worker not in silent
    }
    lines = [("worker", "machine", "step", "steps/s", "share", "distance", "cannot reach")]
    pairs = view.apart
    for worker in view.workers:
        row, cells = view.rows[worker], ("silent" if worker in silent else "begins", "", "", "")
        if worker in work:
            distance = f"{row.status['distance']:.3g}" if "distance" in row.status else ""
            share = f"{100 * work[worker] / sum(work.values()):.0f} %"
            cells = str(row.step), f"{1 / speeds[worker][0]:.1f}", share, distance
        apart = " ".join(str(other) for other in sorted(view.rows) if (min(worker, other), max(worker, other)) in pairs)
        lines.append((str(worker), row.endpoint.host, *cells, apart))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    form = "  ".join(f"{{:{side}{width}}}" for side, width in zip("><>>>><", widths, strict=True))
    count, joining = len(view.workers), sum(row.state is State.JOINING for row, _ in table)
    return [
        f"{count} worker{'s' * (count != 1)}{f', {joining} joining' if joining else ''}",
        *(form.format(*line).rstrip() for line in lines),
        *_groups([view.rows[worker] for worker in view.workers]),
        *_sites([view.rows[worker] for worker in view.workers]),
        *_missing([*view.rows.values()], losses),
        *figures.describe(figures.by_machine(view.rows.values()), "Measured so far:"),
    ]


def _groups(rows: Sequence[Row]) -> list[str]:
    """A line for each group of workers that average their gradients."""
    numbers, lines = {row.name: str(row.number) for row in rows}, []
    for row in rows:
        group = row.status.get("group") or ()
        if len(group) > 1 and group[0] == row.name:
            workers = " ".join(numbers[name] for name in group if name in numbers)
            lines.append(f"{row.endpoint.host} (workers {workers}): one group, for which worker {row.number} gossips")
    return lines


def _sites(rows: Sequence[Row]) -> list[str]:
    """A line for each site, if they have data of their own: its samples, and its weight in the mean."""
    lines = []
    for row in rows:
        first, samples, share = row.status.get("site") or (None, 0, 0.0)
        if first == row.number:
            workers = " ".join(str(each.number) for each in rows if (each.status.get("site") or [None])[0] == first)
            size = f"{samples:,} samples of its own" if samples else "data of its own"
            lines.append(f"{row.endpoint.host} (workers {workers}): {size}, weight {100 * share:.0f} %")
    return lines


def _missing(rows: Sequence[Row], losses: Sequence[Any]) -> list[str]:
    """A line for each machine that took part and has no worker now: since when, and why."""
    hosts, lines = {row.endpoint.host for row in rows}, []
    for worker, host, reason, seconds in losses:
        if host not in hosts:
            hosts.add(host)
            lines.append(f"{host}: gone for {seconds / 3600:.1f} hours (worker {worker}: {reason})")
    return lines
