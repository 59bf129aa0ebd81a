"""`Parts`: builds and connects what one worker consists of. Only the engine's own classes see these parts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.engine.averager import Averager
from lightning_decgan.engine.broadcasts import Broadcasts
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.costs import Recorder, SlowMachine
from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.engine.gradients import Gradients
from lightning_decgan.engine.influence import Influence
from lightning_decgan.engine.mixing import Mixer
from lightning_decgan.engine.replicas import Replicas
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.gossip import EventLog
from lightning_decgan.gossip.averaging.consensus import Consensus
from lightning_decgan.gossip.correction.correction import Correction
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.isolation import Isolation
from lightning_decgan.gossip.exchange.stall import StallWarning
from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.model.layout import Layout
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.progress.clock import Clock
from lightning_decgan.gossip.progress.freshness import Freshness, FreshnessWatch
from lightning_decgan.gossip.progress.lag_limit import LagLimit
from lightning_decgan.gossip.progress.pacing import Pacing
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.rendezvous.elastic import current_launcher


class Parts:
    """The parts of one worker. Building them checks that all workers train the same model with the same settings.

    `before_update` prepares an optimizer's step (see `Optimizers`), and `Engine` describes the other arguments.

    Attributes:
        about: the description with which a joining worker compares itself.
    """

    def __init__(
        self,
        training: Training,
        connection: Connection,
        *,
        plan: Plan | None,
        trained: Iterable[Tensor],
        own_buffers: Collection[int],
        interrupt: Callable[[], None],
        same_start: SameStart | None,
        before_update: Callable[[Optimizer, bool], list[Callable[[], None]]],
    ) -> None:
        peers = self.peers = connection._peers
        settings = self.settings = connection._settings
        self.training = training
        self.plan = plan or settings.plan
        self.interrupt = interrupt
        self.same_start = same_start
        self.launcher = current_launcher()
        mesh, world, collectives, _ = peers
        module = training.modules()[0]

        # What is reported to the user.
        self.events = EventLog(mesh.worker, is_follower=lambda: not self.group.is_leader, label=mesh.label)
        self.recorder = Recorder(mesh, self.events)
        self.isolation = Isolation(peers, self.events, settings.gossip_every)
        self.stall_warning = StallWarning(mesh, settings, self.events)
        self.slow_machine = SlowMachine(mesh, self.events, speaks=lambda: self.sites.is_first_of_machine)

        # Who takes part, and how far each has come.
        self.sites = Sites(peers, settings)
        self.group = Group(collectives, interrupt)
        mesh.note(group=None)
        self.roster = Roster(mesh, self.events, self.sites.among)
        self.influence = Influence(peers, settings, self.group, self.roster)
        lag_limit = LagLimit(mesh)
        self.clock = Clock(mesh, is_shared=False, on_record=lag_limit.follow)
        self.pacing = Pacing(peers, self.clock, self.roster, lag_limit)
        self.freshness = Freshness()
        self.freshness_watch = FreshnessWatch(self.freshness, mesh, self.roster, self.events, settings.gossip_every)

        # The model, and what moves it.
        self.sharing = self.sites.sharing(module)
        kept_buffers = self.sites.sharing_in_training(module).kept_buffers
        self.correction = Correction(training.optimizers)
        self.drift = Drift(self.events, has_sites=lambda: bool(self.correction.share))
        self.optimizers = Optimizers(
            module,
            training.optimizers,
            settings.lr_scale,
            slow_momentum=settings.slow_momentum,
            damping=self.correction.damping,
            should_log=lambda: world.is_first,
            before_update=before_update,
            before_clipping=self.correction.lend,
        )
        self.gradients = Gradients(self.group, module, lambda: self.optimizers.is_training)
        # The layout must not change when a site joins.
        fixed_sharing = self.sharing.between_sites(settings.data == "own")
        self.layout = Layout(module, self.optimizers, settings.buffers, fixed_sharing, trained)
        try:
            self.exchanges = Exchanges(
                training,
                peers,
                settings,
                layout=self.layout,
                group=self.group,
                roster=self.roster,
                freshness=self.freshness,
                optimizers=self.optimizers,
                correction=self.correction,
                drift=self.drift,
                recorder=self.recorder,
            )
            self.gossiper = self.exchanges.gossiper
            self.about = self._compare_workers(module)
        except BaseException:
            self.optimizers.close()
            self.layout.trained.close()
            raise
        self.replicas = Replicas(self.group, self.gradients, self.exchanges, self.optimizers, self.freshness)
        self.mixer = Mixer(self.exchanges, self.optimizers, self.group, self.replicas)
        self.broadcasts = Broadcasts(module, peers, self.sites, self.layout, self.group, self.roster, own_buffers)
        self.consensus = Consensus(training.modules, kept_buffers, self.broadcasts)
        self.averager = Averager(
            self.consensus,
            peers,
            settings,
            exchanges=self.exchanges,
            group=self.group,
            roster=self.roster,
            pacing=self.pacing,
            freshness_watch=self.freshness_watch,
            drift=self.drift,
        )

    def _compare_workers(self, module: Module) -> dict[str, Any]:
        """Raise an error if the workers differ; returns the description with which a joining worker compares itself."""
        training = self.training
        settings = self.settings
        layers = dict(module.named_modules(prefix="self"))
        lines = [
            *self.sites.describe_module(module),
            *self.layout.describe(),
            f"topology: {self.exchanges.topology.describe()}",
            *settings.describe(),
            *training.describe(),
            *consistency.declared_texts(layers, self.sharing.between_sites(settings.data == "own")),
            *(f"optimizer {type(optimizer).__name__}" for optimizer in training.optimizers()),
        ]
        code_digests = {}
        if settings.plan.may_join:
            code_digests = consistency.digest_code(module)
        consistency.compare_workers(self.peers.collectives, lines, code_digests)
        self.peers.mesh.tell(work=consistency.digest_lines(lines))
        return {"description": lines, "code": code_digests}

    @property
    def steps(self) -> int:
        """The number of steps that the run has done, including those that this worker has skipped."""
        return self.gossiper.totals.steps

    def allow_skipping(self) -> None:
        """Change the plan, so that slower workers skip steps."""
        self.plan = replace(self.plan, may_skip=True)

    def forget_start(self) -> None:
        """Stop comparing the workers' starts, because this worker takes the run's state."""
        self.same_start = None

    def publish_status(self) -> None:
        """Publish this worker's step, speed and distance from its neighbours, and recompute the averaging weights."""
        if (distance := self.drift.distance) is not None:
            self.peers.mesh.note(distance=distance)
        if not self.plan.weighs_by_work:
            self.roster.publish_speed(self.steps)
            return
        self.roster.report(self.steps)
        self.sites.log_changes()

    def watch_updates(self) -> None:
        """Start anew to look for tensors that change without gossiping, such as moving averages."""
        self.note_gossiping_tensors()
        self.consensus.inventory.watch()

    def note_gossiping_tensors(self) -> None:
        """Tell the mean which tensors gossip."""
        self.consensus.inventory.gossiped = {*map(id, self.gossiper.vector.all_tensors().values())}

    def close(self) -> None:
        """Remove the parts' hooks, end their threads, and free their memory."""
        self.optimizers.close()
        self.gradients.close()
        self.layout.trained.close()
        self.group.close()
        self.pacing.let_others_go_ahead()
        self.clock.close()
        for codebook in self.layout.codebooks.values():
            codebook.follow(is_first=True)
        self.gossiper.close()
        self.correction.begin_anew()  # frees its memory
        self.peers.swaps.close()
        self.gossiper.vector.leave_device()
        self.peers.swaps.memory.free()
        self.peers.collectives.forget_gossip()
        self.recorder.close()
