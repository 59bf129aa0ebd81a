"""`decgan status`: who takes part in a run, from anywhere."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from lightning_decgan.cli.arguments import Parser, UsageError, invitation
from lightning_decgan.cli.run import hide_key

_SECONDS = 10.0
_BETWEEN_SECONDS = 2.0  # two looks tell the pace


def main(argv: Sequence[str]) -> int:
    """Runs `decgan status`."""
    parser = Parser("status", "Show who takes part in a run that `decgan run` has started, and how far they are.")
    parser.add_argument("run", type=invitation, metavar="ADDRESS:PORT/KEY", help="as the run has printed it")
    arguments = parser.parse_args(argv)
    hide_key(arguments.run)
    # argparse answers --help without it: torch takes seconds to import
    from lightning_decgan.peers import Members, PeerError, Place, look

    try:
        before = look(Place.of(arguments.run), _SECONDS)["about"]
        time.sleep(_BETWEEN_SECONDS)
        now = look(Place.of(arguments.run), _SECONDS)
    except (PeerError, TimeoutError) as error:
        raise UsageError(str(error)) from error
    print("\n".join(table(Members.from_json(now["members"]), before, now["about"])))
    return 0


def table(members: Any, before: dict[str, Any], now: dict[str, Any]) -> list[str]:
    r"""A line for each worker, and which learning rate suits their number (docs/quality.md).

    Args:
        members: the run's list.
        before: what the workers have said of themselves, by number.
        now: the same a moment later.

    Example:
        >>> from lightning_decgan.peers import Members
        >>> from lightning_decgan.peers.members import Card
        >>> members = Members(3, (0, 2), cards={0: Card(host="lab"), 2: Card(host="laptop")}, apart=frozenset({(0, 2)}))
        >>> before = {"0": {"steps": 10, "seconds": 1.0}}
        >>> now = {"0": {"steps": 30, "seconds": 3.0, "distance": 0.25, "description": ["optimizer OptimisticAdam"]}}
        >>> print("\n".join(table(members, before, now)))
        2 workers
        worker  machine    step  steps/s  distance  cannot reach
             0  lab          30     10.0      0.25  2
             2  laptop   silent                     0
        With 2 workers and OptimisticAdam, try a learning rate up to 1.4 times that of DDP.
    """
    rows = [("worker", "machine", "step", "steps/s", "distance", "cannot reach")]
    for worker in members.workers:
        about, earlier = now.get(str(worker)), before.get(str(worker))
        apart = " ".join(str(other) for other in members.workers if members.are_apart(worker, other))
        host = members.cards[worker].host
        if about is None or "steps" not in about:
            rows.append((str(worker), host, "silent" if about is None else "begins", "", "", apart))
            continue
        pace = ""
        if earlier and "steps" in earlier and about["seconds"] > earlier["seconds"]:
            pace = f"{(about['steps'] - earlier['steps']) / (about['seconds'] - earlier['seconds']):.1f}"
        distance = "" if about.get("distance") is None else f"{about['distance']:.3g}"
        rows.append((str(worker), host, str(about["steps"]), pace, distance, apart))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    line = "  ".join(f"{{:{side}{width}}}" for side, width in zip("><>>><", widths, strict=True))
    guests = f", {len(members.guests)} joining" if members.guests else ""
    count = len(members.workers)
    advice = f"With {count} workers and OptimisticAdam, try a learning rate up to {count**0.5:.1f} times that of DDP."
    is_optimistic = any("optimizer OptimisticAdam" in about.get("description", ()) for about in now.values())
    return [
        f"{count} worker{'s' * (count != 1)}{guests}",
        *(line.format(*row).rstrip() for row in rows),
        *_missing(members, now),
        *([advice] if is_optimistic and count > 1 else []),
    ]


def _missing(members: Any, now: dict[str, Any]) -> list[str]:
    """A line for each machine that took part and has no worker now: since when, and why.

    Example:
        >>> from lightning_decgan.peers import Members
        >>> from lightning_decgan.peers.members import Card
        >>> members = Members(1, (0, 1), cards={0: Card(host="lab"), 1: Card(host="laptop")}).without({1: "it slept"})
        >>> _missing(members, {"0": {"gone": {"1": 7200.0}}})
        ['laptop: gone for 2.0 hours (worker 1: it slept)']
    """
    hosts, lines = {members.cards[worker].host for worker in members.everybody}, []
    for worker, reason in members.gone.items():  # the latest come first
        if worker in members.cards and (host := members.cards[worker].host) not in hosts:
            hosts.add(host)
            seconds = [about.get("gone", {}).get(str(worker), 0.0) for about in now.values()]
            since = f" for {max(seconds) / 3600:.1f} hours" if any(seconds) else ""
            lines.append(f"{host}: gone{since} (worker {worker}: {reason})")
    return lines
