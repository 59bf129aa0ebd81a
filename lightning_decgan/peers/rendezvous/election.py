"""Chooses the one worker that begins a run again, when all machines have lost their workers at once.

Each worker that `decgan run` has started again publishes a bid, which names its machine's newest checkpoint. It waits
for the machines with which it has last trained, but for each of them only a minute. Then the best bid begins the run,
and all others join it. Nobody begins while any worker in sight still holds the run's state.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterable

from lightning_decgan.launch.exits import JOINS_AGAIN, refuse
from lightning_decgan.launch.journal import Journal, Note
from lightning_decgan.peers.membership.members import FINISHED, SILENT, Row, State
from lightning_decgan.peers.transport.mesh import Mesh

_RETURN_SECONDS = 60.0  # how long a machine may take to start its worker again

NO_BID: list[int] = []
"""Published by a machine's restarted workers that do not bid. Other machines wait for the one that does."""


class Election:
    """One worker's part in that choice. The journal carries it from a worker to the one that replaces it."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        record = json.loads(journal.text(Note.OTHER_COMMANDS) or "{}")
        self._former_number: int = record.get("number", 0)
        now = time.monotonic()
        # When each other `decgan run` was last known to have a worker. Those that were training count from now.
        self._last_seen = {command: min(seen, now) for command, seen in record.get("last_seen", {}).items()}

    def remember(self, mesh: Mesh) -> None:
        """Record the commands that train with this one, or that may be about to start their workers again."""
        members, now = mesh.members, time.monotonic()
        last_seen = {}
        for name, row in members.rows.items():
            loss = members.lost.get(name)
            if loss is None:
                last_seen[command_of(row)] = math.inf
            elif loss.reason != FINISHED and not loss.reason.startswith(SILENT):
                seen = now - members.silence(name)
                last_seen[command_of(row)] = max(seen, last_seen.get(command_of(row), seen))
        last_seen.pop(command_of(members.own), None)
        self._journal.add(Note.OTHER_COMMANDS, text=json.dumps({"number": members.own.number, "last_seen": last_seen}))

    def make_bid(self) -> list[int]:
        """Return this machine's bid. Of equal checkpoints the oldest worker's wins, since scripts save on rank 0."""
        training = self._journal.training()
        saved = self._journal.newest(to_resume=True) or self._journal.newest()
        step = saved.step if saved else int(self._journal.text(Note.STATE_TAKEN) or -1)
        return [training.number if training else 0, bool(saved and saved.can_resume), step, -self._former_number]

    def explain_wait(self, mesh: Mesh) -> str:
        """Return why this worker may not begin the run, or "" if it may."""
        living, now = mesh.members.living, time.monotonic()
        self._last_seen |= dict.fromkeys(map(command_of, _bidders(living)), now)
        if any(row.run for row in living):
            return "the run has not begun yet"
        if not _has_best_bid(mesh):
            return "all workers were lost, and another machine begins the run again from its checkpoint"
        present = {command_of(row) for row in (mesh.members.own, *living) if row.status.get("bid") != NO_BID}
        recent = {command for command, seen in self._last_seen.items() if now - seen < _RETURN_SECONDS}
        if recent - present:
            return "this worker waits a minute at most for machines that may still train, or have a newer checkpoint"
        return ""


def check_run_lives(mesh: Mesh) -> None:
    """End a worker that waits for a copy of the training, if nobody is left to send one.

    Raises:
        SystemExit: the run cannot go on, or this worker must be started again, because it has the best checkpoint.
    """
    with mesh.changed:
        members = mesh.members
        if members.own.run or any(row.run or row.state is State.ACTIVE for row in members.living):
            return
        if any(row.status.get("has_given_up") for row in members.rows.values()):
            refuse("all workers were lost, and no machine has a checkpoint from which the run can go on")
        if members.living and _has_best_bid(mesh):
            raise SystemExit(JOINS_AGAIN)


def has_company(mesh: Mesh) -> bool:
    """Whether a worker of another command is in sight. Without one, this machine may only be cut off from the run."""
    return any(command_of(row) != command_of(mesh.members.own) for row in mesh.members.living)


def command_of(row: Row) -> str:
    """Return the ID of the `decgan run` command that has started a worker, or "" if it has not published one."""
    command_id, _ = row.status.get("sibling", ("", 0))
    return str(command_id)


def _bidders(rows: Iterable[Row]) -> list[Row]:
    return [row for row in rows if row.status.get("bid")]


def _has_best_bid(mesh: Mesh) -> bool:
    own = mesh.members.own
    bidders = _bidders([own, *mesh.members.living])
    return bool(bidders) and max(bidders, key=lambda row: ([*row.status["bid"]], row.name)) is own
