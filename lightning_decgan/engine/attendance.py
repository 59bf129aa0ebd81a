"""`Attendance`: follows the workers that come and go, serves those that join, and pauses while there are too few."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from lightning_decgan.engine.joiner import Joiner
from lightning_decgan.engine.parts import Parts
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.membership.members import FAILED, State
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.transport.waits import Wait, waiting

_log = logging.getLogger("lightning_decgan")

_STEPS_AFTER_FAILURE = 2  # how far too few workers train on after another worker's error, before they pause
_PAUSE_POLL_SECONDS = 0.25  # how often a paused worker checks whether it can continue


class Attendance:
    """Works between two batches. All members of a group make the same calls."""

    def __init__(self, parts: Parts, joiner: Joiner) -> None:
        self._parts = parts
        self._joiner = joiner
        self._steps_at_failure: dict[int, int] = {}  # how far the run was when the script of each worker failed

    def update_members(self) -> None:
        """Record which workers have joined or left, and publish this one's status if that is due."""
        parts = self._parts
        mesh, _, collectives, _ = parts.peers
        collectives.check_losses()
        has_changed = parts.roster.note_changes(parts.steps)
        remaining = len(mesh.view.workers)
        if has_changed and remaining < parts.settings.min_workers and not parts.plan.may_join:
            raise WorkerLost(f"{remaining} workers are left, fewer than min_workers={parts.settings.min_workers}")
        if parts.roster.is_due:
            parts.publish_status()
            parts.slow_machine.look(parts.steps)
        elif parts.steps.bit_count() == 1 and parts.plan.may_have_sites:  # a short run ends before that is due
            parts.sites.warn_if_not_compared()
        parts.launcher.follow(mesh, parts.steps)

    def between_batches(self) -> None:
        """Do all that joining workers need from this one, and rejoin or pause if necessary."""
        self._serve_and_pause()
        self._parts.pacing.note_progress(self._parts.steps)

    def wait(self, ready: Callable[[], object], missing: Callable[[], Iterable[int]], purpose: str) -> None:
        """Wait until the group's leader finds `ready()` true, and call `between_batches` whenever there is work."""
        parts = self._parts
        mesh = parts.peers.mesh

        def has_work() -> bool:
            """Whether this worker must rejoin the run, or a joining worker has asked it for the training state."""
            parts.interrupt()
            row = mesh.members.own
            return row.state is State.JOINING or (row.state is State.ACTIVE and bool(mesh.inbox["copy"]))

        def reason_to_wake() -> str | None:
            if ready():
                return "ready"
            if has_work():
                return "work"
            return None

        def is_ready() -> bool:
            return mesh.wait(reason_to_wake, missing, purpose) == "ready"

        while not parts.group.decide(f"a wait for others {purpose}", is_ready):
            self.between_batches()

    @waiting(Wait.JOINING)
    def _serve_and_pause(self) -> None:
        """Send the training state to joining workers, rejoin, and pause without a timeout while workers are too few."""
        parts = self._parts
        mesh = parts.peers.mesh
        is_paused = False
        while True:
            may_serve = mesh.members.own.state is State.ACTIVE and parts.group.is_leader
            if may_serve and not self._joiner.leave_if_stranded():
                self._joiner.serve()
            own = {"is_evicted": mesh.members.own.state is State.JOINING, "must_pause": self._must_pause()}
            reports = parts.group.gather("the end of a batch", own, is_patient=True)
            must_pause = reports[0]["must_pause"]  # the leader decides
            if must_pause:
                parts.peers.swaps.close()  # a neighbour may wait for an answer
                if not is_paused:
                    parts.gossiper.finish()
                    parts.pacing.let_others_go_ahead()
                    is_paused = True
                    text = "training pauses until there are %d workers; so far: %d"
                    _log.warning(text, parts.settings.min_workers, len(mesh.view.workers))
                parts.interrupt()
                self.update_members()
            if any(report["is_evicted"] for report in reports):
                parts.forget_start()
                self._joiner.join()
            if not must_pause:
                break
            if parts.group.is_leader:  # the followers wait for it in the next meeting
                with mesh.changed:
                    mesh.changed.wait(_PAUSE_POLL_SECONDS)
        if is_paused:
            parts.exchanges.accept_swaps()

    def _must_pause(self) -> bool:
        parts = self._parts
        mesh = parts.peers.mesh
        if len({*mesh.view.workers, mesh.worker}) >= parts.settings.min_workers or not parts.plan.may_join:
            return False
        # The error may be one that all workers raise. This one must get there too, or it would wait for good.
        for worker, reason in mesh.view.gone.items():
            if reason.startswith(FAILED):
                self._steps_at_failure.setdefault(worker, max(parts.steps, parts.clock.furthest.steps))
        if any(parts.steps < steps + _STEPS_AFTER_FAILURE for steps in self._steps_at_failure.values()):
            return False
        # A worker that is waiting in a collective or has finished needs this one to get there.
        return not parts.peers.collectives.awaited and not is_over(mesh)
