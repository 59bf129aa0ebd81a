"""`Node`: one worker of a decentralized run. It knows nothing of Lightning, and is the heart of the package.

    begin            compare the workers, then start the run or join it              gossip/joining/joiner.py
    begin_batch      update the list of workers, and weight them by their speed      gossip/run/roster.py
    gossip           apply the last exchange, and send the neighbours a snapshot     gossip/exchange/gossiper.py
    end_batch        publish this worker's progress                                  gossip/run/clock.py
    between_batches  send the state to joining workers, and rejoin after an eviction
    begin_step       skip what faster workers did, or wait for a straggler           gossip/run/pacing.py
    average          compute the mean of all workers                                 gossip/model/consensus.py

A hand-written loop calls `step` after each batch, which calls all of these but `begin` and `average`. The strategy for
Lightning calls the node from its hooks.

A run "has rounds" if all workers exchange parameters after the same batches. With `pace="own"`, `data="own"` or `decgan
run` it is asynchronous instead: two neighbours exchange whenever both are ready (`gossip/run/mode.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.gossip import EventLog, Exchange, FlatVector, Gossiper, Neighborhood
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.exchange.bandwidth_check import BandwidthCheck
from lightning_decgan.gossip.exchange.corrected import CorrectedExchange, CorrectedRounds
from lightning_decgan.gossip.exchange.correction import Correction
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.isolation import Isolation
from lightning_decgan.gossip.exchange.own_pace import OwnPaceGossiper
from lightning_decgan.gossip.exchange.rounds import uses_fragments
from lightning_decgan.gossip.joining.joiner import Joiner
from lightning_decgan.gossip.joining.training import Training
from lightning_decgan.gossip.model import sameness
from lightning_decgan.gossip.model.codebooks import correct_means, start_together
from lightning_decgan.gossip.model.consensus import Consensus, Lag
from lightning_decgan.gossip.model.layout import Layout, caches
from lightning_decgan.gossip.model.lr_scale import LearningRateScale
from lightning_decgan.gossip.model.memory import check_fits, check_fits_device, whole_model_bytes
from lightning_decgan.gossip.model.optimizers import Optimizers
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.model.weight_copies import moving_along
from lightning_decgan.gossip.run import plain_loop
from lightning_decgan.gossip.run.clock import BatchRecord, Clock, Position
from lightning_decgan.gossip.run.freshness import STALE_MASS, Freshness, FreshnessWatch
from lightning_decgan.gossip.run.pace import share_of
from lightning_decgan.gossip.run.pacing import Pacing
from lightning_decgan.gossip.run.roster import Roster
from lightning_decgan.gossip.run.same_start import SameStart
from lightning_decgan.gossip.run.settings import Settings
from lightning_decgan.gossip.run.sites import Data, Sites
from lightning_decgan.payoff.recorder import Recorder
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.membership.members import State
from lightning_decgan.peers.protocols.busy import busy_with
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.rendezvous.open_run import OpenRun
from lightning_decgan.peers.transport.waits import Wait, waiting
from lightning_decgan.temporary import changed
from lightning_decgan.topology import PowerTopology, merges_well

_log = logging.getLogger("lightning_decgan")

_LOCKSTEP_BATCHES = 2  # after this many consecutive batches with a collective, workers count as running in lockstep
_PAUSE_POLL_SECONDS = 0.25  # how often a paused worker checks whether it can continue


class Node:
    """One worker of a decentralized run, for a plain PyTorch loop under `decgan run` or torchrun.

    Creating a node connects this process to the other workers, and gives the module the first worker's weights. If the
    run has already begun, the node loads the weights, optimizers and schedulers of a running worker. Afterwards
    `torch.distributed` works, and each worker draws different random numbers. With `pace="own"` a slower worker skips
    steps that faster ones have done, provided that the loop counts its steps with `progress`; otherwise all workers
    wait for the slower one.

    Args:
        module: the model to train; for a GAN, a `ModuleList` of both networks.
        optimizers: the optimizers that train the module.
        schedulers: the learning rate schedulers. Your loop steps them; the node does so for the steps that it skips.
        **settings: arguments of `DecentralizedGossipStrategy`: `pace`, `topology`, `compression`, `gossip_every`,
            `outer`, `rounds`, `overlap`, `max_delay`, `buffers`, `seed`, `timeout`, `world_timeout`, `on_failure`,
            `min_workers`, `max_mbit`, `lr_scale`, `data`, `site_weight`, `site_per_worker`, `site_correction`,
            `shared_attributes`, `own_attributes`. A node does not see your data: with `data="own"` all sites have equal
            weight, unless each passes its number of samples as `site_weight`.

    Raises:
        ValueError, TypeError: a setting is not valid.
        PeerError: from any method, if this worker has been evicted for good, or the run has ended without it.

    Example:
        >>> import torch
        >>> model = torch.nn.Linear(2, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with Node(model, [optimizer]) as node:
        ...     while node.progress < 100:
        ...         optimizer.zero_grad()
        ...         model(torch.randn(8, 2)).square().mean().backward()
        ...         optimizer.step()
        ...         node.step()
        >>> node.progress, node.rank, node.world_size
        (100, 0, 1)
    """

    same_start: SameStart | None = None  # a Trainer needs none, as it fetches a checkpoint from the machine that has it

    def __init__(
        self, module: Module, optimizers: Sequence[Optimizer], schedulers: Sequence[Any] = (), **settings: Any
    ) -> None:
        if isinstance(optimizers, Optimizer) or not all(hasattr(optimizer, "param_groups") for optimizer in optimizers):
            raise TypeError(f"optimizers must be a list such as [optimizer], found {type(optimizers).__name__}")
        checked_settings = Settings(**settings)
        self._loop = plain_loop.PlainLoop(module, optimizers, schedulers)
        peers = plain_loop.connect(checked_settings)
        peers.begin_session()
        sites = Sites(peers, checked_settings)
        self._loop.guard(sites)
        sites.start_alike(module)
        self._set_up(self._loop, peers, checked_settings)
        self.sites.publish(Data())
        self.same_start = SameStart(peers, may_skip=checked_settings.pace == "own", counts_steps=False)
        self.same_start.add(parameter for parameter in module.parameters() if parameter.requires_grad)
        self._has_joined = peers.world.is_outside
        self.begin()
        self._next_batch()
        sameness.draw_own_random_numbers(peers.mesh.worker, self.steps)

    @classmethod
    def of(cls, training: Training, peers: Peers, settings: Settings, trained: Iterable[Tensor] = ()) -> Self:
        """Create a node for another front end, which has already given its model the first worker's weights.

        The parameters in `trained` gossip from the start, although their optimizers are not known yet.
        """
        node = cls.__new__(cls)
        node._set_up(training, peers, settings, trained)
        return node

    def _set_up(self, training: Training, peers: Peers, settings: Settings, trained: Iterable[Tensor] = ()) -> None:
        """Build the parts of the node, and check that all workers train the same model with the same settings."""
        self.peers, self.settings, self._training = peers, settings, training
        mesh, _, collectives, swaps = peers
        module = training.modules()[0]
        self.events = EventLog(mesh.worker)
        self.recorder = Recorder(mesh)
        self.sites = Sites(peers, settings)
        self.border = self.sites.border(module)
        self.drift = Drift(self.events)
        self.roster = Roster(mesh, self.events, self.sites.among)
        self.freshness = Freshness()
        self._freshness_watch = FreshnessWatch(self.freshness, mesh, self.roster, self.events, settings.gossip_every)
        self.clock = Clock(mesh, is_shared=False)
        self.consensus = Consensus(training.modules, self.border.kept_buffers)
        self.pacing = Pacing(peers, self.clock, self.roster)
        self._is_progress_read = False  # a hand-written loop can skip steps only if it reads `progress`
        self.topology = settings.make_topology(1 if settings.mode.is_open else mesh.place.workers)
        scale = LearningRateScale(settings.lr_scale, should_log=lambda: peers.world.is_first)
        self.optimizers = Optimizers(module, training.optimizers, scale)
        self.correction = Correction(training.optimizers)
        self.optimizers.correct = self._before_update
        self.interrupt: Callable[[], None] = lambda: None  # called during long waits; may raise
        fixed_border = self.border.between_sites(settings.data == "own")  # the layout must not change when a site joins
        self._layout = Layout(module, self.optimizers, settings.buffers, fixed_border)
        self._layout.trained.update(trained)
        self._open_run = OpenRun.of_this_process()  # None unless `decgan run` has started this process
        self._isolation = Isolation(peers, self.events, settings.gossip_every)
        self._origin = Origin()
        self._joiner = Joiner(self, training, self._origin, self._freshness_watch)
        self._compression = settings.compression
        self._bandwidth_check: BandwidthCheck | None = None  # set while the run may still switch to `Auto`
        is_on_several_machines = len({row.endpoint.machine for row in mesh.view.rows.values()}) > 1
        if is_on_several_machines and settings.may_compress and settings.overlap and settings.outer is None:
            if settings.mode.has_rounds:
                self._bandwidth_check = BandwidthCheck(mesh)
            else:  # such a run is not repeatable in any case
                self._compression = Auto()
        self._batches_with_collectives = 0  # counts consecutive batches only
        self._steps_before_batch = 0
        self._collective_seconds_before_batch = 0.0
        try:
            vector = self._layout.follow()
            if mesh.place.workers > 1 or settings.mode.is_open:
                check_fits(vector, training.optimizers())
                has_fragments = uses_fragments(self._compression, settings.rounds, settings.outer)
                check_fits_device(vector, training.optimizers(), has_fragments)
            lines = [*self.sites.describe_module(module), *(f"gossips {name}" for name in vector.names)]
            lines += [f"topology: {self.topology.describe()}", *settings.describe(), *training.describe()]
            lines += [f"optimizer {type(optimizer).__name__}" for optimizer in training.optimizers()]
            code_digests = sameness.digest_code(module) if settings.mode.is_open else {}
            sameness.compare_workers(collectives, lines, code_digests)
        except BaseException:
            self.optimizers.close()
            raise
        self._about = {"description": lines, "code": code_digests}  # a joining worker compares itself with this
        mesh.tell(work=sameness.digest_lines(lines))
        gossiper_class = Gossiper if settings.mode.has_rounds else OwnPaceGossiper
        self.gossiper = gossiper_class(
            vector, self._make_exchange(vector), settings.overlap, settings.gossip_every, settings.max_delay
        )
        collectives.outlive_losses = settings.on_failure == "continue" or settings.mode.is_open
        collectives.only_root_waits = False
        collectives.before = self._before_collective
        collectives.after = self.gossiper.go_on
        swaps.open(settings.mode.has_rounds)

    def _make_exchange(self, vector: FlatVector) -> Exchange:
        """Create the object that sends the tensors in `vector` to the neighbours and averages them with theirs.

        It uses the current compression, and is synchronous or asynchronous as the mode of the run requires.
        """
        settings, roster, worker = self.settings, self.roster, self.peers.mesh.worker
        self.peers.mesh.limits.model_bytes = whole_model_bytes(self._training.modules(), vector)
        topology, rounds = self.topology, settings.rounds
        if settings.mode.has_rounds and merges_well(topology, rounds):  # t rounds as one, with the weights of W^t
            topology, rounds = PowerTopology(topology, rounds), 1
        if self._may_use_auto:
            self._origin.follow(vector)
        everybody = Neighborhood(worker, topology, roster.everybody)
        count_swap = partial(self.recorder.count_swap, weights=sum(tensor.numel() for tensor in vector.tensors))
        encoding = self._compression, settings.outer, settings.seed
        options = self.peers.swaps, rounds, *encoding, self.drift, self._origin, count_swap, self.optimizers.momentum
        if settings.mode.has_rounds:
            return CorrectedRounds(self.correction, vector, everybody, *options)
        fast_workers = Neighborhood(worker, topology, roster.fast)
        return CorrectedExchange(
            self.correction,
            lambda: roster.weighting,
            fast_workers,
            vector,
            everybody,
            *options,
            freshness=self.freshness,
        )

    # ---- for a hand-written loop ----

    @property
    def progress(self) -> int:
        """The number of steps that the run has done, including those that this worker has skipped."""
        self._is_progress_read = True
        return self.steps

    @property
    def rank(self) -> int:
        """This worker's rank among the present workers; rank 0 should log and save. It changes only in `step`."""
        return self.peers.world.rank

    @property
    def world_size(self) -> int:
        """How many workers take part. It changes only in `step`."""
        return self.peers.world.size

    def step(self, samples: int = 1) -> None:
        """Gossip, and begin the next step. Call this after each batch, when all optimizers have stepped.

        Args:
            samples: the size of the batch. It matters only if workers have different batch sizes.
        """
        self._loop.steps += 1
        self.gossip()
        self.end_batch(samples)
        self._next_batch()

    def correct_gradients(self, optimizer: Optimizer, scaler: Any = None) -> None:
        """Correct the gradients for this site's data now, and not in the step. Call this before you clip them.

        Args:
            optimizer: the optimizer that is about to step.
            scaler: a `GradScaler` that has not unscaled these gradients yet, if any.
        """
        if self._is_correction_valid():
            one = torch.ones((), device=self.gossiper.vector.device)
            self.correction.subtract(optimizer, None if scaler is None else scaler.scale(one))

    def _next_batch(self) -> None:
        self.begin_step(self._loop)

    def average(self) -> None:
        """Give the module the mean of all workers; all must call this at the same `progress`."""
        if self.same_start is not None:
            self.same_start.tell(self._training.optimizers())
        with self.gossiper.reloads.updating():
            with changed(self.consensus, is_for_good=True):
                self.take_average()
            # On a thin line the mean reaches some workers much later. They would not get it from one that has exited.
            self.peers.collectives.gather_values("the end of an average", None)
            if self.same_start is not None:
                self.same_start.check()
            with moving_along(self.optimizers.copies):
                self.consensus.apply()
        self.consensus.forget()

    def state_dict(self) -> dict[str, Any]:
        """Return what this worker needs to resume: the state of the module, optimizers, schedulers and gossip.

        The result holds only tensors and plain values. The tensors are not copied, so further training changes them.
        """
        gossip = self.gossiper.state_dict() if self.settings.mode.has_rounds else None
        return {
            **self._loop.state_dict(),
            "worker": self.peers.mesh.worker,
            "workers": self.world_size,
            "gossip": gossip,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from the `state_dict` of any worker; all workers must call this before the first step.

        A worker that has joined a run in progress has received a newer state, and takes only what stays at its site.
        """
        if self._has_joined:
            self.border.load_own_part(state["state_dict"])
            return
        self._loop.load_state_dict(state)
        if self.same_start is not None:
            self.same_start.tell(self._loop.optimizers(), self._loop.steps)
        # The gossip is resumed only if every worker has got its own state, from a run of the same size.
        worker = self.peers.mesh.worker
        is_own_state = state["gossip"] and (state["worker"], state["workers"]) == (worker, self.world_size)
        if all(self.peers.collectives.gather_values("load_state_dict", bool(is_own_state)).values()):
            self.resume(state["gossip"])
        self._next_batch()
        sameness.draw_own_random_numbers(self.peers.mesh.worker, self.steps)

    def close(self) -> None:
        """End the training, and give the module the mean of all workers. All workers must call this."""
        try:
            self.end()
            self.average()
            self.drift.see_end(self.steps)
        finally:
            self.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self.close()
        else:
            self.peers.mesh.error_name = type(error).__name__ if isinstance(error, Exception) else ""
            self.release()

    # ---- for front ends ----

    @property
    def steps(self) -> int:
        """The same number as `progress`, but reading it does not tell the node that the loop can skip steps."""
        return self.gossiper.totals.steps

    def begin(self, is_resumed: bool = False) -> None:
        """Start the training; a worker that arrives after the run has begun joins it here."""
        mesh, session = self.peers.mesh, self.peers.mesh.session
        module = self._training.modules()[0]
        self.consensus.trained = {id(parameter) for parameter in module.parameters() if parameter.requires_grad}
        self.peers.collectives.is_by_moment = self.clock.is_shared = not self.settings.mode.has_rounds
        self.recorder.begin()
        mesh.on("about", lambda message: message.head == session and self._about)
        if self._open_run is not None:
            self._open_run.note_end(False)
        if self._may_use_auto and not is_resumed:  # hooks may have set the weights since this node was made
            self._origin.take(self.gossiper.vector)
        if mesh.members.own.state is State.JOINING:
            self._joiner.join(self._about)
        if not is_resumed:
            self.gossiper.exchange.begin_outer_step()
        # An outer step moves the mean when its exchange is applied, and `Auto` may let exchanges finish late.
        self.gossiper.may_be_late |= self.settings.outer is not None or self._may_use_auto
        self._watch_updates()
        self.gossiper.begin_timing()

    def resume(self, state: Mapping[str, Any], common: Mapping[str, Any] | None = None) -> None:
        """Resume the gossip from the result of `gossiper.state_dict`; all workers must call this.

        Args:
            state: this worker's saved gossip state.
            common: model weights that all workers have, such as the checkpoint's average. With `compression="auto"`,
                two neighbours send differences from a shared reference, and a new reference starts at these weights.
        """
        # The tensors that gossiped when the checkpoint was written must do so again, or its state would not fit.
        self._layout.also = state.get("names", caches(self._training.modules()[0]))
        self._layout.with_codebooks = "codebooks" in state
        self._follow_layout()  # a callback may have unfrozen parameters by now
        # A learning rate search may have advanced the round counter.
        self.peers.swaps.open(self.settings.mode.has_rounds)
        self._assign_codebook_restarts()
        if self._may_use_auto and common is not None:
            self._origin.take(self.gossiper.vector, common)
        if self._bandwidth_check is not None and state["exchange"].get("is_auto"):
            self._switch_to_auto()
        mismatch = self.gossiper.load_state_dict(state)
        self._layout.with_codebooks = True
        # After this collective all workers continue with the same exchange number.
        mismatch = max(self.peers.collectives.gather_values("resuming", mismatch).values())
        if mismatch and self.peers.world.is_first:
            _log.warning(
                "the checkpoint was written with %s, so the exchange of parameters between workers starts afresh."
                " The weights, the optimizers and the step count are resumed as usual",
                mismatch,
            )

    def begin_step(self, loop: plain_loop.PlainLoop) -> None:
        """Start the next step of a hand-written loop: skip steps or wait for stragglers, then call `begin_batch`."""
        self.gossiper.totals.steps = loop.steps
        if not self.settings.mode.has_rounds:
            self.between_batches()
            if skipped_records := self.pacing.choose((0, loop.steps)):  # the loop has a single epoch, number 0
                loop.move_to(skipped_records[-1])
                self.gossiper.totals.steps = loop.steps
            self.wait_for_stragglers()
            if self.roster.stays_slower and not self._is_progress_read:
                detail = (
                    "all workers wait for this slower one, which cannot skip steps because the training loop counts"
                    " them itself. Read the step count from `node.progress` (or `fabric.strategy.progress`) instead"
                )
                self.events.add_once("pace", self.steps, None, detail)
        self.begin_batch((0, loop.steps + 1))

    def begin_batch(self, position: Position) -> None:
        """Start a batch; `position` is its epoch and its number within that epoch, counted from 1."""
        world, collectives = self.peers.world, self.peers.collectives
        world.enter((*position, 0))
        self.follow_members()
        self._assign_codebook_restarts()
        if not self.settings.mode.has_rounds and self.settings.pace == "equal":
            collectives.gather_values("the beginning of a batch", None)  # a barrier
        self.optimizers.is_training, self.optimizers.steps = True, self.steps
        self.optimizers.scale.steps = self.steps
        if self._has_weights:
            self.optimizers.pace_factor = self.roster.weight.factor
            self.optimizers.scale.workers = self.roster.effective_workers
        else:
            self.optimizers.pace_factor = 1.0
            self.optimizers.scale.workers = len(world.workers)
        self.roster.stopwatch.start(self.gossiper.vector.device)
        self._steps_before_batch = self.steps
        self._collective_seconds_before_batch = collectives.seconds

    def gossip(self) -> None:
        """Apply the last exchange and start the next one. Call this when all optimizers have stepped."""
        if self.same_start is not None:  # a scaler may have skipped the step, or the loop updates the weights itself
            self.same_start.tell(self._training.optimizers(), has_trained=True)
        self.optimizers.look_for_copies()
        self._follow_layout()
        if not self.steps:
            start_together(self._layout.codebooks.values(), self.peers.collectives)
        self._switch_to_auto_if_needed()
        self.correction.end_batch(self._corrected_share, self.peers.mesh.view.workers)
        self.freshness.count_step(self.optimizers.pace_factor)
        self.gossiper.step()
        if self.same_start is not None:
            self.same_start.check()
        self.optimizers.momentum.end_batch()
        self._freshness_watch.follow(self.steps)
        self._isolation.see_batch(self.steps, self.gossiper.totals.swaps)
        # A failure of any worker must stop all, and a wait checks only the workers that it waits for.
        self.peers.mesh.check()

    def end_batch(self, samples: float, record: BatchRecord | None = None, is_urgent: bool = False) -> None:
        """Record the time of a batch and publish this worker's progress. Call this after all hooks of the batch.

        Args:
            samples: the size of the batch.
            record: the progress to publish, if the front end has more to report than `Training.batch_record` returns.
            is_urgent: send the batch record at once, because this worker is about to wait for the others.
        """
        collectives, roster = self.peers.collectives, self.roster
        self.optimizers.is_training = False
        if self._open_run is not None:
            self._open_run.note_batch(self.steps)
        has_stepped = self.steps > self._steps_before_batch
        waited_seconds = collectives.seconds - self._collective_seconds_before_batch
        roster.stopwatch.stop(samples, self.steps if has_stepped else None, waited_seconds)
        self.recorder.count_batch(samples, has_stepped)
        call, moment = collectives.last
        if moment == self.peers.world.moment:  # the last collective was called in this batch
            self._batches_with_collectives += 1
        else:
            self._batches_with_collectives = 0
        loop_counts_steps = isinstance(self._training, plain_loop.PlainLoop) and not self._is_progress_read
        roster.may_skip = self._batches_with_collectives < _LOCKSTEP_BATCHES and not loop_counts_steps
        enters_lockstep = self._batches_with_collectives == _LOCKSTEP_BATCHES
        if enters_lockstep and self.settings.pace == "own" and self.peers.world.is_first:
            detail = f"the program calls {call} in its batches, so all workers wait for the slowest"
            self.events.add_once("pace", self.steps, None, detail)
        if not self.settings.mode.has_rounds and not self.peers.world.is_outside:
            self.clock.publish(record or self._training.batch_record(), is_urgent)

    def between_batches(self) -> None:
        """Send the state to joining workers, and rejoin after an eviction.

        Call this between two batches if the run is asynchronous (`pace="own"`, `data="own"` or `decgan run`).
        """
        self._serve_and_pause()
        if self.peers.mesh.members.own.state is State.JOINING:
            self.same_start = None  # this worker takes the run's state
            self._joiner.join()
        self.pacing.note_progress(self.steps)

    def wait(self, ready: Callable[[], object], missing: Callable[[], Iterable[int]], purpose: str) -> None:
        """Wait between two batches, calling `between_batches` when needed; see `Mesh.wait` for the arguments."""
        mesh = self.peers.mesh

        def has_work() -> bool:
            """Whether this worker must rejoin the run, or a joining worker has asked it for the training state."""
            self.interrupt()
            row = mesh.members.own
            return row.state is State.JOINING or (row.state is State.ACTIVE and bool(mesh.inbox["copy"]))

        while mesh.wait(lambda: "ready" if ready() else has_work(), missing, purpose) != "ready":
            self.between_batches()

    def announce_first_batch(self) -> None:
        """Tell the others from which batch on this joining worker takes part, and wait until the run is there."""
        self._joiner.announce_first_batch()

    def wait_for_stragglers(self, or_until: Callable[[], bool] = lambda: False) -> None:
        """Wait until no worker that must train every step is too far behind this one, or until `or_until()` is true."""
        self.pacing.note_progress(self.steps)
        if self.pacing.stragglers():
            self.clock.flush()
            self.wait(lambda: not self.pacing.stragglers() or or_until(), self.pacing.stragglers, "to catch up")

    def gossip_while_idle(self) -> None:
        """Keep this worker's weights near the others' while it has no data to train on."""
        steps = self.steps
        self.gossiper.step()
        self.gossiper.totals.steps = steps  # no batch was trained

    @property
    def lag(self) -> Lag:
        """How many steps this worker has missed since the last mean."""
        if not self.settings.mode.has_rounds and not self._freshness_watch.counts_in_mean():
            return Lag.STALE
        if not self.pacing.has_skipped:
            return Lag.NONE
        return Lag.STEADY if self.roster.skips else Lag.PAST

    def take_average(self) -> None:
        """Compute the mean of all workers and store it in `consensus`; all workers must call this."""
        with waiting(Wait.MEANS):
            self._take_average()
        self.recorder.flush()

    def _take_average(self) -> None:
        swaps, has_rounds = self.peers.swaps, self.settings.mode.has_rounds
        if not has_rounds:
            swaps.close()
        self.gossiper.settle()
        mass = self.roster.weight.mass if self._has_weights else 1.0
        if not has_rounds:
            self._freshness_watch.compare(self.steps)
        lag, self.pacing.has_skipped = self.lag, False
        if lag is Lag.STALE:
            mass *= STALE_MASS
            _log.warning(
                "this worker's weights have not caught up with the others', so the mean replaces them, and what it has"
                " trained since it joined or woke does not count"
            )
        self.consensus.gossiped = {*map(id, self._layout.tensors().values())}
        world, bytes_a_second = self.peers.world, self.roster.bandwidth_for(self.gossiper.vector.size_bytes)
        with busy_with("averaging the models of all workers", self.settings.mode.is_open):
            is_new = self.consensus.take(self.peers.collectives, mass, lag, bytes_a_second, self._references())
        if is_new:
            correct_means(self._layout.codebooks.values(), self.consensus.means, self.peers.collectives)
        if world.moment == (LAST, LAST, 0) and (world.is_outside or {*world.workers} - {*world.present()}):
            _log.warning("workers were disconnected during the last mean, so their final weights may differ")
        if not has_rounds:
            swaps.open(has_rounds)
        if world.is_first and is_new:
            distances = self.consensus.distances()
            not_gossiped = distances.keys() - {*self.gossiper.vector.names, *self._layout.names_of_codebooks()}
            self.drift.see_average(self.steps, self.consensus.relative_distance or 0.0, distances, not_gossiped)
        self.consensus.settle()

    def follow_members(self) -> None:
        """Record which workers have joined or left; raises `WorkerLost` if the run cannot continue after a loss."""
        mesh, _, collectives, _ = self.peers
        collectives.check_losses()
        has_changed = self.roster.note_changes(self.steps)
        remaining = len(mesh.view.workers)
        if has_changed and remaining < self.settings.min_workers and not self.settings.mode.is_open:
            raise WorkerLost(f"{remaining} workers are left, fewer than min_workers={self.settings.min_workers}")
        if self.roster.is_due and not self.settings.mode.has_rounds:
            self._publish_status()
        if self._open_run is not None:
            self._open_run.follow(mesh)

    def end(self) -> None:
        """Announce that this worker has trained its last batch, so that no further worker joins."""
        self.optimizers.is_training = False
        if self.clock.is_shared:
            self.clock.flush()
            self.pacing.let_others_go_ahead()
        self.peers.world.enter((LAST, LAST, 0))
        self.recorder.flush()
        self.peers.mesh.tell(over=self.peers.mesh.session)
        if self._open_run is not None:
            self._open_run.note_end(True)

    def release(self) -> None:
        """Stop gossiping, also after an error."""
        self.optimizers.close()
        self.pacing.let_others_go_ahead()
        self.clock.close()
        for codebook in self._layout.codebooks.values():
            codebook.follow(is_first=True)
        self.gossiper.close()
        self.correction.begin_anew()  # frees its memory
        self.peers.swaps.close()
        self.gossiper.vector.leave_device()
        self.peers.collectives.forget_gossip()
        self.recorder.close()

    # ---- internals ----

    @property
    def _has_weights(self) -> bool:
        """Whether workers are weighted by their speeds or their sites, rather than equally."""
        return self.settings.pace == "own" or self.roster.has_sites

    @property
    def _corrected_share(self) -> float:
        """This worker's share in the training if its gradients are corrected for its site's data, else 0."""
        mesh = self.peers.mesh
        if len(mesh.view.workers) <= 1 or not self.settings.corrects(self.roster.has_sites):
            return 0.0
        if self.settings.mode.has_rounds:
            return 1 / len(mesh.view.workers)
        return share_of(mesh.worker, self.roster.weighting.weights)

    def _before_update(self, optimizer: Optimizer) -> list[Callable[[], None]]:
        """Prepare for an optimizer's step, whose closure has run; returns what to call after the step."""
        if torch.compiler.is_compiling():
            return [*map(torch.compiler.disable, torch.compiler.disable(self._before_update)(optimizer))]
        if self.same_start is not None:
            self.same_start.tell([*self._training.optimizers(), optimizer])
        self.gossiper.reloads.begin_update()
        undo = self.correction.apply(optimizer) if self._is_correction_valid() else []
        return [*undo, self.gossiper.reloads.end_update]

    def _is_correction_valid(self) -> bool:
        """Whether gradients are corrected, and the program has not replaced the weights that this was learned from."""
        return bool(self.correction.share) and not self.gossiper.has_seen_reload()

    def _before_collective(self) -> int:
        """Prepare for a collective, and return the number of the next exchange."""
        if self.clock.is_shared:
            self.clock.flush()  # a worker that skips batches needs these records to know how far it may skip
        return self.gossiper.pause()

    def _follow_layout(self) -> None:
        """Replace the vector and the exchange if other tensors gossip now, as after a layer was unfrozen."""
        vector = self._layout.follow(self.gossiper.vector)
        if vector is not self.gossiper.vector:
            self.gossiper.finish()  # the next outer step must start from the parameters with these increments applied
            self.gossiper.vector, self.gossiper.exchange = vector, self._make_exchange(vector)
            self.consensus.gossiped = {*map(id, vector.tensors)}

    @property
    def _may_use_auto(self) -> bool:
        """Whether the compression is `Auto`, or may still be switched to it."""
        return isinstance(self._compression, Auto) or self._bandwidth_check is not None

    def _watch_updates(self) -> None:
        self.consensus.gossiped = {*map(id, self.gossiper.vector.tensors)}
        self.consensus.watch()

    def _references(self) -> dict[str, dict[str, Tensor]] | None:
        """Return the weights that the others may know too, or None if the compression asks for an exact mean."""
        if not isinstance(self._compression, Auto):
            return None
        self.gossiper.wait()  # an exchange in flight moves the point
        return {"origin": self._origin.tensors, "point": self.gossiper.exchange.only_point()}

    def _switch_to_auto_if_needed(self) -> None:
        """Switch to `Auto` if exact messages take longer than a step on any worker's link."""
        if (check := self._bandwidth_check) is None:
            return
        gossiper, exchange = self.gossiper, self.gossiper.exchange
        neighbors = exchange.neighborhood.weights(gossiper.number * exchange.rounds)
        if check.is_too_slow(neighbors, exchange.rounds * gossiper.vector.size_bytes, gossiper.step_seconds):
            if self.peers.world.is_first:
                check.tell_user()
            self._switch_to_auto()

    def _switch_to_auto(self) -> None:
        self.gossiper.finish()
        self.gossiper.vector.free_device_memory()
        self._compression, self._bandwidth_check = Auto(), None
        self._renew_exchange()

    def _renew_exchange(self) -> None:
        self.gossiper.exchange = self._make_exchange(self.gossiper.vector)

    def _assign_codebook_restarts(self) -> None:
        """Tell the codebooks whether this worker has rank 0, as only that worker restarts unused codes."""
        for codebook in self._layout.codebooks.values():
            codebook.follow(self.peers.world.is_first)

    def _publish_status(self) -> None:
        """Publish this worker's speed and distance from its neighbours, and recompute the averaging weights."""
        report = self.gossiper.last_report
        if report is not None and report.neighbor_distance is not None:
            self.peers.mesh.note(distance=report.neighbor_distance)
        self.roster.report(self.steps)
        self.sites.log_changes()

    def _see_line(self, bytes_a_second: float) -> None:
        """Let all machines judge this joining worker's line, unless its data is reason enough to take part."""
        self._publish_status()  # this also reads the others' speeds
        weights = sum(tensor.numel() for tensor in self.gossiper.vector.tensors)
        if weights and self.roster.step_seconds and not self.sites.is_private:
            bits = 8 * bytes_a_second * self.roster.step_seconds / weights
            self.recorder.publish_line(bits, mbit=8e-6 * bytes_a_second)

    @waiting(Wait.JOINING)
    def _serve_and_pause(self) -> None:
        """Send the training state to joining workers, and pause without a timeout while there are too few workers."""
        mesh = self.peers.mesh
        is_paused = False
        while True:
            if mesh.members.own.state is State.ACTIVE:
                self._joiner.serve()
            has_enough_workers = len({*mesh.view.workers, mesh.worker}) >= self.settings.min_workers
            if has_enough_workers or not self.settings.mode.is_open:
                break
            if self.peers.collectives.awaited or is_over(mesh):
                break  # another worker is waiting in a collective or has finished, and needs this one to get there
            self.peers.swaps.close()  # a neighbour may wait for an answer
            if not is_paused:
                self.gossiper.finish()
                self.pacing.let_others_go_ahead()
                is_paused = True
                wanted = self.settings.min_workers
                _log.warning("training pauses until there are %d workers; so far: %d", wanted, len(mesh.view.workers))
            self.interrupt()
            self.follow_members()
            if mesh.members.own.state is State.JOINING:
                self._joiner.join()
            with mesh.changed:
                mesh.changed.wait(_PAUSE_POLL_SECONDS)
        if is_paused:
            self.peers.swaps.open(has_rounds=False)
