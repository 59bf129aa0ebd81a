"""`Engine`: one worker of a decentralized run, and the heart of the package.

A front end makes these calls:

    form_group       find the workers of this machine that train as one with this  gossip/workers/grouping.py
    begin            start the run, or join it                                       joiner.py
    between_batches  send the state to joining workers, and rejoin after an eviction
    begin_batch      update the list of workers, and weight them by their speed      gossip/workers/roster.py
    gossip           finish the last exchange, and send the neighbours a snapshot    gossip/exchange/gossiper.py
    end_batch        publish this worker's progress                                  gossip/progress/clock.py
    end              announce that the last batch is done
    take_average     compute the average of all workers                              averager.py
    release          stop the gossip

The strategy makes these calls from Lightning's hooks. For hand-written loops, `driver.py` makes those up to
`end_batch`. `average` also gives the model the result of `take_average`. An optimizer's step needs no call: torch
reports it, and `mixing.py` adds the increments of the last exchange there.

In a group every member makes all these calls. They have the same gradients (`gradients.py`) and weights
(`replicas.py`), and their leader gossips and decides for all. A worker that is alone leads a group of one.

A run "has rounds" if all workers exchange parameters after the same batches. With `pace="own"`, `data="own"` or `decgan
run` it is asynchronous instead: two neighbours exchange whenever both are ready (`gossip/plan.py`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.engine.averager import Averager, Forecast
from lightning_decgan.engine.broadcasts import Broadcasts
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.costs import Advice, Recorder, SlowMachine, explain_lockstep
from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.engine.gradients import Gradients
from lightning_decgan.engine.influence import Influence
from lightning_decgan.engine.joiner import EngineParts, Joiner
from lightning_decgan.engine.measurements import Measurements
from lightning_decgan.engine.mixing import Mixer
from lightning_decgan.engine.replicas import Replicas
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.gossip import EventLog
from lightning_decgan.gossip.averaging.consensus import Consensus
from lightning_decgan.gossip.correction.correction import Correction
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.isolation import Isolation
from lightning_decgan.gossip.exchange.rounds import Tamper
from lightning_decgan.gossip.exchange.stall import StallWarning
from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.model.layout import Layout
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.weight_copies import moving_along
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.progress.clock import BatchRecord, Clock, Position
from lightning_decgan.gossip.progress.freshness import Freshness, FreshnessWatch
from lightning_decgan.gossip.progress.lag_limit import LagLimit
from lightning_decgan.gossip.progress.pacing import Pacing
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.tensors.codebooks import start_together
from lightning_decgan.gossip.workers.grouping import Grouping
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.group import NEXT_BATCH, Group
from lightning_decgan.peers.membership.members import FAILED, State
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.peers.transport.emulation import EmulatedLine
from lightning_decgan.peers.transport.waits import Wait, waiting
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_STEPS_AFTER_FAILURE = 2  # how far too few workers train on after another worker's error, before they pause
_LOCKSTEP_BATCHES = 2  # after this many consecutive batches with a collective, workers count as running in lockstep
_PAUSE_POLL_SECONDS = 0.25  # how often a paused worker checks whether it can continue


class Engine:
    """Builds the parts of one worker, and checks that all workers train the same model with the same settings.

    Args:
        training: the front end's model, optimizers and progress. The model must have the first worker's weights.
        connection: the other workers, and the user's settings.
        plan: how the workers keep in step; by default as the settings say.
        trained: parameters that gossip from the start, although their optimizers are not known yet.
        own_buffers: the ids of further buffers that each worker keeps for itself.
        interrupt: is called during long waits, and may raise.
        same_start: compares what the workers have loaded. A Trainer needs none, as it sends its checkpoint to all.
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
        self.connection = connection
        peers = self._peers = connection._peers
        settings = self._settings = connection._settings
        self._training = training
        self.plan = plan or settings.plan
        self._interrupt = interrupt
        self._same_start = same_start
        self._launcher = current_launcher()
        mesh, world, collectives, _ = peers
        module = training.modules()[0]

        # What is reported to the user.
        self.events = EventLog(mesh.worker, is_follower=lambda: not self.group.is_leader, label=mesh.label)
        self._recorder = Recorder(mesh, self.events)
        self._isolation = Isolation(peers, self.events, settings.gossip_every)
        self._stall_warning = StallWarning(mesh, settings, self.events)
        self._slow_machine = SlowMachine(mesh, self.events, speaks=lambda: self._sites.is_first_of_machine)

        # Who takes part, and how far each has come.
        self._sites = Sites(peers, settings)
        self.group = Group(collectives, interrupt)
        mesh.note(group=None)
        self.roster = Roster(mesh, self.events, self._sites.among)
        self._influence = Influence(peers, settings, self.group, self.roster)
        lag_limit = LagLimit(mesh)
        self.clock = Clock(mesh, is_shared=False, on_record=lag_limit.follow)
        self.pacing = Pacing(peers, self.clock, self.roster, lag_limit)
        self._freshness = Freshness()
        self._freshness_watch = FreshnessWatch(self._freshness, mesh, self.roster, self.events, settings.gossip_every)
        self._batches_with_collectives = 0  # counts consecutive batches only
        self._has_corrected = False
        self._gets_increments = False  # `form_group` finds out
        self._steps_before_batch = 0
        self._waited_seconds_before_batch = 0.0
        self._steps_at_failure: dict[int, int] = {}  # how far the run was when the script of each worker failed

        # The model, and what moves it.
        self._sharing = self._sites.sharing(module)
        kept_buffers = self._sites.sharing_in_training(module).kept_buffers
        self._correction = Correction(training.optimizers)
        self._drift = Drift(self.events, has_sites=lambda: bool(self._correction.share))
        self._optimizers = Optimizers(
            module,
            training.optimizers,
            settings.lr_scale,
            slow_momentum=settings.slow_momentum,
            damping=self._correction.damping,
            should_log=lambda: world.is_first,
            before_update=self._before_update,
            before_clipping=self._correction.lend,
        )
        self._gradients = Gradients(self.group, module, lambda: self._optimizers.is_training)
        # The layout must not change when a site joins.
        fixed_sharing = self._sharing.between_sites(settings.data == "own")
        self._layout = Layout(module, self._optimizers, settings.buffers, fixed_sharing, trained)
        try:
            self._exchanges = Exchanges(
                training,
                peers,
                settings,
                layout=self._layout,
                group=self.group,
                roster=self.roster,
                freshness=self._freshness,
                optimizers=self._optimizers,
                correction=self._correction,
                drift=self._drift,
                recorder=self._recorder,
            )
            self._gossiper = self._exchanges.gossiper
            self._about = self._compare_workers(module)
        except BaseException:
            self._optimizers.close()
            self._layout.trained.close()
            raise
        self._replicas = Replicas(self.group, self._gradients, self._exchanges, self._optimizers, self._freshness)
        self._mixer = Mixer(self._exchanges, self._optimizers, self.group, self._replicas)
        self._broadcasts = Broadcasts(module, peers, self._sites, self._layout, self.group, self.roster, own_buffers)
        self.consensus = Consensus(training.modules, kept_buffers, self._broadcasts)
        self._averager = Averager(
            self.consensus,
            peers,
            settings,
            exchanges=self._exchanges,
            group=self.group,
            roster=self.roster,
            pacing=self.pacing,
            freshness_watch=self._freshness_watch,
            drift=self._drift,
        )
        self.gradient_sync = self._gradients.sync
        self.measurements = Measurements(
            settings, self._exchanges, self._optimizers, self._recorder, self.roster, self.group
        )
        parts = EngineParts(
            peers=peers,
            sharing=self._sharing,
            clock=self.clock,
            consensus=self.consensus,
            events=self.events,
            exchanges=self._exchanges,
            freshness=self._freshness,
            gossiper=self._gossiper,
            group=self.group,
            pacing=self.pacing,
            replicas=self._replicas,
            roster=self.roster,
            interrupt=interrupt,
            publish_status=self._publish_status,
            watch_updates=self._watch_updates,
        )
        self._joiner = Joiner(parts, training, self._freshness_watch)

        collectives.follow_gossip(
            self._before_collective,
            self._after_collective,
            outlive_losses=self.plan.outlives_losses,
            only_root_waits=self.plan.only_root_waits,
        )
        self._exchanges.accept_swaps()

    def _compare_workers(self, module: Module) -> dict[str, Any]:
        """Raise an error if the workers differ; returns the description with which a joining worker compares itself."""
        training = self._training
        settings = self._settings
        layers = dict(module.named_modules(prefix="self"))
        lines = [
            *self._sites.describe_module(module),
            *self._layout.describe(),
            f"topology: {self._exchanges.topology.describe()}",
            *settings.describe(),
            *training.describe(),
            *consistency.declared_texts(layers, self._sharing.between_sites(settings.data == "own")),
            *(f"optimizer {type(optimizer).__name__}" for optimizer in training.optimizers()),
        ]
        code_digests = {}
        if settings.plan.may_join:
            code_digests = consistency.digest_code(module)
        consistency.compare_workers(self._peers.collectives, lines, code_digests)
        self._peers.mesh.tell(work=consistency.digest_lines(lines))
        return {"description": lines, "code": code_digests}

    @property
    def steps(self) -> int:
        """The number of steps that the run has done, including those that this worker has skipped."""
        return self._gossiper.totals.steps

    @property
    def device(self) -> torch.device:
        """The device of the tensors that gossip."""
        return self._gossiper.vector.device

    @property
    def is_in_batch(self) -> bool:
        """Whether a batch has begun and not ended."""
        return self._optimizers.is_training

    @property
    def stepped_optimizers(self) -> Collection[Optimizer]:
        """The optimizers that have stepped since the last batch began."""
        return self._optimizers.stepped

    @property
    def is_catching_up(self) -> bool:
        """Whether this worker has joined with weights that are older than its step, and still has them."""
        return self._freshness.is_catching_up

    @property
    def rounds_may_be_late(self) -> bool:
        """Whether workers that swap in rounds may be at different exchanges when they meet, unless they `settle`."""
        return self.plan.in_rounds and self._gossiper.may_be_late

    # ---- the start ----

    def move_to(self, steps: int) -> None:
        """Set the number of steps, as after a skip, a join or a resume. Otherwise only `Gossiper.step` changes it."""
        self._gossiper.move_to(steps)

    def form_group(self, scaler: Any = None) -> None:
        """Form this worker's group. Call this when it has described its data, and before it resumes or begins.

        `scaler` is the program's `GradScaler`, if it has one.
        """
        self._replicas.scaler = scaler
        grouping = Grouping(self._peers, self._settings, self._sites, self._gossiper.vector.device)
        on_machine, on_device = grouping.form(self.group)
        self.roster.follow_groups()
        self._gets_increments = self.plan.may_join or self.group.size < len(self._peers.world.workers)
        self._exchanges.follow_group(on_machine, on_device)
        self._gradients.watch_parameters()

    def allow_skipping(self) -> None:
        """Let slower workers skip steps, because the program has declared that harmless. Call this before `begin`."""
        self.plan = replace(self.plan, may_skip=True)

    def emulate(self, line: EmulatedLine) -> None:
        """Send all messages through an emulated uplink, and size them for its steps."""
        self._peers.mesh.line = line
        self._gossiper.emulated_step_seconds = line.step_seconds

    def begin(self, advice: Advice, is_resumed: bool = False, may_end_apart: bool = False) -> None:
        """Start the training; a worker that arrives after the run has begun joins it here.

        Args:
            advice: what the front end's user can do about costly waits.
            is_resumed: whether the gossip has been restored from a checkpoint.
            may_end_apart: whether workers may end an epoch after different steps without knowing it.
        """
        mesh = self._peers.mesh
        session = self._peers.mesh.session
        self._peers.collectives.is_by_moment = self.plan.pairs_by_moment
        self.clock.is_shared = self.plan.shares_progress
        self.roster.may_skip = self.plan.may_skip
        is_quiet = self.plan.may_skip or not self._settings.overlap or self._settings.is_emulated
        self._slow_machine.begin(None if is_quiet else advice.on_slow_machine)
        self._recorder.begin(advice.on_means)
        mesh.on("about", lambda message: message.head == session and self._about)
        self._launcher.restart.note_begin()
        if self._exchanges.may_use_auto and not is_resumed:  # hooks may have set the weights since this engine was made
            self._exchanges.origin.take(self._gossiper.vector)
        if mesh.members.own.state is State.JOINING:
            self._joiner.join(self._about)
        if not is_resumed:
            self._gossiper.exchange.begin_outer_step()
        if self._optimizers.given:
            self._optimizers.scale.check_count(len(self._optimizers.given))
        if self._settings.buffers not in ("local", "own"):
            self._broadcasts.begin(self.steps)
        self._watch_updates()
        # An outer step moves the mean when its exchange is applied, and `Auto` may let exchanges finish late.
        may_be_late = self._settings.outer is not None or self._exchanges.may_use_auto or may_end_apart
        self._gossiper.begin(may_be_late)

    # ---- a batch ----

    def begin_batch(self, position: Position) -> None:
        """Start a batch; `position` is its epoch and its number within that epoch, counted from 1."""
        world = self._peers.world
        world.enter((*position, 0))
        self.update_members()
        self._exchanges.assign_codebook_restarts()
        self._optimizers.begin_batch(self._decide_step())
        self._replicas.compare()
        self._gradients.watch_parameters()
        self.roster.stopwatch.start(self._gossiper.vector.device)
        self._steps_before_batch = self.steps
        self._waited_seconds_before_batch = self._waited_seconds

    def _decide_step(self) -> Step:
        """Return what holds for the step that begins. The group's leader decides."""
        has_jumped = self._gossiper.begin_batch(self._freshness.is_stale)
        own = *self._influence.factors(), self._gossiper.swap_steps, has_jumped, self._optimizers.common_shares()
        pace_factor, workers, swap_steps, has_jumped, common_shares = self._replicas.broadcast(NEXT_BATCH, own)
        return Step(
            number=self.steps,
            workers=workers,
            pace_factor=pace_factor,
            common_shares=common_shares,
            swap_steps=swap_steps,
            has_jumped=has_jumped,
            has_sites=bool(self._correction.share),
            gets_increments=self._gets_increments,
        )

    @property
    def _waited_seconds(self) -> float:
        """How long this worker has waited for others so far."""
        return self._peers.collectives.seconds + self._broadcasts.seconds + self._gossiper.held_up_seconds

    def average_gradients(self, optimizer: Optimizer) -> None:
        """Average an optimizer's gradients in the group now, after a backward pass from before the group was formed."""
        self._gradients.complete(optimizer, is_step=False)

    def correct_gradients(self, optimizer: Optimizer, scaler: Any = None) -> None:
        """Correct the gradients for this site's data now, and not in the step. See `Node.correct_gradients`."""
        is_corrected = self._gradients.complete(optimizer, is_step=False, value=self._is_correction_valid())
        if not is_corrected:
            return
        loss_scale = None
        if scaler is not None:
            loss_scale = scaler.scale(torch.ones((), device=self._gossiper.vector.device))
        self._correction.subtract(optimizer, loss_scale)

    def gossip(self, tamper: Tamper | None = None) -> None:
        """Finish the last exchange and start the next one. Call this when all optimizers have stepped.

        docs/architecture.md has a diagram of these phases, and of the threads that work meanwhile. `tamper` corrupts
        what is sent, for fault injection.
        """
        self._gossiper.tamper = tamper
        began = time.thread_time()
        share = self._complete_update()
        self._prepare_exchange(share)
        self._exchange()
        # Only the leader has added increments. Its followers need them before they compute the next gradient.
        self._replicas.after_gossip(is_urgent=bool(share) or not self._settings.overlap)
        self._broadcasts.after_step(self.steps + self._gossiper.step_offset, may_wait=not self.plan.may_skip)
        self._close_step()
        self._recorder.core_seconds += time.thread_time() - began

    def _complete_update(self) -> float:
        """Wait until the whole group has stepped. Return its share of the training if sites' data differs, else 0.

        This comes first: a member that has missed the step gets the others' weights here, before anything is sent.
        """
        if self._same_start is not None:
            # Report any checkpoint that this worker has loaded. A step does too, but a GradScaler may have skipped it.
            self._same_start.tell(self._training.optimizers(), has_trained=True)
        # An optimizer's copies of the parameters are recognized by their values, so look before its first increments.
        self._optimizers.look_for_copies()
        self._exchanges.see_batch()
        return self._replicas.end_step(self._influence.corrected_share)

    def _prepare_exchange(self, share: float) -> None:
        """Settle what the next snapshot holds. Every member does this, so that all lay out their tensors alike."""
        if self._exchanges.update_layout():  # the batch may have unfrozen a layer
            self._note_gossiping_tensors()
        if not self.steps:  # the first batch may have initialized a VQ layer's codebook, differently on each worker
            start_together(self._layout.codebooks.values(), self._peers.collectives)
        # The correction for different data learns from the next exchange, so it must have this batch's share first.
        self._correction.end_batch(share, self._peers.mesh.view.workers)
        if share and not self._has_corrected:
            self._has_corrected = True
            if self._peers.mesh.is_speaker:
                _log.info(
                    "gradients are corrected for the workers' different data; site_correction=False turns that off"
                )

    def _exchange(self) -> None:
        """Count the step. The leader also finishes the last exchange, and hands a new snapshot to the gossip thread."""
        self._freshness.count_step(self._optimizers.step.pace_factor)  # the snapshot takes this count of training along
        if not self.group.is_leader:
            self.move_to(self.steps + 1)
            return
        self._exchanges.update_compression()  # this decides how the snapshot is encoded

        # This is the gossip itself: it counts the step, adds the remaining increments and takes the snapshot.
        with self._exchanges.timing():
            self._gossiper.step()

        # These only warn.
        self._stall_warning.see_step(self._gossiper, self._exchanges.may_use_auto)
        self._exchanges.check_topology()
        self._isolation.see_batch(self.steps, self._gossiper.totals.swaps, self.group.size)

    def _close_step(self) -> None:
        """Finish the step's records, and raise the errors that other workers have reported."""
        if self._same_start is not None:
            self._same_start.check()
        self._optimizers.momentum.end_batch()  # the snapshot has used this batch's momentum, so it may be forgotten
        self._freshness_watch.update(self.steps)
        # A failure of any worker must stop all, and a wait checks only the workers that it waits for.
        self._peers.mesh.check()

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
        collectives = self._peers.collectives
        roster = self.roster
        self._optimizers.end_batch()
        self._launcher.restart.note_batch(self.steps)
        has_stepped = self.steps > self._steps_before_batch
        waited_seconds = self._waited_seconds - self._waited_seconds_before_batch
        finished_step = None
        if has_stepped:
            finished_step = self.steps
        roster.stopwatch.stop(samples, finished_step, waited_seconds)
        self._recorder.count_batch(samples)
        call, moment = collectives.last
        if moment == self._peers.world.moment:  # the last collective was called in this batch
            self._batches_with_collectives += 1
        else:
            self._batches_with_collectives = 0
        roster.may_skip = may_skip and self.plan.may_skip and self._batches_with_collectives < _LOCKSTEP_BATCHES
        enters_lockstep = self._batches_with_collectives == _LOCKSTEP_BATCHES
        if enters_lockstep and self.plan.shares_progress and self._peers.world.is_first:
            self.events.add_once("lockstep", self.steps, None, explain_lockstep(call))
        if self.plan.shares_progress and not self._peers.world.is_outside:
            self.clock.publish(record or self._training.batch_record(), is_urgent)

    def abort_batch(self) -> None:
        """Give the optimizers their own learning rates back, after an error that may have come within a step."""
        self._optimizers.close()

    def gossip_while_idle(self) -> None:
        """Keep this worker's weights near the others' while it has no data to train on."""
        if self.group.is_leader:
            self._gossiper.step_while_idle()
        self._replicas.broadcast("the gossip without data", None)

    # ---- between batches ----

    def between_batches(self) -> None:
        """Send the state to joining workers, and rejoin after an eviction.

        Call this between two batches if workers can miss batches (`Plan.may_miss_batches`).
        """
        self._serve_and_pause()
        self.pacing.note_progress(self.steps)

    def wait(self, ready: Callable[[], object], missing: Callable[[], Iterable[int]], purpose: str) -> None:
        """Wait between two batches, calling `between_batches` when needed; see `Mesh.wait` for the arguments.

        All members of a group must call this. Only the leader's arguments count.
        """
        mesh = self._peers.mesh

        def has_work() -> bool:
            """Whether this worker must rejoin the run, or a joining worker has asked it for the training state."""
            self._interrupt()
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

        while not self.group.decide(f"a wait for others {purpose}", is_ready):
            self.between_batches()

    def wait_for_stragglers(self, or_until: Callable[[], bool] = lambda: False) -> None:
        """Wait until no worker that must train every step is too far behind this one, or until `or_until()` is true."""
        self.pacing.note_progress(self.steps)
        if self.group.ask("a look for stragglers", self.pacing.stragglers):
            self.clock.flush()
            self.wait(lambda: not self.pacing.stragglers() or or_until(), self.pacing.stragglers, "to catch up")

    def choose_skipped(self, choose: Callable[[], list[BatchRecord]]) -> list[BatchRecord]:
        """Return the records of the batches that this worker's group skips, which its leader chooses."""
        chosen = self.group.ask("the choice of the next batch", choose)
        records = [BatchRecord(*fields) for fields in chosen]
        if records:
            self.pacing.see_skip()
        return records

    def end_epoch(self) -> None:
        """Prepare for the hooks at the end of an epoch, which workers that skip have reached by different steps."""
        if self.plan.may_skip:
            self._broadcasts.drop_older(self.steps)

    def join_again(self, reason: str) -> None:
        """Take the run's state anew at the next `between_batches`, as if the others had evicted this worker."""
        self._peers.mesh.join_again(reason)

    def update_members(self) -> None:
        """Record which workers have joined or left; raises `WorkerLost` if the run cannot continue after a loss."""
        mesh, _, collectives, _ = self._peers
        collectives.check_losses()
        has_changed = self.roster.note_changes(self.steps)
        remaining = len(mesh.view.workers)
        if has_changed and remaining < self._settings.min_workers and not self.plan.may_join:
            raise WorkerLost(f"{remaining} workers are left, fewer than min_workers={self._settings.min_workers}")
        if self.roster.is_due:
            self._publish_status()
            self._slow_machine.look(self.steps)
        elif self.steps.bit_count() == 1 and self.plan.may_have_sites:  # a short run ends before that is due
            self._sites.warn_if_not_compared()
        self._launcher.follow(mesh, self.steps)

    def _publish_status(self) -> None:
        """Publish this worker's step, speed and distance from its neighbours, and recompute the averaging weights."""
        if (distance := self._drift.distance) is not None:
            self._peers.mesh.note(distance=distance)
        if not self.plan.weighs_by_work:
            self.roster.publish_speed(self.steps)
            return
        self.roster.report(self.steps)
        self._sites.log_changes()

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this worker's gossip, for an exact resume."""
        return self._exchanges.state_dict()

    def resume(self, state: Mapping[str, Any], average: Mapping[str, Any] | None = None) -> None:
        """Restore the gossip from this worker's own `state_dict`. `average` is the mean that was saved with it."""
        self._exchanges.resume(state, average)

    def forget_weights(self) -> None:
        """Drop the mean and the exchange in flight, because the model gets other weights."""
        self.consensus.forget()
        self._gossiper.forget()

    # ---- averages, and the end ----

    def _watch_updates(self) -> None:
        """Start anew to look for tensors that change without gossiping, such as moving averages."""
        self._note_gossiping_tensors()
        self.consensus.inventory.watch()

    def settle(self) -> None:
        """Apply the exchange in flight if a neighbour may have applied its half. A whole group must call this."""
        self._gossiper.settle()
        self._replicas.broadcast("the gossip before a mean", None)

    def forecast_average(self) -> Forecast:
        """Return what a mean would cost now, and how much this worker needs one."""
        return self._averager.forecast()

    def take_average(self, is_for_good: bool = False) -> None:
        """Compute the mean of all workers and store it in `consensus`; all workers must call this.

        With `is_for_good`, this worker has no more use for its own weights, which lets a slow line carry less.
        """
        if self.plan.has_shards:  # a checkpoint then holds each member's own weights
            self.settle()
        with changed(self.consensus, is_for_good=is_for_good):
            self._averager.take(self._influence.mass_in_mean())
        self._recorder.flush()
        if self._peers.world.moment[:1] != (LAST,):  # no setting avoids the last mean
            self._recorder.mention_costly_means(self.steps)

    def average(self) -> None:
        """Give the module the mean of all workers; all must call this at the same step."""
        if self._same_start is not None:
            self._same_start.tell(self._training.optimizers())
        with self._gossiper.reloads.updating():
            self.take_average(is_for_good=True)
            # On a slow line the mean reaches some workers much later. They would not get it from one that has exited.
            self._peers.collectives.gather_values("the end of an average", None)
            if self._same_start is not None:
                self._same_start.check()
            with moving_along(self._optimizers.copies):
                self.consensus.apply()
        self.consensus.forget()

    def end(self) -> None:
        """Announce that this worker has trained its last batch, so that no further worker joins."""
        self._optimizers.end_batch()
        if self.clock.is_shared:
            self.clock.flush()
            self.pacing.let_others_go_ahead()
        self._peers.world.enter((LAST, LAST, 0))
        self._recorder.flush()
        self._peers.mesh.tell(over=self._peers.mesh.session)
        self._launcher.restart.note_end()

    def warn_if_apart(self) -> None:
        """Warn if the workers have ended far apart. Call this after the last mean."""
        self._drift.see_end(self.steps)

    def release(self) -> None:
        """Stop gossiping, also after an error."""
        self._optimizers.close()
        self._gradients.close()
        self._layout.trained.close()
        self.group.close()
        self.pacing.let_others_go_ahead()
        self.clock.close()
        for codebook in self._layout.codebooks.values():
            codebook.follow(is_first=True)
        self._gossiper.close()
        self._correction.begin_anew()  # frees its memory
        self._peers.swaps.close()
        self._gossiper.vector.leave_device()
        self._peers.swaps.memory.free()
        self._peers.collectives.forget_gossip()
        self._recorder.close()

    # ---- internals ----

    def _note_gossiping_tensors(self) -> None:
        self.consensus.inventory.gossiped = {*map(id, self._gossiper.vector.all_tensors().values())}

    def _before_update(self, optimizer: Optimizer, is_look_ahead: bool) -> list[Callable[[], None]]:
        """Prepare for an optimizer's step, whose closure has run; returns what to call after the step."""
        if torch.compiler.is_compiling():
            uncompiled = torch.compiler.disable(self._before_update)
            return [torch.compiler.disable(function) for function in uncompiled(optimizer, is_look_ahead)]
        if self._same_start is not None:
            self._same_start.tell([*self._training.optimizers(), optimizer])
        self._exchanges.see_step(optimizer)
        self._gossiper.reloads.begin_update()
        own = self._is_correction_valid(), self._gossiper.has_increments
        is_corrected, has_increments = self._gradients.complete(optimizer, is_step=True, value=own) or (False, False)
        mixing = []
        if self._gradients.are_together and not is_look_ahead:
            mixing = self._mixer.begin_step(optimizer, has_increments)
        undo = []
        if is_corrected:
            undo = self._correction.apply(optimizer, is_look_ahead)
        return [*undo, *mixing, self._gossiper.reloads.end_update]

    def _is_correction_valid(self) -> bool:
        """Whether gradients are corrected, and the program has not replaced the weights that this was learned from."""
        return self.group.is_leader and bool(self._correction.share) and not self._gossiper.has_seen_reload()

    def _before_collective(self) -> int:
        """Prepare for a collective, and return the number of the next exchange, or of the step if steps are aligned."""
        if self.plan.aligns_steps:
            return self.steps + self._gossiper.step_offset
        if self.clock.is_shared:
            self.clock.flush()  # a worker that skips batches needs these records to know how far it may skip
        return self._gossiper.pause()

    def _after_collective(self, highest: int) -> None:
        """Continue from the highest number that `_before_collective` has returned on any worker."""
        if self.plan.aligns_steps:
            self._gossiper.step_offset = highest - self.steps
        else:
            self._gossiper.go_on(highest)

    @waiting(Wait.JOINING)
    def _serve_and_pause(self) -> None:
        """Send the training state to joining workers, rejoin, and pause without a timeout while workers are too few."""
        mesh = self._peers.mesh
        is_paused = False
        while True:
            if mesh.members.own.state is State.ACTIVE and self.group.is_leader and not self._joiner.leave_if_stranded():
                self._joiner.serve()
            own = {"is_evicted": mesh.members.own.state is State.JOINING, "must_pause": self._must_pause()}
            reports = self.group.gather("the end of a batch", own, is_patient=True)
            must_pause = reports[0]["must_pause"]  # the leader decides
            if must_pause:
                self._peers.swaps.close()  # a neighbour may wait for an answer
                if not is_paused:
                    self._gossiper.finish()
                    self.pacing.let_others_go_ahead()
                    is_paused = True
                    text = "training pauses until there are %d workers; so far: %d"
                    _log.warning(text, self._settings.min_workers, len(mesh.view.workers))
                self._interrupt()
                self.update_members()
            if any(report["is_evicted"] for report in reports):
                self._same_start = None  # this worker takes the run's state
                self._joiner.join()
            if not must_pause:
                break
            if self.group.is_leader:  # the followers wait for it in the next meeting
                with mesh.changed:
                    mesh.changed.wait(_PAUSE_POLL_SECONDS)
        if is_paused:
            self._exchanges.accept_swaps()

    def _must_pause(self) -> bool:
        mesh = self._peers.mesh
        if len({*mesh.view.workers, mesh.worker}) >= self._settings.min_workers or not self.plan.may_join:
            return False
        # The error may be one that all workers raise. This one must get there too, or it would wait for good.
        for worker, reason in mesh.view.gone.items():
            if reason.startswith(FAILED):
                self._steps_at_failure.setdefault(worker, max(self.steps, self.clock.furthest.steps))
        if any(self.steps < steps + _STEPS_AFTER_FAILURE for steps in self._steps_at_failure.values()):
            return False
        # A worker that is waiting in a collective or has finished needs this one to get there.
        return not self._peers.collectives.awaited and not is_over(mesh)
