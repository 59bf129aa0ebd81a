"""The state that all parts of the strategy share: the module, the other workers, and the stage of the `fit`."""

from __future__ import annotations

import enum
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.utils._pytree import tree_leaves

from lightning_decgan.compat.lightning_api import SIGTERMException, TrainerFn, set_rank_zero
from lightning_decgan.engine.connection import Connection, connect
from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.directory import Directory
from lightning_decgan.gossip.seeding.generators import drawing_from
from lightning_decgan.gossip.seeding.seeds import RandomNumbers
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.policy import SharingPolicy
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.peers.protocols.world import World
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.peers.rendezvous.launcher import Launcher
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.strategy.data import own_data
from lightning_decgan.strategy.data.resume import DataOrder
from lightning_decgan.strategy.data.samplers import sampler_of
from lightning_decgan.strategy.introspection.access_tracking import AccessTracker
from lightning_decgan.strategy.introspection.hooks import named_callbacks
from lightning_decgan.strategy.traits import Traits, combined, own_traits
from lightning_decgan.topology import Topology


class Stage(enum.Enum):
    """The stage that a `fit` has reached."""

    #: Before the training. Tuner trains here, with all workers in step.
    SETUP = enum.auto()
    TRAINING = enum.auto()
    #: The last batch is done.
    OVER = enum.auto()


def _batches_begun(progress: Any) -> int:
    """Return how many batches of the current epoch have begun, by Lightning's batch progress."""
    if progress.is_last_batch:  # a loader without a length is asked for its first batch before the counter is reset
        return 0
    return progress.current.ready


class Run:
    """One worker's shared state across the runs of a Trainer. Pickling it leaves out connections and threads.

    The strategy's parts read the attributes, and the methods under "a Trainer's call" change them, in that order.

    Attributes:
        settings: the gossip settings.
        module: the LightningModule, once the Trainer has one.
        topology: the topology for all workers that the launcher starts, once the Trainer knows their number.
        engine: the `Engine` of the current or last `fit`.
        draws: decides on the random numbers of the current `fit`.
        stage: the stage of the current `fit`; None outside of a `fit`.
        is_training: true from `on_train_start` until the `fit` is torn down.
        workers_in_setup: the world size if the user's `setup` has read it and the rank; otherwise 0.
        is_in_setup: whether the `setup` hooks run.
        traits: those of all workers' programs that lead to collectives.
        data_order: tracks the position of the training loaders, for resuming.
        accesses: records whether the user's code has read the epoch length or a rank.
        reported_length: the epoch length that is reported to the user's code on all sites; None until this `fit` has a
            training loader.
        before_batch: called before each batch.
        may_requeue: whether SLURM's requeue signal is handled, which may save a checkpoint during a validation.
        fixed_sharing: replaces `sharing` while something is prepared for workers that have not come yet.
        until_return: holds what is undone when the current call of the Trainer returns or raises.
        on_members: called during the training, when workers may have come or gone.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.module: Any = None
        self._connection: Connection | None = None
        self.topology: Topology | None = None
        self.engine: Engine | None = None
        self.draws: RandomNumbers | None = None
        self.stage: Stage | None = None
        self.is_training = False
        self.workers_in_setup = 0
        self.data_order = DataOrder(seen=int)  # `int()` is 0: no batch is done. Unlike a lambda, it can be pickled.
        self.is_in_setup = False
        self.traits = Traits()
        self.accesses = AccessTracker()
        self.reported_length: int | None = None
        self._read_own_checkpoint: Callable[[], dict[str, Any]] = dict
        self.before_batch: Callable[[], object] = bool
        self.may_requeue = False
        self.fixed_sharing: SharingPolicy | None = None
        self.until_return = ExitStack()
        self.on_members: Callable[[], object] = bool  # does nothing, and can be pickled
        self._situation: tuple[Any, ...] = ()  # all that the last `update_members` has depended on

    def __getstate__(self) -> dict[str, Any]:
        left_out = {"_connection": None, "engine": None, "draws": None, "stage": None, "before_batch": bool}
        anew = {"data_order": DataOrder(seen=int), "until_return": ExitStack(), "_situation": ()}
        return vars(self) | left_out | anew

    # ---- a Trainer's call ----

    def plan_topology(self, workers: int) -> None:
        """Build the topology for the workers that the launcher will start."""
        self.topology = self.settings.make_topology(workers)

    def take_module(self, module: Any) -> None:
        """Record the LightningModule of this call."""
        self.module = module

    def prepare_fit(self) -> None:
        """Forget the training loaders of the last `fit`."""
        self.data_order = DataOrder(partial(_batches_begun, self.trainer.fit_loop.epoch_loop.batch_progress))
        self.reported_length = None

    def connect(self, workers: int, find_place: Callable[[], Place], check_workers: Callable[[], None]) -> None:
        """Connect to the other workers, with the arguments of `engine.connection.connect`."""
        self._connection = connect(self.settings, workers, find_place, check_workers=check_workers)

    def begin_setup_hooks(self) -> None:
        """Record that the user's `setup` hooks run."""
        self.is_in_setup = True

    def end_setup_hooks(self) -> None:
        """Record that they have returned, and whether they may have split the data by rank."""
        world = self.world
        self.is_in_setup = False
        self.workers_in_setup = len(world.workers) if world.asked == {"rank", "size"} else 0

    def defer_own_checkpoint(self, read: Callable[[], dict[str, Any]] = dict) -> None:
        """Keep a function that reads the checkpoint with this site's own state, until another site's is loaded."""
        self._read_own_checkpoint = read

    def take_own_checkpoint(self) -> Callable[[], dict[str, Any]]:
        """Return that function only once, because later copies must not set the site's state back."""
        read, self._read_own_checkpoint = self._read_own_checkpoint, dict
        return read

    def begin_fit(self, engine: Engine, draws: RandomNumbers) -> None:
        """Enter the first stage of a `fit`, whose engine has just been built."""
        self.engine, self.draws, self.stage = engine, draws, Stage.SETUP

    def agree_on_traits(self) -> None:
        """Wait for all workers, and combine their programs' traits. All workers must call this."""
        self.traits = combined(self.gather_values(own_traits(self.trainer), "barrier"))

    def begin_stage(self, stage: Stage) -> None:
        """Enter a later stage of the `fit`."""
        self.stage = stage

    def begin_batches(self) -> None:
        """Record that the hooks at the start of the training have run."""
        self.is_training = True

    def take_over_traits(self, traits: Traits) -> None:
        """Adopt the traits of the run that this worker joins. Its own script may have another callback in the steps."""
        self.traits = traits._replace(needs_every_step=self.traits.needs_every_step)

    def end_fit(self) -> None:
        """Leave the `fit`. Its engine stays, for the figures that users read afterwards."""
        self.draws = self.stage = None
        self.accesses = AccessTracker()

    def end_batches(self) -> None:
        """Record that the call is torn down."""
        self.is_training = False

    # ---- what the parts ask ----

    @property
    def trainer(self) -> Any:
        """The module's Trainer."""
        return self.module.trainer

    @property
    def is_connected(self) -> bool:
        """Whether this worker has connected to the others. The next four properties need that."""
        return self._connection is not None

    @property
    def connection(self) -> Connection:
        """The other workers."""
        assert self._connection is not None
        return self._connection

    @property
    def world(self) -> World:
        """The ranks that the program sees, and the point that it has reached."""
        return self.connection.world

    @property
    def collectives(self) -> Collectives:
        """Gathers and reduces values among those ranks."""
        return self.connection.collectives

    @property
    def directory(self) -> Directory:
        """Who is present right now, and what each worker has published."""
        return self.connection.directory

    @property
    def launcher(self) -> Launcher:
        """The launcher that has started this process."""
        return current_launcher()

    @property
    def sites(self) -> Sites:
        """The grouping of the workers into sites, each of which has the same data on all its workers."""
        return self.connection.sites

    @property
    def sharing(self) -> SharingPolicy:
        """The object that decides what this worker may send of the module and its callbacks."""
        return self.fixed_sharing or self.sites.sharing(self.module, named_callbacks(self.trainer))

    @property
    def worker(self) -> int:
        """This worker's ID, or 0 before it has connected. Unlike the rank, it stays the same when others are lost."""
        return 0 if not self.is_connected else self.connection.worker

    @property
    def is_fitting(self) -> bool:
        """Whether the Trainer runs `fit`."""
        return self.module is not None and self.trainer.state.fn == TrainerFn.FITTING

    @property
    def is_planning(self) -> bool:
        """Whether `setup` or `configure_optimizers` runs."""
        return self.is_in_setup or getattr(self.module, "_current_fx_name", None) == "configure_optimizers"

    @property
    def is_split_in_setup(self) -> bool:
        """Whether `setup` may have divided the training data for good. A `DistributedSampler` can get any share."""
        if not self.workers_in_setup or self.sites.has_own_data:
            return False
        return None in map(sampler_of, tree_leaves(self.trainer.train_dataloader))

    def check_split(self) -> None:
        """Raise WorkerLost if a worker is gone whose share of the data no other can take."""
        if len(self.world.workers) < self.workers_in_setup and self.is_split_in_setup:
            raise WorkerLost(
                "a worker is gone, and setup() has read the rank and the world size, so it may have given that worker"
                " data that no other would train on. To go on after a loss, leave the split to a DistributedSampler,"
                " or split the data in train_dataloader() or __iter__"
            )

    @property
    def is_outside(self) -> bool:
        """Whether this worker is joining a run and does not take part in it yet."""
        return self.is_connected and self.world.is_outside

    def tell_rank(self) -> None:
        """Give Lightning's rank-zero decorators this worker's rank."""
        world = self.world
        set_rank_zero(self.accesses.watched_rank(world.workers.index(self.worker)))

    def update_members(self) -> None:
        """Drop lost workers and update the ranks. The first of the remaining workers then logs and saves."""
        world = self.world
        if not world.is_with_others or self.trainer.state.finished:
            return
        engine = self.engine if self.stage else None
        is_report_due = engine is not None and engine.roster.is_due
        view, session = self.directory.view, self.connection.session
        situation = view, world.workers, session, self.stage, self.is_training, world.is_outside
        if engine and not is_report_due and situation == self._situation:
            self.tell_rank()
            return
        workers_before = world.workers
        if self.stage is not Stage.OVER:  # after the last batch, a finished worker may leave at any time
            world.refresh()
            if engine:
                engine.update_members()
            else:
                self.collectives.check_losses()
        if world.workers != workers_before or self.settings.plan.may_join or engine:
            self.tell_rank()
        if engine and self.is_training and not world.is_outside:
            self.on_members()
        self._situation = situation

    def make_loaders(self, original: Callable[[], Any]) -> Any:
        """Call `train_dataloader` or `val_dataloader`, with the same random state on all workers if a seed is set.

        This matches DDP, where all workers draw the same numbers there after `seed_everything`.
        """
        seed = os.environ.get("PL_GLOBAL_SEED")
        epoch = self.trainer.current_epoch
        # Before the training begins, all workers have the same random state anyway.
        if seed is None or not self.is_fitting or not (epoch or self.is_training):
            return original()
        with drawing_from([int(seed), epoch]):
            return original()

    def see_training_loader(self, loader: Any) -> None:
        """Compare the first training loader of a `fit` with the other workers' loaders.

        If there are several sites, set this loader to the epoch length that all of them share.
        """
        sites = self.sites
        if self.reported_length is None:
            is_compared = self.settings.data is None and (self.settings.plan.may_join or sites.is_on_several_machines)
            data = own_data.describe(loader, is_compared)
            sites.publish(data)
            published = sites.wait_for_all()
            self.reported_length = data.batches
            if not self.settings.plan.may_have_sites:  # otherwise the engine logs this, as workers come and go
                sites.log_changes()
            elif sites.are_several:
                self.reported_length = own_data.common_length(sites, published, self.is_outside, self.worker)
                sites.publish(data._replace(batches=self.reported_length))
            else:  # scripts with different batch sizes must plan the same number of steps
                lengths = (theirs.batches for worker, theirs in published.items() if worker != self.worker)
                batches = max([0 if self.is_outside else data.batches, *lengths]) or data.batches
                if batches != data.batches:
                    own_data.set_length(loader, batches, sites.place)
                    sites.publish(data._replace(batches=batches))
        if sites.are_several:
            own_data.set_length(loader, self.reported_length, sites.place)

    def report_length(self, batches: int) -> None:
        """Replace the epoch length that this worker has published, and that joining workers adopt."""
        self.reported_length = batches
        self.sites.publish_length(batches)

    def gather_values(self, value: Any, what: str = "gather_values") -> list[Any]:
        """Gather a JSON-serializable value from every worker, in rank order. All workers must call this."""
        if not self.is_connected:
            return [value]
        value_by_worker = self.collectives.gather_values(what, value)
        self.update_members()
        return [*value_by_worker.values()]

    def check_signal(self) -> None:
        """Raise if this worker has received SIGTERM. No broadcast is needed, as the launcher forwards it to all."""
        if self.trainer.received_sigterm:
            raise SIGTERMException
