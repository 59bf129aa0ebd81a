"""Calls the engine for a hand-written loop. `Node`, Fabric and scripts for torchrun all train through this driver."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack

import torch
from torch import Tensor

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.plain_loop import PlainLoop
from lightning_decgan.engine.replicas import END_OF_STEP
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.workers.sites import Data, Sites
from lightning_decgan.peers.group import COLLECTIVE, Call
from lightning_decgan.peers.rendezvous.meeting import Peers

_END_OF_LOOP = "the end of its loop"


class LoopDriver:
    """Builds the engine of a loop, and turns the end of each of its steps into the engine's calls.

    Create it after `Peers.begin_session`, when the loop's module has the first worker's weights. `Engine` describes
    the arguments. Then call `begin`, and after each step `end_step` and `begin_step`.

    Attributes:
        follow_step: ends a step that only other members of this worker's group have trained, and begins the next.
    """

    def __init__(
        self,
        loop: PlainLoop,
        peers: Peers,
        settings: Settings,
        same_start: SameStart | None,
        plan: Plan | None = None,
        trained: Iterable[Tensor] = (),
    ) -> None:
        loop.guard(Sites(peers, settings))
        self._loop = loop
        self.engine = Engine(loop, peers, settings, plan=plan, trained=trained, same_start=same_start)
        self._is_progress_read = False
        self.follow_step: Callable[[], None] = self._end_and_begin_step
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

    def begin(self, has_described_data: bool = False) -> None:
        """Start the run or join it, and begin the first step."""
        if not has_described_data:
            self.engine._sites.publish(Data())
        self.engine.form_group()
        self.engine.begin()
        self.begin_step()

    def begin_step(self) -> None:
        """Skip steps or wait for stragglers, and then begin the next step."""
        engine = self.engine
        loop = self._loop
        engine.move_to(loop.steps)
        if engine.plan.may_miss_batches:
            engine.between_batches()
            # The loop has a single epoch, number 0.
            skipped_records = engine.choose_skipped(lambda: engine._pacing.choose((0, loop.steps)))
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
        self._loop.refuse_if_lacking()  # until now the loop could have loaded its own
        self._loop.steps += 1
        self.engine.gossip()
        self.engine.end_batch(samples)
        if not self._is_progress_read:
            self.engine.roster.may_skip = False

    def wait_for_group(self) -> None:
        """Follow the other members of this worker's group until their loops have ended too."""
        self.engine.group.gather(_END_OF_LOOP, None, is_patient=True)

    def _stand_in(self, calls: list[Call]) -> bool:
        """Go through the end of a step with the members that have longer data, if this one only waits for them."""
        places = [call.what for call in calls]
        if END_OF_STEP not in places or not {*places} <= {END_OF_STEP, COLLECTIVE, _END_OF_LOOP}:
            return False
        if places[self.engine.group.rank] != END_OF_STEP:
            self.follow_step()
        return True

    def _end_and_begin_step(self) -> None:
        self.end_step()
        self.begin_step()


def hidden_from_autograd(parameters: Iterable[Tensor]) -> ExitStack:
    """Return a context manager within which autograd does not see that these parameters change."""
    stack = ExitStack()
    for parameter in parameters:
        stack.enter_context(torch.autograd._unsafe_preserve_version_counter(parameter))
    return stack
