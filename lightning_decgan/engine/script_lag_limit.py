"""Keeps workers that train every step within a few steps of each other, without a barrier.

A barrier would add the line's delay to every step. It would also hang if workers count differently, as when a
`GradScaler` skips a step on one of them. So each worker only reports its steps, counted from the script's last
collective in which all workers have waited for each other.
"""

from __future__ import annotations

import time
from contextlib import suppress

from lightning_decgan.engine.connection import Connection
from lightning_decgan.peers import PeerError
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.transport.dispatcher import Message

LEAD_STEPS = 4
"""A worker waits if it has done more than this many steps beyond what it has heard of another."""

_REPEAT_SECONDS = 1.0  # a waiting worker repeats its report, which a broken link may have lost
_EXIT_SECONDS = 300.0  # how long a worker whose script has ended stays for the others

_Position = tuple[int, ...]  # the session, the collectives in it, and the steps since the last one


class ScriptLagLimit:
    """Reports this worker's steps to all others, and waits for those that are behind."""

    def __init__(self, connection: Connection) -> None:
        self._mesh, self._world, self._collectives = connection._mesh, connection.world, connection.collectives
        self._own: _Position = ()
        self._heard: dict[int, _Position] = {}
        self._reported_at = 0.0
        self._mesh.on("stepped", self._hear)

    def step(self) -> None:
        """Count a step, and wait until the next one may begin. Raises WorkerLost if a worker is gone."""
        since = self._mesh.session, self._collectives.meetings
        steps = self._own[-1] + 1 if self._own[:-1] == since else 1
        self._report((*since, steps))

        def missing() -> set[int]:
            # A worker that waits in a collective has done all the steps that it has before that.
            return self._behind((*since, steps - LEAD_STEPS)) - self._collectives.awaited.keys()

        def may_go_on() -> bool:
            self._collectives.check_losses()
            self._repeat()
            return not missing() or self._world.is_outside

        if steps > LEAD_STEPS:
            self._mesh.wait(may_go_on, missing, "to catch up")

    def finish(self) -> None:
        """Stay until all scripts have ended, so that no rank changes. Leave at once if a worker waits for this one."""
        mesh, until = self._mesh, time.perf_counter() + _EXIT_SECONDS
        self._report((LAST,))

        def remaining() -> set[int]:
            return self._behind(self._own) & {*mesh.view.workers}

        def may_leave() -> bool:
            self._repeat()
            return not remaining() or bool(self._collectives.awaited) or time.perf_counter() > until

        with suppress(PeerError):  # this worker's own script has ended well
            mesh.wait(may_leave, set, "to end their scripts", is_in_background=True)

    def _behind(self, position: _Position) -> set[int]:
        others = {*self._world.workers} - {self._mesh.worker}
        return {worker for worker in others if self._heard.get(worker, ()) < position}

    def _report(self, position: _Position) -> None:
        self._own, self._reported_at = position, time.perf_counter()
        self._mesh.send_all("stepped", position)

    def _repeat(self) -> None:
        if time.perf_counter() - self._reported_at >= _REPEAT_SECONDS:
            self._report(self._own)

    def _hear(self, message: Message) -> None:
        self._heard[message.worker] = max(tuple(message.head), self._heard.get(message.worker, ()))
