"""Calls the engine for a hand-written loop. `Node`, Fabric and scripts for torchrun all train through this driver."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from lightning_decgan.engine import pending_passes
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.costs import Advice
from lightning_decgan.engine.plain_loop import PlainLoop
from lightning_decgan.engine.replicas import END_OF_STEP
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.workers.sites import Data
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.group import COLLECTIVE, Call
from lightning_decgan.peers.membership.status import Status

_END_OF_LOOP = "the end of its loop"


class LoopDriver:
    """Builds the engine of a loop, and turns the end of each of its steps into the engine's calls.

    Create it after `Connection.begin_session`, when the loop's module has the first worker's weights. Then call
    `begin`, and after each step `end_step` and `begin_step`.

    `follow_step` ends a step that only other members of this worker's group have trained, and begins the next, if the
    front end does more for that than those two calls. `Engine` describes the other arguments.
    """

    def __init__(
        self,
        loop: PlainLoop,
        connection: Connection,
        same_start: SameStart | None,
        *,
        plan: Plan | None = None,
        trained: Iterable[Tensor] = (),
        own_buffers: Collection[int] = (),
        follow_step: Callable[[], None] | None = None,
    ) -> None:
        loop.guard(connection.sites)
        self._loop = loop
        self._connection = connection
        self.engine = Engine(
            loop, connection, plan=plan, trained=trained, own_buffers=own_buffers, same_start=same_start
        )
        self._is_progress_read = False
        self._follow_step = follow_step or self._end_and_begin_step
        self.engine.group.stand_ins.append(self._stand_in)

    @property
    def progress(self) -> int:
        """The steps of the run so far. Only a loop that reads this, and so does not count for itself, may skip any."""
        self._is_progress_read = True
        return self.engine.steps

    @property
    def counts_steps_itself(self) -> bool:
        """Whether the loop has never read `progress`, and so cannot continue from another worker's step."""
        return not self._is_progress_read

    def begin(self, advice: Advice, has_described_data: bool = False, scaler: Any = None) -> None:
        """Start the run or join it, and begin the first step. `scaler` is the loop's `GradScaler`, if it is known."""
        if not has_described_data:
            self._connection.sites.publish(Data())
        self.engine.form_group(scaler)
        self.engine.begin(advice)
        self.begin_step()

    def begin_step(self) -> None:
        """Skip steps or wait for stragglers, and then begin the next step."""
        engine = self.engine
        loop = self._loop
        engine.move_to(loop.steps)
        if engine.plan.may_miss_batches:
            engine.between_batches()
            # The loop has a single epoch, number 0.
            skipped_records = engine.choose_skipped(lambda: engine.pacing.choose((0, loop.steps)))
            if skipped_records:
                loop.move_to(skipped_records[-1])
            engine.move_to(loop.steps)  # a skip or a rejoin has moved the loop
            engine.wait_for_stragglers()
            engine.move_to(loop.steps)  # this worker may also rejoin while it waits
            if engine.plan.may_skip and engine.roster.stays_slower and not self._is_progress_read:
                detail = (
                    "all workers wait for this slower one, which cannot skip steps because the training loop counts"
                    " them itself. Read the step count from `node.progress` (or `fabric.strategy.progress`) instead"
                )
                engine.events.add_once("pace", engine.steps, None, detail)
        engine.begin_batch((0, loop.steps + 1))

    def end_step(self, samples: int = 1) -> None:
        """Count a step of this many samples, and gossip. Call this when all optimizers have stepped."""
        self._loop.count_step()
        self.engine.gossip()
        self.engine.end_batch(samples, may_skip=self._is_progress_read)

    def keeping_weights(self) -> ExitStack:
        """Return a context for the end of a step, after which open forward passes still have their weights."""
        return pending_passes.keeping_weights(self.engine._parts.gossiper.vector.tensors)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the loop and of this worker's gossip."""
        engine, connection = self.engine, self._connection
        engine._parts.launcher.journal.add(Note.STATE_TAKEN, text=str(engine.steps))
        gossip = engine.state_dict() if engine.plan.has_shards else None
        own = {"worker": connection.worker, "workers": connection.world.size, "gossip": gossip}
        return self._loop.state_dict() | own

    def resume_gossip(self, state: Mapping[str, Any]) -> None:
        """Resume the gossip if every worker has its own `state_dict` from a run of this size, and begin a step."""
        connection = self._connection
        own_place = connection.worker, connection.world.size
        is_own_state = state["gossip"] and (state["worker"], state["workers"]) == own_place
        if all(connection.collectives.gather_values("load_state_dict", bool(is_own_state)).values()):
            self.engine.resume(state["gossip"])
        else:
            self.engine._parts.gossiper.exchange.begin_outer_step()
        self.begin_step()

    def apply_open_swaps(self) -> None:
        """Add the increments of the swaps that are open, as the neighbours do. Call this when the loop has ended."""
        self.engine._parts.gossiper.settle()
        self.engine._parts.gossiper.add_pending()

    def wait_for_group(self) -> None:
        """Follow the other members of this worker's group until their loops have ended too."""
        self.engine.group.gather(_END_OF_LOOP, None, is_patient=True)

    def _stand_in(self, calls: list[Call]) -> bool:
        """Go through the end of a step with the members that have longer data, if this one only waits for them."""
        places = [call.what for call in calls]
        if END_OF_STEP not in places or not {*places} <= {END_OF_STEP, COLLECTIVE, _END_OF_LOOP}:
            return False
        if places[self.engine.group.rank] != END_OF_STEP:
            self._follow_step()
        return True

    def _end_and_begin_step(self) -> None:
        self.end_step()
        self.begin_step()


def can_be_joined(connection: Connection) -> bool:
    """Wait until the run's loop has begun, and return whether it has published that it goes by `progress`."""
    mesh = connection._mesh

    def statuses() -> list[Status]:
        of_others = mesh.statuses(mesh.view.workers).values()
        return [status for status in of_others if "reads_progress" in status or "furthest" in status]

    mesh.wait(lambda: statuses() or not mesh.view.workers, list, "to begin their loop")
    return any(status.get("reads_progress") for status in statuses())
