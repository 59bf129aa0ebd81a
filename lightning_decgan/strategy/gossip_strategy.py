"""`DecentralizedGossipStrategy`, which turns Lightning's hooks into calls of an `Engine`.

The methods are in the order of a run. `_start_fit` tells the start of a `fit` from top to bottom, and `Loop.advance` in
`loop/loop.py` a batch. Ranks, devices and collectives are in `base_strategy.py`, and checkpoints in `checkpoints/`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, override

import torch
from torch.distributed.constants import default_pg_timeout
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from lightning_decgan.compat.ddp_options import follow_options
from lightning_decgan.compat.lightning_api import (
    PACKAGE,
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    Precision,
    TensorBoardLogger,
    _optimizers_to_device,
    _TunerExitException,
    call_loading,
    reset_seed,
)
from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.costs import Advice
from lightning_decgan.gossip import OuterNesterov
from lightning_decgan.gossip.compression import Compression
from lightning_decgan.gossip.exchange.rounds import Tamper
from lightning_decgan.gossip.metrics import real_features
from lightning_decgan.gossip.metrics.site_metrics import SiteMetrics
from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.optimizers.optimizer_state import on_this_machine
from lightning_decgan.gossip.seeding.seeds import RandomNumbers
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.launch.activity import Activity
from lightning_decgan.peers.backend import BACKEND
from lightning_decgan.peers.protocols.objects import warn_of_old_torch
from lightning_decgan.strategy import added_hooks, internals, replaced_methods, sync_batchnorm
from lightning_decgan.strategy.base_strategy import WorkerStrategy
from lightning_decgan.strategy.checkpoints import best_model, loading, sending
from lightning_decgan.strategy.checkpoints.epoch_lengths import EpochLengths
from lightning_decgan.strategy.checkpoints.format import WholeFiles
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.data import resume
from lightning_decgan.strategy.data.samplers import allow_default_device
from lightning_decgan.strategy.evaluation.absent_sites import AbsentSites
from lightning_decgan.strategy.evaluation.scored_sites import ScoredSites
from lightning_decgan.strategy.evaluation.setup import EVALUATIONS, Evaluations
from lightning_decgan.strategy.fit import Fit
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.introspection.attributes import Attributes, Reading, differences
from lightning_decgan.strategy.like_ddp import Unwrapped
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.loop import Loop
from lightning_decgan.strategy.outputs.gossip_stats import Monitoring
from lightning_decgan.strategy.outputs.metric_sync import Logs
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.strategy.signals.handlers import wrap_signal_handlers
from lightning_decgan.strategy.startup import finished_fits, start
from lightning_decgan.strategy.startup.points import Point, Start
from lightning_decgan.strategy.worker_processes import ScriptLauncher, SpawnLauncher
from lightning_decgan.utils.checks import check_choice
from lightning_decgan.utils.temporary import changed
from lightning_decgan.utils.terminal import after_failure

if TYPE_CHECKING:
    from lightning_decgan.compat.lightning_api import Trainer


class DecentralizedGossipStrategy(Monitoring, WorkerStrategy):
    r"""Trains any LightningModule by gossip: machines average their parameters with neighbours, and send no gradients.

    Before `fit`, assigning to a setting of the gossip, as in `strategy.rounds = 2`, works like the argument. During a
    training only `min_workers` and `evaluate` can change.

    Args:
        topology: who talks to whom: a name (`"ring"`, `"exponential"`, `"one_peer_exponential"`, `"random_matching"`,
            `"random_ring"`, `"torus"`, `"hypercube"`, `"complete"`), a `Topology`, a callable that takes the number of
            workers, a `networkx.Graph`, or a symmetric doubly stochastic matrix. With `decgan run` only a name, or a
            callable that returns the same on every worker.
        rounds: the number of gossip rounds after a batch (the paper's t).
        overlap: whether to gossip in the background during the next batch. `False` is the paper's order, in which each
            step waits for its exchange.
        max_delay: by how many steps an exchange may be late before a step waits for it; `None`: steps never wait.
            It must be 0 with `overlap=False`, and has no effect under `decgan run` or with `pace` or `data` `"own"`.
        compression: how messages are compressed: `"exact"` (not at all), `"auto"` (as much as the measured bandwidth of
            each link requires), `"sparse"`, `"bfloat16"`, `"int8"`, `PowerGossip(rank)`, or an object of your own
            (`gossip.compression.Compression`). With `None` the first of these rules that applies decides: (1) `"exact"`
            with `gossip_every` above 1; (2) `"auto"` with `decgan run`; (3) `"exact"` with `outer`, with
            `overlap=False`, or on a single machine without GPUs; (4) with `pace="own"` or `data="own"`, `"exact"` on a
            single machine and `"auto"` on several; (5) `"exact"` until sending a message takes longer than a step, or
            gossip makes the steps of all GPUs a tenth longer, and `"auto"` from then on.
        gossip_every: exchange after every n-th batch; with `accumulate_grad_batches`, after every n-th step.
        outer: `OuterNesterov(lr, momentum)` adds momentum to what changed between two exchanges. A mapping such as
            `{"lr": 0.7, "momentum": 0.5}` stands for that object.
        buffers: `"broadcast"` gives all workers rank 0's values of the buffers that training changes, every few steps;
            normalization statistics stay local. `"local"` lets each worker keep its own after the start, and `"own"`
            from the start. `"average"` gossips the floating-point ones, which `"auto"` sends exactly; it cannot be
            combined with `outer`, or with other compressions but `"exact"` and `"bfloat16"`.
        evaluate: which model validations and checkpoints get. `"consensus"` is the mean of all workers. `"fast"` does
            without a costly mean unless a `ModelCheckpoint` uses the score. `"local"` is each worker's own model.
        seed: the seed for random topologies and for compression.
        timeout: how long a worker may stay silent before the others go on without it, in seconds or as a `timedelta`;
            `None`: 30 seconds, 10 with `decgan run`.
        workers_per_device: how many workers share each device of the Trainer. With 4 and `Trainer(accelerator="gpu",
            devices=1)` four workers train on one GPU.
        on_failure: `"continue"` without a worker that is lost, or `"raise"` an error that names it.
        min_workers: the fewest workers that may train. With fewer, a run of `decgan run` pauses until others join, and
            any other run ends with an error.
        pace: with `"equal"` every worker runs every step, and with `"own"` a slower one skips steps. `None` means
            `"equal"`, but under `decgan run` or with `data="own"` a `DecentralizedGANModule` that runs none of your
            code in a step declares `"own"`.
        max_mbit: Mbit/s that this worker's gossip with other machines may use on average, in each direction; it implies
            `"auto"`.
        lr_scale: the factor on learning rates: a number, `"auto"` for √N with optimizers like Adam, or a list with one
            for each optimizer. `None` is usually the fourth root of N, for N machines; docs/optimizers.md has the rule.
            A resumed run keeps its factors.
        slow_momentum: `True` declares that the training is not adversarial. An optimizer like Adam then gets the factor
            √N on what lasts after the workers' averaging. It is off by default.
        data: `"own"`: each machine has data of its own, which its workers share and which stays there. `"shared"`: all
            machines have the same data, and may send each other any state. `None`: the workers compare their data to
            decide how to shard it, and send only what DDP would, single numbers, and `shared_attributes`. At equal pace
            under launchers other than `decgan run`, a difference is only logged, and the data is split as under DDP.
        site_weight: the weight of a sample of this machine's own data, relative to the samples of other machines.
        site_per_worker: whether each worker of this machine has other data, and so is a site. It implies `data="own"`.
        site_correction: whether workers correct their gradients for their different data. `None` turns it on with
            `overlap=True` if there are several sites, or if a DataModule of this package has a `partition` other than
            `"iid"`.
        shared_attributes: the names of state that must be equal on all workers, and may leave a machine.
        own_attributes: the names of state that each worker keeps for itself: it is neither averaged nor copied.
        group_devices: whether the like devices of a machine average their gradients, and gossip as one. `None` turns it
            on with `num_nodes` above 1, and for GPUs under `decgan run`, unless `topology` is not the default,
            `overlap` is false, or the data differs within the machine. `sync_batchnorm=True` also turns it on.
        accelerator, parallel_devices, cluster_environment, checkpoint_io, precision_plugin: as for `DDPStrategy`.
        world_timeout: how long to wait for a worker that still sends heartbeats, but has not reached the start of the
            run, an evaluation or a checkpoint. Then an error is raised, or with `decgan run` the others go on without
            that worker. It is given like `timeout`.
        start_method: how workers are started: `"popen"`, `"spawn"`, `"fork"` or `"forkserver"`; in a notebook it is
            always `"fork"`.
        broadcast_buffers: as for DDP, `False` means `buffers="own"`.
        forward_sync_buffers: as for DDP, `False` means `buffers="local"`.
        find_unused_parameters, static_graph, gradient_as_bucket_view, bucket_cap_mb, process_group_backend,
            ddp_comm_hook, ddp_comm_state, ddp_comm_wrapper, model_averaging_period: options of DDP, so that a script
            may keep them. They have no effect.

    Raises:
        PeerError: while training, when the other workers have evicted this one or one of them has failed, or, with
            `on_failure="raise"`, when a worker is lost.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = DecentralizedGossipStrategy(topology="complete", rounds=2)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=4, logger=False, barebones=True)
        >>> trainer.strategy.topology.workers
        4

    Source: Liu et al., NeurIPS 2020 (arXiv:1910.12999).
    """

    strategy_name = "decentralized_gossip"
    is_for_one_device = False  # whether `decgan run` has put this strategy into a Trainer for one device

    def __init__(
        self,
        topology: Any = "one_peer_exponential",
        rounds: int = 1,
        overlap: bool = True,
        max_delay: int | None = 0,
        compression: str | Compression | None = None,
        gossip_every: int = 1,
        outer: OuterNesterov | dict[str, float] | None = None,
        buffers: Literal["broadcast", "local", "own", "average"] = "broadcast",
        evaluate: Literal["consensus", "local", "fast"] = "consensus",
        seed: int = 0,
        timeout: float | timedelta | None = None,
        on_failure: Literal["continue", "raise"] = "continue",
        workers_per_device: int = 1,
        min_workers: int = 1,
        *,
        pace: Literal["own", "equal"] | None = None,
        max_mbit: float | None = None,
        lr_scale: float | Literal["auto"] | list[float | Literal["auto"]] | None = None,
        slow_momentum: bool | None = None,
        data: Literal["own", "shared"] | None = None,
        site_weight: float = 1.0,
        site_correction: bool | None = None,
        shared_attributes: Sequence[str] = (),
        own_attributes: Sequence[str] = (),
        site_per_worker: bool = False,
        group_devices: bool | None = None,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        world_timeout: float | timedelta = default_pg_timeout,
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
        find_unused_parameters: bool | None = None,
        static_graph: bool | None = None,
        gradient_as_bucket_view: bool | None = None,
        bucket_cap_mb: float | None = None,
        broadcast_buffers: bool | None = None,
        forward_sync_buffers: bool | None = None,
        process_group_backend: str | None = None,
        ddp_comm_state: object | None = None,
        ddp_comm_hook: Callable[..., Any] | None = None,
        ddp_comm_wrapper: Callable[..., Any] | None = None,
        model_averaging_period: int | None = None,
    ) -> None:
        of_buffers = {"broadcast_buffers": broadcast_buffers, "forward_sync_buffers": forward_sync_buffers}
        of_ddp = follow_options(of_buffers | {"ddp_comm_hook": ddp_comm_hook})
        settings = Settings(
            topology=topology,
            rounds=rounds,
            overlap=overlap,
            max_delay=max_delay,
            compression=compression,
            gossip_every=gossip_every,
            outer=outer,
            buffers=of_ddp.get("buffers", buffers) if buffers == "broadcast" else buffers,
            seed=seed,
            timeout=timeout,
            on_failure=on_failure,
            min_workers=min_workers,
            world_timeout=world_timeout,
            pace=pace,
            max_mbit=max_mbit,
            lr_scale=lr_scale,
            slow_momentum=slow_momentum,
            data=data,
            site_weight=site_weight,
            shared_attributes=shared_attributes,
            own_attributes=own_attributes,
            site_correction=site_correction,
            site_per_worker=site_per_worker,
            group_devices=group_devices,
        )
        check_choice("evaluate", evaluate, EVALUATIONS)
        check_choice("start_method", start_method, ("popen", "spawn", "fork", "forkserver"))
        self.tamper: Tamper | None = None  # set by FaultInjector to corrupt outgoing messages
        run = Run(settings)
        self.files = Files(run)
        self.logs = Logs(run)
        self.evaluations = Evaluations(run, evaluate)
        self.checkpoints = Checkpoints(run, self.files, self.evaluations)
        self.scored_sites = ScoredSites(run, self.evaluations, self.checkpoints.catalog.protect)
        self.absent_sites = AbsentSites(run)
        self.epoch_lengths = EpochLengths(run)
        run.on_members = self.files.update_members
        self.fit: Fit | None = None  # the parts of the current `fit`
        self._start = Start()
        self._before_resume: Reading | None = None  # the attributes before a checkpoint is loaded into them
        self._planned_workers = 0  # until a Trainer has this strategy
        plugins = accelerator, parallel_devices, cluster_environment, checkpoint_io, precision_plugin
        super().__init__(run, workers_per_device, *plugins, process_group_backend=BACKEND, start_method=start_method)
        added_hooks.allow_apples_gpu()

    def __repr__(self) -> str:
        # A Trainer from the other Lightning package quotes this text when it refuses the object.
        return f"<{type(self).__name__} for Trainers of {PACKAGE}>"

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"fit": None, "_start": Start()}

    @property
    def evaluate(self) -> str:
        """How the workers validate: `"consensus"`, `"local"` or `"fast"`."""
        return self.evaluations.setting

    @evaluate.setter
    def evaluate(self, setting: str) -> None:
        self.evaluations.choose(setting)

    @property
    @override
    def model(self) -> Module | None:
        model = super().model
        if self.fit is None:
            return model
        return Unwrapped(model, self.determine_ddp_device_ids(), self.fit.engine.gradient_sync)  # type: ignore[return-value]

    @model.setter
    def model(self, model: Module | None) -> None:
        if type(model) is Unwrapped:
            model = model.module
        self._model = model

    # ---- when a Trainer is made ----

    @override
    def _configure_launcher(self) -> None:
        if self._layer_sync is not None:
            self._layer_sync = None
            self.settings.needs_groups = True
        # This is the first point at which the number of workers is known, and the last before any process starts.
        assert self.cluster_environment is not None
        workers = start.count_workers(self.cluster_environment, self.num_nodes, self.num_processes)
        self.settings.machines = self.num_nodes
        self._planned_workers = workers
        self._follow_settings()
        # If this were set earlier, the Trainer would refuse a checkpoint plugin of the user's.
        self._checkpoint_io = self._checkpoint_io or WholeFiles()
        if hasattr(sys, "ps1") or sys.flags.interactive:
            self._start_method = "fork"  # in a notebook there is no script that could be run again or imported
        start.check_fork(self._start_method, self.parallel_devices or [])
        if self._start_method == "popen":
            self._launcher = ScriptLauncher(self)
        else:
            self._launcher = SpawnLauncher(self, self._start_method)

    @override
    def _follow_settings(self) -> None:
        if self._planned_workers:
            self.run.plan_topology(self._planned_workers)

    @property
    @override
    def _has_begun(self) -> bool:
        return self.fit is not None

    # ---- the start ----

    def _start_fit(self) -> Iterator[Point]:
        """Start a `fit`. At each `yield` Lightning does its own work, until it comes to the point that is named."""
        run, trainer = self.run, self.trainer

        # Connect. The user's code may ask for the loaders, and seed the generators, at any time from here on.
        replaced_methods.install(trainer)
        added_hooks.watch_length(trainer)
        run.prepare_fit()
        self.evaluations.begin_fit()
        self.epoch_lengths.begin_fit()
        self.absent_sites.forget()
        best_model.restore_paths(trainer)
        self._connect()
        self.logs.begin_fit()
        draws = self.connection.make_random_numbers(self.root_device)

        yield from self._pass_data_hooks()  # Lightning runs `prepare_data` and `setup`.

        yield Point.SETUP  # Lightning runs `configure_model`, and loads a checkpoint's weights and callbacks.
        with Activity("setting up the model"):
            resumed_attributes = self._take_resumed_attributes()
            self._check_before_fit()
            self._set_up_model()
            self._set_up_optimizers()
            fit = self.fit = self._build_fit(draws, resumed_attributes)
            trainer.callbacks.insert(0, added_hooks.FirstHooks())

        yield Point.BEFORE_LOOP  # Lightning runs `on_fit_start`, where a Tuner searches, and loads the optimizers.
        wrap_signal_handlers(run)
        run.begin_stage(Stage.TRAINING)
        internals.complete_saved_batch(trainer)
        run.agree_on_traits()

        yield Point.TRAIN_START  # Lightning runs the sanity check, makes the loaders, and runs `on_train_start`.
        fit.note_start_hooks()
        if finished_fits.take_result(run, fit.adapter):
            run.begin_stage(Stage.OVER)
            raise _TunerExitException  # Lightning's way to return from `fit` without training
        self._begin_writing()
        shard = self.checkpoints.loader.take_shard()

        # The group decides who gossips with whom, so it is formed before the gossip is resumed.
        if self.settings.needs_groups:
            run.until_return.enter_context(sync_batchnorm.synchronized(self.module, fit.engine))
        fit.engine.form_group(getattr(self.precision_plugin, "scaler", None))
        fit.resume_gossip(shard, trainer)
        self.epoch_lengths.fit_schedules()

        # Begin the run, or join it. That comes after the resume, because the run's state replaces the checkpoint's.
        fit.adapter.begin_training()  # A join loads the state that this begins to watch.
        if self.is_outside:
            draws.note_late_join()
            real_features.note_late_start(internals.all_layers(trainer))
        if self.settings.may_declare_pace and not run.traits.needs_every_step:
            fit.engine.allow_skipping()
        advice = Advice(on_means=self.evaluations.advice_on_means)
        fit.engine.begin(advice, is_resumed=shard is not None, may_end_apart=internals.takes_batches_itself(trainer))
        fit.loop.begin_training()  # A join has set the epoch that this enters.
        self.scored_sites.begin_training()

        # The random numbers come last, so that nothing draws between them and the hooks of the first epoch.
        fit.resume_random_numbers(shard)
        fit.loop.edits.open()

    def _start_search(self, fit: Fit) -> None:
        """Start a Tuner's search, which trains within `on_fit_start`, without groups and with all workers in step."""
        fit.note_start_hooks()
        self._begin_writing()
        shard = self.checkpoints.loader.take_shard()
        fit.resume_gossip(shard, self.trainer)
        fit.resume_random_numbers(shard)
        fit.loop.edits.open()

    def _start_evaluation(self) -> Iterator[Point]:
        """Start `validate`, `test` or `predict`, in the manner of `_start_fit`."""
        replaced_methods.install(self.trainer)
        self._connect()

        yield from self._pass_data_hooks()

        yield Point.SETUP
        with Activity("setting up the model"):
            self._set_up_model()
            self.setup_precision_plugin()

        yield Point.BEFORE_LOOP
        wrap_signal_handlers(self.run)
        self.run.agree_on_traits()
        if self.is_open and self.trainer.predicting:
            self.evaluations.choose_predictions(self.is_for_one_device)

    # ---- the calls by which Lightning comes to those points ----

    @override
    def setup_environment(self) -> None:
        self._start = Start(self._start_fit() if self.is_fitting else self._start_evaluation())

    @override
    def setup(self, trainer: Trainer) -> None:
        if not self._start.go_on(Point.SETUP):
            raise RuntimeError("only the Trainer may call the strategy's setup(), once in each of its runs")

    @override
    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        if not self.is_connected or name == "Trainer.save_checkpoint":  # saving has waited for everybody already
            return
        if name == "train_dataloader()":
            self.run.data_order.forget_loaders()
        if not self._start.go_on(name):  # each part of the start that begins at a barrier waits for all itself
            self.gather_values(None, "barrier")
        self.run.world.asked.clear()

    @override
    def on_train_start(self) -> None:
        if not self._start.go_on(Point.TRAIN_START):
            assert self.fit is not None
            self._start_search(self.fit)

    # ---- the steps of a start ----

    def _connect(self) -> None:
        sending.follow_plugin(self.checkpoint_io)
        # Tensors that are created in inference mode cannot be changed in place later. That matters only on the CPU:
        # when Lightning moves a model back from a GPU, it replaces them with ordinary copies.
        if self.root_device.type == "cpu":
            internals.avoid_inference_mode(self.trainer)
        super().setup_environment()  # calls `setup_distributed`

    @override
    def setup_distributed(self) -> None:
        environment = self.cluster_environment
        launcher = self._launcher
        assert environment is not None
        assert isinstance(launcher, ScriptLauncher | SpawnLauncher)
        reset_seed()
        self.set_world_ranks()
        workers = environment.world_size()
        if isinstance(launcher, ScriptLauncher) and not self.is_open:
            start.check_number(workers)
        place = partial(start.find_place, environment, self.num_nodes, launcher.run_name)
        self.run.connect(workers, place, launcher.check_workers)
        launcher.all_have_met()
        self.evaluate = self.settings.flags.get("evaluate", self.evaluate)
        # Each `fit` has another tracker of accesses.
        self.connection.begin_trainer_session(self.logs.reduce, on_rank_read=lambda: self.run.accesses.note_rank())
        self.set_world_ranks()

    def _pass_data_hooks(self) -> Iterator[Point]:
        """Let one worker of each machine run `prepare_data`, and then all run the `setup` hooks."""
        self._until_setup.enter_context(added_hooks.no_group_for_preparing())
        prepares = self._until_setup.enter_context(self.connection.preparing_data())
        if prepares is not None:
            self._until_setup.enter_context(changed(self.cluster_environment, prepares=prepares))

        yield Point.BEFORE_SETUP_HOOKS
        self._until_setup.close()
        with self.connection.without_deadline():  # a download may take hours
            self.gather_values(None, "barrier")
        self.run.begin_setup_hooks()

        yield Point.AFTER_SETUP_HOOKS
        self.run.end_setup_hooks()
        self.gather_values(None, "barrier")

    def _read_attributes(self) -> Reading:
        return Attributes(self.trainer, self.run.sharing).read(is_thorough=True)

    def _take_resumed_attributes(self) -> Collection[str]:
        """Return the attributes that loading a checkpoint has changed, if workers can join."""
        before, self._before_resume = self._before_resume, None
        return [] if before is None else differences(before, self._read_attributes())

    def _check_before_fit(self) -> None:
        start.check_trainer(self.trainer, self.is_open)
        # After a resume, a worker with non-finite weights leaves the run by itself.
        if self.checkpoints.loader.restored is None:
            start.check_finite(self.module)  # not earlier, as a hook may only just have loaded the weights
        start.warn_of_shared_statistics(self.module)

    def _set_up_model(self) -> None:
        """Take the steps of `Strategy.setup`, of which Lightning 2.1 lacks some, without those for DDP's wrapper."""
        assert self.accelerator is not None
        assert self.model is not None
        self.accelerator.setup(self.trainer)
        self.model = self.precision_plugin.convert_module(self.model)
        self.model_to_device()
        self._setup_model(self.model)

    @override
    def configure_ddp(self) -> None:
        """Do nothing: the model is not wrapped in `DistributedDataParallel`."""

    @override
    def _setup_model(self, model: Module) -> Module:  # type: ignore[override]
        """Give all workers the first worker's weights. As in DDP, this precedes optimizers, which may copy them."""
        collectives = self.run.collectives
        sharing = self.run.sharing
        if self.is_fitting:
            sharing.declarations.check()
        SiteMetrics.declare(sharing.is_shared_metric)
        lines = self.run.sites.describe_module(model, with_buffers=self.is_fitting and not self.engine)
        assert isinstance(self._launcher, ScriptLauncher | SpawnLauncher)
        consistency.compare_workers(collectives, [*lines, f"launch {self._launcher.launches} of the script"])
        # Each worker keeps the tensors that it has restored, and gets the others from worker 0.
        kept: set[int] = set()
        if (restored := self.checkpoints.loader.restored) is not None:
            kept = start.restored_tensors(model, restored["names"])
        if self.is_fitting or self.evaluations.model == "consensus" or self.engine is None:
            consistency.start_from_first(collectives, model, sharing, kept)
        if self.is_fitting and self.checkpoints.loader.restored is None:
            for average in internals.averaged_modules(self.trainer)[1:]:  # callbacks have copied the module already
                consistency.start_from_first(collectives, average, sharing)
        return model

    def _set_up_optimizers(self) -> None:
        self.setup_optimizers(self.trainer)
        self.setup_precision_plugin()
        _optimizers_to_device(self.optimizers, self.root_device)
        start.check_optimizers(self.optimizers)

    def _build_fit(self, draws: RandomNumbers, resumed_attributes: Collection[str]) -> Fit:
        run = self.run
        if self.is_open and any(isinstance(logger, TensorBoardLogger) for logger in self.trainer.loggers):
            with suppress(ImportError):  # the logger may use tensorboardX instead
                # Import this early, or a worker that takes over the logging would stall for it between two batches.
                from torch.utils import tensorboard  # noqa: F401
        if (shard := self.checkpoints.loader.restored) is not None:
            run.data_order.load_state_dict(shard["data_order"])
        adapter = TrainerAdapter(run, self.files, self.evaluate, resumed_attributes)
        engine = Engine(adapter, self.connection, interrupt=run.check_signal)
        run.begin_fit(engine, draws)
        loop = Loop(run, engine, adapter, draws, self.logs, self.evaluations, self.checkpoints)
        return Fit(engine, adapter, loop, draws, run.data_order)

    def _begin_writing(self) -> None:
        """Agree on where the run's files go. From then on, checkpoints are written in the background."""
        if not self.is_outside:
            self.files.agree()
        self.run.begin_batches()

    @property
    def _has_own_random_numbers(self) -> bool:
        """Whether the workers draw different numbers in the current batch. `DecentralizedGANModule` asks for this."""
        return self.trainer.training and self.fit is not None and self.fit.draws.are_own

    @property
    def absent_shares(self) -> dict[int, float]:
        """The share of the data that each absent site has had. `DecentralizedGANModule` asks for this."""
        return self.absent_sites.shares()

    # ---- a batch ----

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self.fit:
            self.fit.engine.consensus.forget()  # free the copies of the model, as the batch needs the memory
            self.fit.loop.before_training_step()
        output = super().training_step(*args, **kwargs)
        # With manual optimization, all optimizers have stepped by this point.
        if not self.module.automatic_optimization:
            self._gossip()
            if self.fit:
                self.fit.loop.after_manual_step()
        return output

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        if self.fit:
            self.fit.loop.before_optimizer_step()
        output = super().optimizer_step(optimizer, closure, model, **kwargs)
        # Gossip even if a gradient scaler has skipped the step, because the neighbours wait for this exchange.
        if self.module.automatic_optimization:
            self._gossip()
        return output

    @override
    def block_backward_sync(self) -> Any:
        if self.engine is None:
            return nullcontext()
        return self.engine.gradient_sync.no_sync(self.module)

    def _gossip(self) -> None:
        if self.fit:
            self.fit.engine.gossip(self.tamper)

    @override
    def process_dataloader(self, dataloader: object) -> object:
        allow_default_device(dataloader)
        if self.fit is not None and not self.trainer.training:
            self.evaluations.see_loader()
        if self.is_fitting and self.trainer.training:
            self.run.see_training_loader(dataloader)
            self.epoch_lengths.follow(dataloader)
        if isinstance(dataloader, DataLoader) and self.is_fitting and self.trainer.training:
            self.settings.is_partitioned |= getattr(dataloader.sampler, "is_partition", False)
            self.run.data_order.follow(dataloader, on_length=self.run.accesses.note_length)
        elif isinstance(dataloader, DataLoader):
            resume.draw_alike(dataloader)
        return dataloader

    # ---- evaluation ----

    @override
    def on_validation_start(self) -> None:
        self.evaluations.begin()

    @override
    def on_validation_end(self) -> None:
        self.logs.write_rows()
        self.evaluations.end()

    on_test_start = on_predict_start = on_validation_start
    on_test_end = on_predict_end = on_validation_end

    # ---- checkpoints ----

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        return self.checkpoints.state_dict(super().lightning_module_state_dict)

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any | None = None) -> None:
        self.epoch_lengths.save(checkpoint)
        self.absent_sites.save(checkpoint)
        self.checkpoints.write(checkpoint, filepath, storage_options)

    @override
    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        weights_only = loading.is_weights_only(weights_only)
        if weights_only:
            warn_of_old_torch()
        read = partial(call_loading, super().load_checkpoint)
        checkpoint = self.checkpoints.loader.load(checkpoint_path, read, weights_only)
        if self.is_fitting and self.fit is None:  # a resume, and not a Tuner that undoes its search
            self.scored_sites.load(checkpoint)
            self.absent_sites.load(checkpoint)
            self.epoch_lengths.load(checkpoint)
            self._before_resume = self._read_attributes() if self.is_open else None
        if self.engine is not None:  # the model gets other weights, as it does after a learning rate search
            self.engine.forget_weights()
        return checkpoint

    @override
    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        with on_this_machine(self.optimizers, checkpoint["optimizer_states"]):
            super().load_optimizer_state_dict(checkpoint)

    @override
    def remove_checkpoint(self, filepath: Any) -> None:
        self.checkpoints.remove(filepath)

    # ---- end ----

    @override
    def on_train_end(self) -> None:
        assert self.fit is not None
        with Activity("ending the training"):
            self.fit.loop.after_last_hooks()

    @override
    def teardown(self) -> None:
        run = self.run
        guarded = after_failure if run.module is not None and self.trainer.interrupted else nullcontext
        self._start = Start()  # it may have been left before its end
        if (fit := self.fit) is not None:
            trainer = self.trainer
            # If a resumed run had nothing left to train, Lightning has skipped the final hooks.
            if run.stage is Stage.TRAINING and trainer.fit_loop.max_batches and not trainer.interrupted:
                fit.loop.before_last_hooks()
            if run.stage is Stage.OVER and run.is_training and not trainer.interrupted:
                with Activity("ending the training"):
                    finished_fits.keep_result(run, fit.adapter)
            trainer.callbacks = [
                callback for callback in trainer.callbacks if not isinstance(callback, added_hooks.FirstHooks)
            ]
            self.evaluations.end_fit()
            self.epoch_lengths.end_fit()
            self.fit = None
            run.end_fit()
            fit.loop.close()
            with guarded("ending the gossip"):
                fit.engine.release()
        with guarded("logging the last values"):
            self.logs.write_rows(is_last_call=True)
        self.evaluations.end()
        self.evaluations.end_predictions()
        run.end_batches()  # the hooks that follow may save more checkpoints
        self.checkpoints.loader.forget()
        with guarded("writing a checkpoint"):
            self.checkpoints.finish()
        if self.is_connected:
            self.connection.end_trainer_session()
        super().teardown()
        if self.engine is not None:
            self.engine.consensus.follow()
            assert self.accelerator is not None
            self.accelerator.teardown()  # frees the GPU memory that the copies of the model took
