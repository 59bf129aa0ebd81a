"""`Engine`: one worker of a decentralized run, and the heart of the package.

A front end builds an engine on a `Connection`, and then makes these calls:

    form_group       find the workers of this machine that train as one with this  gossip/workers/grouping.py
    resume           restore the gossip from a checkpoint                          exchanges.py
    begin            start the run, or join it                                     joiner.py
    between_batches  send the state to joining workers, rejoin, or pause           attendance.py
    begin_batch      update the list of workers, and decide the size of the step   gossip/step.py
    gossip           finish the last exchange, and send the neighbours a snapshot  stepping.py
    end_batch        publish this worker's progress                                gossip/progress/clock.py
    end              announce that the last batch is done
    take_average     compute the average of all workers                            averager.py
    release          stop the gossip                                               parts.py

The strategy makes these calls from Lightning's hooks. For hand-written loops, `driver.py` makes those up to
`end_batch`. `average` also gives the model the result of `take_average`. An optimizer's step needs no call: torch
reports it, and `mixing.py` adds the increments of the last exchange there.

In a group every member makes all these calls. They have the same gradients (`gradients.py`) and weights
(`replicas.py`), and their leader gossips and decides for all. A worker that is alone leads a group of one.

A run "has rounds" if all workers exchange parameters after the same batches. With `pace="own"`, `data="own"` or `decgan
run` it is asynchronous instead: two neighbours exchange whenever both are ready (`gossip/plan.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.engine.attendance import Attendance
from lightning_decgan.engine.averager import Forecast
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.costs import Advice, explain_lockstep
from lightning_decgan.engine.joiner import Joiner
from lightning_decgan.engine.measurements import Measurements
from lightning_decgan.engine.parts import Parts
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.engine.stepping import Stepping
from lightning_decgan.gossip.exchange.rounds import Tamper
from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.optimizers.weight_copies import moving_along
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.progress.clock import BatchRecord, Position
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.workers.grouping import Grouping
from lightning_decgan.peers.group import NEXT_BATCH
from lightning_decgan.peers.membership.members import State
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.transport.emulation import EmulatedLine
from lightning_decgan.utils.temporary import changed

_LOCKSTEP_BATCHES = 2  # after this many consecutive batches with a collective, workers count as running in lockstep


class Engine:
    """One worker. A front end changes it only by calling methods: its own, and those of the attributes below.

    Args:
        training: the front end's model, optimizers and progress. The model must have the first worker's weights.
        connection: the other workers, and the user's settings.
        plan: how the workers keep in step; by default as the settings say.
        trained: parameters that gossip from the start, although their optimizers are not known yet.
        own_buffers: the ids of further buffers that each worker keeps for itself.
        interrupt: is called during long waits, and may raise.
        same_start: compares what the workers have loaded. A Trainer needs none, as it sends its checkpoint to all.

    Attributes:
        connection: ranks, collectives, and who is present.
        group: the workers of this machine that train as one, and their leader's decisions.
        roster: how fast each worker is, and which are lost.
        clock: the counters that workers have published after their batches.
        pacing: chooses the batches that a slower worker skips.
        consensus: holds the last mean, and moves it into the model and out again.
        gradient_sync: lets the program turn off the group's averaging of gradients.
        events: the log of what this worker has noticed.
        measurements: the figures that users may read.
    """

    def __init__(
        self,
        training: Training,
        connection: Connection,
        *,
        plan: Plan | None = None,
        trained: Iterable[Tensor] = (),
        own_buffers: Collection[int] = (),
        interrupt: Callable[[], None] = lambda: None,
        same_start: SameStart | None = None,
    ) -> None:
        parts = self._parts = Parts(
            training,
            connection,
            plan=plan,
            trained=trained,
            own_buffers=own_buffers,
            interrupt=interrupt,
            same_start=same_start,
            before_update=self._before_update,
        )
        self._stepping = Stepping(parts)
        self._joiner = Joiner(parts)
        self._attendance = Attendance(parts, self._joiner)

        self.connection = connection
        self.group = parts.group
        self.roster = parts.roster
        self.clock = parts.clock
        self.pacing = parts.pacing
        self.consensus = parts.consensus
        self.gradient_sync = parts.gradients.sync
        self.events = parts.events
        self.measurements = Measurements(parts)

        self._batches_with_collectives = 0  # counts consecutive batches only
        self._gets_increments = False  # `form_group` finds out
        self._steps_before_batch = 0
        self._waited_seconds_before_batch = 0.0

        connection.collectives.follow_gossip(
            self._before_collective,
            self._after_collective,
            outlive_losses=self.plan.outlives_losses,
            only_root_waits=self.plan.only_root_waits,
        )
        parts.exchanges.accept_swaps()

    # ---- what front ends may read ----

    @property
    def plan(self) -> Plan:
        """How the workers keep in step."""
        return self._parts.plan

    @property
    def steps(self) -> int:
        """The number of steps that the run has done, including those that this worker has skipped."""
        return self._parts.steps

    @property
    def device(self) -> torch.device:
        """The device of the tensors that gossip."""
        return self._parts.gossiper.vector.device

    @property
    def is_in_batch(self) -> bool:
        """Whether a batch has begun and not ended."""
        return self._parts.optimizers.is_training

    @property
    def stepped_optimizers(self) -> Collection[Optimizer]:
        """The optimizers that have stepped since the last batch began."""
        return self._parts.optimizers.stepped

    @property
    def is_catching_up(self) -> bool:
        """Whether this worker has joined with weights that are older than its step, and still has them."""
        return self._parts.freshness.is_catching_up

    @property
    def rounds_may_be_late(self) -> bool:
        """Whether workers that swap in rounds may be at different exchanges when they meet, unless they `settle`."""
        return self.plan.in_rounds and self._parts.gossiper.may_be_late

    # ---- the start ----

    def form_group(self, scaler: Any = None) -> None:
        """Form this worker's group. Call this when it has described its data, and before it resumes or begins.

        `scaler` is the program's `GradScaler`, if it has one.
        """
        parts = self._parts
        parts.replicas.scaler = scaler
        grouping = Grouping(parts.peers, parts.settings, parts.sites, parts.gossiper.vector.device)
        on_machine, on_device = grouping.form(self.group)
        self.roster.follow_groups()
        self._gets_increments = self.plan.may_join or self.group.size < len(parts.peers.world.workers)
        parts.exchanges.follow_group(on_machine, on_device)
        parts.gradients.watch_parameters()

    def resume(self, state: Mapping[str, Any], average: Mapping[str, Any] | None = None) -> None:
        """Restore the gossip from this worker's own `state_dict`. `average` is the mean that was saved with it."""
        self._parts.exchanges.resume(state, average)

    def move_to(self, steps: int) -> None:
        """Set the number of steps, as after a skip, a join or a resume. Otherwise only `Gossiper.step` changes it."""
        self._parts.gossiper.move_to(steps)

    def allow_skipping(self) -> None:
        """Let slower workers skip steps, because the program has declared that harmless. Call this before `begin`."""
        self._parts.allow_skipping()

    def emulate(self, line: EmulatedLine) -> None:
        """Send all messages through an emulated uplink, and size them for its steps."""
        self._parts.peers.mesh.line = line
        self._parts.gossiper.emulated_step_seconds = line.step_seconds

    def begin(self, advice: Advice, is_resumed: bool = False, may_end_apart: bool = False) -> None:
        """Start the training; a worker that arrives after the run has begun joins it here.

        Args:
            advice: what the front end's user can do about costly waits.
            is_resumed: whether the gossip has been restored from a checkpoint.
            may_end_apart: whether workers may end an epoch after different steps without knowing it.
        """
        parts = self._parts
        mesh = parts.peers.mesh
        session = mesh.session
        parts.peers.collectives.is_by_moment = self.plan.pairs_by_moment
        self.clock.is_shared = self.plan.shares_progress
        self.roster.may_skip = self.plan.may_skip
        is_quiet = self.plan.may_skip or not parts.settings.overlap or parts.settings.is_emulated
        parts.slow_machine.begin(None if is_quiet else advice.on_slow_machine)
        parts.recorder.begin(advice.on_means)
        mesh.on("about", lambda message: message.head == session and parts.about)
        parts.launcher.restart.note_begin()
        if parts.exchanges.may_use_auto and not is_resumed:  # hooks may have set the weights since this engine was made
            parts.exchanges.origin.take(parts.gossiper.vector)
        if mesh.members.own.state is State.JOINING:
            self._joiner.join(parts.about)
        if not is_resumed:
            parts.gossiper.exchange.begin_outer_step()
        if parts.optimizers.given:
            parts.optimizers.scale.check_count(len(parts.optimizers.given))
        if parts.settings.buffers not in ("local", "own"):
            parts.broadcasts.begin(self.steps)
        parts.watch_updates()
        # An outer step moves the mean when its exchange is applied, and `Auto` may let exchanges finish late.
        may_be_late = parts.settings.outer is not None or parts.exchanges.may_use_auto or may_end_apart
        parts.gossiper.begin(may_be_late)

    # ---- between batches ----

    def between_batches(self) -> None:
        """Send the state to joining workers, and rejoin after an eviction.

        Call this between two batches if workers can miss batches (`Plan.may_miss_batches`).
        """
        self._attendance.between_batches()

    def choose_skipped(self, choose: Callable[[], list[BatchRecord]]) -> list[BatchRecord]:
        """Return the records of the batches that this worker's group skips, which its leader chooses."""
        chosen = self.group.ask("the choice of the next batch", choose)
        records = [BatchRecord(*fields) for fields in chosen]
        if records:
            self.pacing.see_skip()
        return records

    def gossip_while_idle(self) -> None:
        """Keep this worker's weights near the others' while it has no data to train on."""
        if self.group.is_leader:
            self._parts.gossiper.step_while_idle()
        self._parts.replicas.broadcast("the gossip without data", None)

    def wait_for_stragglers(self, or_until: Callable[[], bool] = lambda: False) -> None:
        """Wait until no worker that must train every step is too far behind this one, or until `or_until()` is true."""
        self.pacing.note_progress(self.steps)
        if self.group.ask("a look for stragglers", self.pacing.stragglers):
            self.clock.flush()
            self.wait(lambda: not self.pacing.stragglers() or or_until(), self.pacing.stragglers, "to catch up")

    def wait(self, ready: Callable[[], object], missing: Callable[[], Iterable[int]], purpose: str) -> None:
        """Wait between two batches, calling `between_batches` when needed; see `Mesh.wait` for the arguments.

        All members of a group must call this. Only the leader's arguments count.
        """
        self._attendance.wait(ready, missing, purpose)

    def update_members(self) -> None:
        """Record which workers have joined or left; raises `WorkerLost` if the run cannot continue after a loss."""
        self._attendance.update_members()

    def join_again(self, reason: str) -> None:
        """Take the run's state anew at the next `between_batches`, as if the others had evicted this worker."""
        self._parts.peers.mesh.join_again(reason)

    def end_epoch(self) -> None:
        """Prepare for the hooks at the end of an epoch, which workers that skip have reached by different steps."""
        if self.plan.may_skip:
            self._parts.broadcasts.drop_older(self.steps)

    # ---- a batch ----

    def begin_batch(self, position: Position) -> None:
        """Start a batch; `position` is its epoch and its number within that epoch, counted from 1."""
        parts = self._parts
        parts.peers.world.enter((*position, 0))
        self.update_members()
        parts.exchanges.assign_codebook_restarts()
        parts.optimizers.begin_batch(self._decide_step())
        parts.replicas.compare()
        parts.gradients.watch_parameters()
        self.roster.stopwatch.start(parts.gossiper.vector.device)
        self._steps_before_batch = self.steps
        self._waited_seconds_before_batch = self._waited_seconds

    def average_gradients(self, optimizer: Optimizer) -> None:
        """Average an optimizer's gradients in the group now, after a backward pass from before the group was formed."""
        self._parts.gradients.complete(optimizer, is_step=False)

    def correct_gradients(self, optimizer: Optimizer, scaler: Any = None) -> None:
        """Correct the gradients for this site's data now, and not in the step. See `Node.correct_gradients`."""
        self._stepping.correct_gradients(optimizer, scaler)

    def gossip(self, tamper: Tamper | None = None) -> None:
        """Finish the last exchange and start the next one. Call this when all optimizers have stepped.

        docs/architecture.md has a diagram of these phases, and of the threads that work meanwhile. `tamper` corrupts
        what is sent, for fault injection.
        """
        parts = self._parts
        parts.gossiper.tamper = tamper
        began = time.thread_time()
        share = self._stepping.complete_update()
        self._stepping.prepare_exchange(share)
        self._stepping.exchange()
        # Only the leader has added increments. Its followers need them before they compute the next gradient.
        parts.replicas.after_gossip(is_urgent=bool(share) or not parts.settings.overlap)
        parts.broadcasts.after_step(self.steps + parts.gossiper.step_offset, may_wait=not self.plan.may_skip)
        self._stepping.close_step()
        parts.recorder.core_seconds += time.thread_time() - began

    def end_batch(
        self, samples: float, record: BatchRecord | None = None, is_urgent: bool = False, may_skip: bool = True
    ) -> None:
        """Record the time of a batch and publish this worker's progress. Call this after all hooks of the batch.

        Args:
            samples: the size of the batch.
            record: the progress to publish, if the front end has more to report than `Training.batch_record` returns.
            is_urgent: send the batch record at once, because this worker is about to wait for the others.
            may_skip: false if the program's recent steps leave too few to skip.
        """
        parts = self._parts
        collectives = parts.peers.collectives
        roster = self.roster
        parts.optimizers.end_batch()
        parts.launcher.restart.note_batch(self.steps)
        has_stepped = self.steps > self._steps_before_batch
        waited_seconds = self._waited_seconds - self._waited_seconds_before_batch
        finished_step = None
        if has_stepped:
            finished_step = self.steps
        roster.stopwatch.stop(samples, finished_step, waited_seconds)
        parts.recorder.count_batch(samples)
        call, moment = collectives.last
        if moment == parts.peers.world.moment:  # the last collective was called in this batch
            self._batches_with_collectives += 1
        else:
            self._batches_with_collectives = 0
        roster.may_skip = may_skip and self.plan.may_skip and self._batches_with_collectives < _LOCKSTEP_BATCHES
        enters_lockstep = self._batches_with_collectives == _LOCKSTEP_BATCHES
        if enters_lockstep and self.plan.shares_progress and parts.peers.world.is_first:
            self.events.add_once("lockstep", self.steps, None, explain_lockstep(call))
        if self.plan.shares_progress and not parts.peers.world.is_outside:
            self.clock.publish(record or parts.training.batch_record(), is_urgent)

    def abort_batch(self) -> None:
        """Give the optimizers their own learning rates back, after an error that may have come within a step."""
        self._parts.optimizers.close()

    # ---- means and checkpoints ----

    def forecast_average(self) -> Forecast:
        """Return what a mean would cost now, and how much this worker needs one."""
        return self._parts.averager.forecast()

    def settle(self) -> None:
        """Apply the exchange in flight if a neighbour may have applied its half. A whole group must call this."""
        self._parts.gossiper.settle()
        self._parts.replicas.broadcast("the gossip before a mean", None)

    def take_average(self, is_for_good: bool = False) -> None:
        """Compute the mean of all workers and store it in `consensus`; all workers must call this.

        With `is_for_good`, this worker has no more use for its own weights, which lets a slow line carry less.
        """
        parts = self._parts
        if self.plan.has_shards:  # a checkpoint then holds each member's own weights
            self.settle()
        with changed(self.consensus, is_for_good=is_for_good):
            parts.averager.take(parts.influence.mass_in_mean())
        parts.recorder.flush()
        if not parts.peers.world.is_after_training:  # no setting avoids the last mean
            parts.recorder.mention_costly_means(self.steps)

    def average(self) -> None:
        """Give the module the mean of all workers; all must call this at the same step."""
        parts = self._parts
        if parts.same_start is not None:
            parts.same_start.tell(parts.training.optimizers())
        with parts.gossiper.reloads.updating():
            self.take_average(is_for_good=True)
            # On a slow line the mean reaches some workers much later. They would not get it from one that has exited.
            parts.peers.collectives.gather_values("the end of an average", None)
            if parts.same_start is not None:
                parts.same_start.check()
            with moving_along(parts.optimizers.copies):
                self.consensus.apply()
        self.consensus.forget()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this worker's gossip, for an exact resume."""
        return self._parts.exchanges.state_dict()

    def forget_weights(self) -> None:
        """Drop the mean and the exchange in flight, because the model gets other weights."""
        self.consensus.forget()
        self._parts.gossiper.forget()

    # ---- the end ----

    def end(self) -> None:
        """Announce that this worker has trained its last batch, so that no further worker joins."""
        parts = self._parts
        parts.optimizers.end_batch()
        if self.clock.is_shared:
            self.clock.flush()
            self.pacing.let_others_go_ahead()
        parts.peers.world.enter((LAST, LAST, 0))
        parts.recorder.flush()
        parts.peers.mesh.tell(over=parts.peers.mesh.session)
        parts.launcher.restart.note_end()

    def warn_if_apart(self) -> None:
        """Warn if the workers have ended far apart. Call this after the last mean."""
        self._parts.drift.see_end(self.steps)

    def release(self) -> None:
        """Stop gossiping, also after an error."""
        self._parts.close()

    # ---- internals ----

    def _decide_step(self) -> Step:
        """Return what holds for the step that begins. The group's leader decides."""
        parts = self._parts
        has_jumped = parts.gossiper.begin_batch(parts.freshness.is_stale)
        own = *parts.influence.factors(), parts.gossiper.swap_steps, has_jumped, parts.optimizers.common_shares()
        pace_factor, workers, swap_steps, has_jumped, common_shares = parts.replicas.broadcast(NEXT_BATCH, own)
        return Step(
            number=self.steps,
            workers=workers,
            pace_factor=pace_factor,
            common_shares=common_shares,
            swap_steps=swap_steps,
            has_jumped=has_jumped,
            has_sites=bool(parts.correction.share),
            gets_increments=self._gets_increments,
        )

    @property
    def _waited_seconds(self) -> float:
        """How long this worker has waited for others so far."""
        parts = self._parts
        return parts.peers.collectives.seconds + parts.broadcasts.seconds + parts.gossiper.held_up_seconds

    def _before_update(self, optimizer: Optimizer, is_look_ahead: bool) -> list[Callable[[], None]]:
        """Prepare for an optimizer's step, whose closure has run; returns what to call after the step."""
        if torch.compiler.is_compiling():
            uncompiled = torch.compiler.disable(self._before_update)
            return [torch.compiler.disable(function) for function in uncompiled(optimizer, is_look_ahead)]
        return self._stepping.before_update(optimizer, is_look_ahead)

    def _before_collective(self) -> int:
        """Prepare for a collective, and return the number of the next exchange, or of the step if steps are aligned."""
        if self.plan.aligns_steps:
            return self.steps + self._parts.gossiper.step_offset
        if self.clock.is_shared:
            self.clock.flush()  # a worker that skips batches needs these records to know how far it may skip
        return self._parts.gossiper.pause()

    def _after_collective(self, highest: int) -> None:
        """Continue from the highest number that `_before_collective` has returned on any worker."""
        if self.plan.aligns_steps:
            self._parts.gossiper.step_offset = highest - self.steps
        else:
            self._parts.gossiper.go_on(highest)
