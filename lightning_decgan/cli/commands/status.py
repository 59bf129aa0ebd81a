"""`decgan status`: who takes part in a run, from anywhere."""

from __future__ import annotations

import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from lightning_decgan.cli.agent.inviting import hide_key
from lightning_decgan.cli.agent.rendezvous import call
from lightning_decgan.cli.arguments import Parser, invitation
from lightning_decgan.engine import figures
from lightning_decgan.launch.invitation import Invitation, explain_failed_call
from lightning_decgan.peers.membership.labels import label
from lightning_decgan.peers.membership.members import Members, Row, State, Table
from lightning_decgan.peers.membership.tables import decode
from lightning_decgan.peers.transport import dial, local_workers
from lightning_decgan.peers.transport.security import Key, home_key_file
from lightning_decgan.utils.errors import UsageError

_SILENT_SECONDS = 3.0
_WATCH_SECONDS = 2.0
_VERDICTS = {
    "large": "is large: {distance} of the weights' norm at {worker}. If that lasts, lower the learning rate",
    "early": "is {distance} of the weights' norm at {worker}, which is common in the first steps",
    "small": "is small: at most {distance} of the weights' norm",
}


class NobodyListens(UsageError):
    """No worker is there, as before a run and after it."""


def main(argv: Sequence[str]) -> int:
    """Runs `decgan status`."""
    parser = Parser("status", "Show who takes part in a run, and how far they are.")
    where = "where the run's first machine listens (default: your runs that have a worker on this machine)"
    parser.add_argument("run", type=_invitation, nargs="?", metavar="ADDRESS:PORT/KEY", help=where)
    parser.add_argument("--watch", action="store_true", help="update the table until the run ends, or until Ctrl-C")
    arguments = parser.parse_args(argv)
    read: Callable[[], list[str]] = _describe_local_runs
    if arguments.run:
        hide_key(arguments.run)
        print(f"decgan status: calling {arguments.run.address} ...", file=sys.stderr, flush=True)
        read = partial(_describe_run, arguments.run)
    if arguments.watch:
        _watch(read)
    else:
        print("\n".join(read()))
    return 0


def _invitation(text: str) -> Invitation:
    """Read an address. Without any other key, take that of the home folder, as a standard launcher's workers do."""
    if "/" not in text and not os.environ.get("DECGAN_KEY"):
        with suppress(OSError, RuntimeError):  # there is no such key, or no home folder
            text += f"/{home_key_file().read_text()}"
    return invitation(text)


def _watch(read: Callable[[], list[str]]) -> None:
    """Show the lines again and again. If the run is out of reach, keep the last ones and say why."""
    lines = read()
    with suppress(KeyboardInterrupt), _screen() as show:
        show(lines)
        while True:
            time.sleep(_WATCH_SECONDS)
            try:
                show(lines := read())
            except NobodyListens:
                show([*lines, "The run has ended, or the machine that answered has left it."])
                return
            except UsageError as error:
                show([*lines, f"These figures are old: {error}"])


@contextmanager
def _screen() -> Iterator[Callable[[list[str]], None]]:
    """Yield a function that replaces the lines on a terminal, and appends them to a file or a pipe."""
    if not sys.stdout.isatty():
        yield lambda lines: print("\n".join(lines), end="\n\n", flush=True)
        return
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    with Live(console=Console(), auto_refresh=False) as live:
        yield lambda lines: live.update(Text("\n".join(lines)), refresh=True)


def _describe_run(run: Invitation, kind: Key = Key.SECRET) -> list[str]:
    return describe(*look(run, kind))


def _describe_local_runs() -> list[str]:
    """Describe each run of this user that has a worker on this machine, as its first worker that answers sees it."""
    runs = defaultdict[str, list[local_workers.LocalWorker]](list)
    with suppress(OSError):  # then no worker could use that folder either
        for worker in local_workers.find():
            runs[worker.run].append(worker)
    lines: list[str] = []
    problem: UsageError = NobodyListens(
        "no run of yours has a worker on this machine; for another, give its ADDRESS:PORT/KEY"
    )
    for workers in runs.values():
        for worker in workers:
            try:
                lines += ["", *_describe_run(Invitation("127.0.0.1", worker.port, worker.key), Key(worker.kind))]
                break
            except UsageError as error:
                if not isinstance(error, NobodyListens):
                    problem = error
    if not lines:
        raise problem
    return lines[1:]


def look(run: Invitation, kind: Key = Key.SECRET) -> tuple[Table, list[Any]]:
    """The table of members of whoever listens there, and its `Mesh.describe_losses`; raises a UsageError."""
    try:
        answer = call(run, {}, kind)
    except dial.FAILURES as error:
        failure = NobodyListens if isinstance(error, ConnectionRefusedError) else UsageError
        raise failure(explain_failed_call(error, run.address, run.port)) from error
    if "refusal" in answer:
        raise UsageError(f"the run does not answer this program: {answer['refusal']}")
    return decode(answer["table"]), answer["lost"]


def describe(table: Table, losses: Sequence[Any] = ()) -> list[str]:
    r"""A line for each worker and each machine that has gone, and what each machine has done.

    Example:
        >>> from lightning_decgan.peers.membership.members import Endpoint
        >>> def row(number, host, seconds, **fields):
        ...     status = {"speed": [seconds, 32], "distance": [0.04, "small"], "skips": "slower" if number else ""}
        ...     endpoint = Endpoint(host=host)
        ...     return Row(number + 1, number, State.ACTIVE, endpoint=endpoint, step=30, status=status, **fields)
        >>> table = [(row(0, "lab", 0.1), 0.0), (row(2, "laptop", 0.4), 0.2), (row(3, "pi", 1.0, apart=(3,)), 8.0)]
        >>> print("\n".join(describe(table, [(1, "server", "it slept", 7200.0)])))
        3 workers
        worker  machine    step  steps/s  share  distance  cannot reach
             0  lab          30     10.0   80 %     4.0 %
             2  laptop       30      2.5   20 %     4.0 %  3
             3  pi       silent                            2
        The distance between the workers is small: at most 4.0 % of the weights' norm.
        server: gone for 2.0 hours (worker 1: it slept)
    """
    members = Members(table[0][0], is_open=True)
    members.hear(table := [(row, age) for row, age in table if row.number not in [loss[0] for loss in losses]])
    view, silent = members.view, {row.number for row, age in table if age > _SILENT_SECONDS}
    heard = [view.rows[worker] for worker in view.workers if worker not in silent]
    work = _samples_a_second(heard)
    lines = [("worker", "machine", "step", "steps/s", "share", "distance", "cannot reach")]
    pairs = view.apart
    for worker in view.workers:
        row, cells = view.rows[worker], ("silent" if worker in silent else "begins", "", "", "")
        if worker in work:
            distance = f"{100 * row.status['distance'][0]:.1f} %" if "distance" in row.status else ""
            share = f"{100 * work[worker] / sum(work.values()):.0f} %"
            cells = str(row.step), f"{1 / row.status['speed'][0]:.1f}", share, distance
        apart = " ".join(str(other) for other in sorted(view.rows) if (min(worker, other), max(worker, other)) in pairs)
        lines.append((str(worker), row.endpoint.host, *cells, apart))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    form = "  ".join(f"{{:{side}{width}}}" for side, width in zip("><>>>><", widths, strict=True))
    count, joining = len(view.workers), sum(row.state is State.JOINING for row, _ in table)
    return [
        f"{count} worker{'s' * (count != 1)}{f', {joining} joining' if joining else ''}",
        *(form.format(*line).rstrip() for line in lines),
        *_verdict(heard),
        *_groups([view.rows[worker] for worker in view.workers]),
        *_sites([view.rows[worker] for worker in view.workers]),
        *_missing([*view.rows.values()], losses),
        *figures.describe(figures.by_machine(view.rows.values()), "Measured so far:"),
    ]


def _samples_a_second(rows: Sequence[Row]) -> dict[int, float]:
    """Return what each worker adds that has timed its steps. A batch of unknown size counts as one sample."""
    speeds = {row.number: row.status["speed"] for row in rows if row.status.get("speed", [0.0])[0]}
    skipping = {row.number for row in rows if row.status.get("skips")}
    # The workers that skip no steps wait for the slowest of them.
    common_seconds = max((seconds for worker, (seconds, _) in speeds.items() if worker not in skipping), default=0.0)
    return {worker: (samples or 1) / max(seconds, common_seconds) for worker, (seconds, samples) in speeds.items()}


def _verdict(rows: Sequence[Row]) -> list[str]:
    """A line that says whether the workers are far apart, by the measure of the run's own warning."""
    for verdict, text in _VERDICTS.items():
        judged = [row for row in rows if row.status.get("distance", [0.0, ""])[1] == verdict]
        if judged and len(rows) > 1:
            farthest = max(judged, key=lambda row: row.status["distance"][0])
            finding = text.format(distance=f"{100 * farthest.status['distance'][0]:.1f} %", worker=farthest.label)
            return [f"The distance between the workers {finding}."]
    return []


def _groups(rows: Sequence[Row]) -> list[str]:
    """A line for each group of workers that average their gradients."""
    numbers, lines = {row.name: row.number for row in rows}, []
    for row in rows:
        group = row.status.get("group") or ()
        if len(group) > 1 and group[0] == row.name:
            hosts = {numbers[name]: row.endpoint.host for name in group if name in numbers}
            lines.append(f"{label(hosts, hosts)}: one group, for which worker {row.number} gossips")
    return lines


def _sites(rows: Sequence[Row]) -> list[str]:
    """A line for each site, if they have data of their own: its samples, and its weight in the mean."""
    lines = []
    for row in rows:
        first, samples, share = row.status.get("site") or (None, 0, 0.0)
        if first == row.number:
            of_site = (each for each in rows if (each.status.get("site") or [None])[0] == first)
            hosts = {each.number: each.endpoint.host for each in of_site}
            size = f"{samples:,} samples of its own" if samples else "data of its own"
            lines.append(f"{label(hosts, hosts)}: {size}, weight {100 * share:.0f} %")
    return lines


def _missing(rows: Sequence[Row], losses: Sequence[Any]) -> list[str]:
    """A line for each machine that took part and has no worker now: since when, and why."""
    hosts, lines = {row.endpoint.host for row in rows}, []
    for worker, host, reason, seconds in losses:
        if host not in hosts:
            hosts.add(host)
            lines.append(f"{host}: gone for {seconds / 3600:.1f} hours (worker {worker}: {reason})")
    return lines
