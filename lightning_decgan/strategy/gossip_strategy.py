"""`DecentralizedGossipStrategy`: when gossip happens in the life of a Lightning run.

One method per phase, in the order of a run. A batch passes through `training_step` or `optimizer_step` and then
`_after_batch`. Gossip itself is in `gossip/`, beginning with `gossiper.py`.
"""

from __future__ import annotations

import gc
import itertools
import logging
import re
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch.distributed.constants import default_pg_timeout
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler
from typing_extensions import override

from lightning_decgan.checks import check_choice, check_integer
from lightning_decgan.gossip import (
    EventLog,
    Exchange,
    FlatBuffer,
    Gossiper,
    GossipEvent,
    GossipReport,
    GossipTotals,
    Neighborhood,
    OuterNesterov,
    describe_tensors,
)
from lightning_decgan.gossip.compression import Auto, BFloat16, Compression, build_compression
from lightning_decgan.lightning_api import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    DDPStrategy,
    LightningModule,
    Precision,
    SIGTERMException,
    TensorBoardLogger,
)
from lightning_decgan.peers import GivenUp
from lightning_decgan.peers.members import SILENT
from lightning_decgan.strategy import compat, loaders, logs, resume, start
from lightning_decgan.strategy.checkpoint import WholeFiles
from lightning_decgan.strategy.consensus_strategy import ConsensusStrategy
from lightning_decgan.strategy.evaluation import Consensus
from lightning_decgan.strategy.joining.open_run import OpenRun
from lightning_decgan.strategy.layout import Layout, gossiped_tensors, warn_of_frozen_parameters
from lightning_decgan.topology import PowerTopology, Topology, build_topology, merges_well, rebuild

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_log = logging.getLogger("lightning_decgan")

_MOST_WAIT_SECONDS = 0.01


class DecentralizedGossipStrategy(ConsensusStrategy):
    r"""Trains any LightningModule decentralized: neighbours average parameters, instead of all workers gradients.

    Every worker has its own copy of the model and its own shard of the data. After a batch, worker i swaps a snapshot
    of its parameters with its neighbours and moves towards theirs, :math:`x_i \leftarrow \sum_j W_{ij} x_j`, where W is
    a doubly stochastic mixing matrix. With the optimizers of `lightning_decgan.optim` this is DPOSG; with any other it
    is decentralized SGD. All workers meet for evaluations and checkpoints, not after each batch.

    Args:
        topology: who talks to whom: a name (`"ring"`, `"exponential"`, `"one_peer_exponential"`, `"random_matching"`,
            `"random_ring"`, `"torus"`, `"hypercube"`, `"complete"`), a `Topology`, a callable that takes the number of
            workers, a `networkx.Graph` on the nodes 0 to N - 1, or a symmetric doubly stochastic (N, N) matrix.
            With `decgan run`, where N changes, only a name or a callable. Each worker calls it again when others
            come or go, so it must return the same everywhere, and not draw a seed.
        rounds: gossip rounds after a batch (the paper's t).
        overlap: gossip during the next batch. `False` is the paper's order, which waits.
        max_delay: by how many steps an exchange may be late before a step waits for it; `None`: steps never wait.
            It must be 0 with `overlap=False`.
        compression: `None`, `"auto"`, `"sparse"`, `"bfloat16"`, `"int8"`, `PowerGossip(rank)`, or an object of
            your own (`gossip.compression.Compression`). With `decgan run`, `None` means `"auto"`, unless
            `buffers="average"` or `gossip_every` is above 1.
        gossip_every: exchange after every n-th batch; with `accumulate_grad_batches`, after every n-th step.
        outer: `OuterNesterov(lr, momentum)` adds momentum to what changed between two exchanges.
        buffers: `"local"`, or `"average"` to gossip floating-point buffers (BatchNorm statistics) as well, neither
            with `outer` nor with a compression other than `"bfloat16"`.
        evaluate: validate with the average of all workers, `"consensus"`, or with each worker's own model, `"local"`.
        seed: of random topologies and compression.
        timeout: how long a worker may stay silent before the others go on without it; `None`: 30 seconds, 10 with
            `decgan run`.
        workers_per_device: how many workers share each device of the Trainer. With 4 and `Trainer(accelerator="gpu",
            devices=1)` four workers train on one GPU.
        on_failure: `"continue"` without a worker that is lost, or `"raise"` an error that names it.
        min_workers: with fewer, a run of `decgan run` pauses until others join, and any other run ends with an error.
        accelerator, parallel_devices, cluster_environment, checkpoint_io, precision_plugin: as for `DDPStrategy`.
        world_timeout: how long to wait, at the start, an evaluation or a checkpoint, for a worker that answers but does
            not come; then an error is raised, or with `decgan run` the others go on without it.
        start_method: `"popen"`, `"spawn"`, `"fork"` or `"forkserver"`; in a notebook it is always `"fork"`.

    Raises:
        ValueError, TypeError: when made, or when given to a Trainer: a setting is not valid, or the topology does not
            exist for this number of workers.
        PeerError: while training, when the others have given up this worker or one of them has failed, or, with
            `on_failure="raise"`, when one is lost.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = DecentralizedGossipStrategy(topology="complete", rounds=2)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=4, logger=False, barebones=True)
        >>> trainer.strategy.topology.workers
        4

    Source: Liu et al., "A Decentralized Parallel Algorithm for Training Generative Adversarial Nets", NeurIPS 2020,
    arXiv:1910.12999.
    """

    strategy_name = "decentralized_gossip"

    def __init__(
        self,
        topology: Any = "one_peer_exponential",
        rounds: int = 1,
        overlap: bool = True,
        max_delay: int | None = 0,
        compression: str | Compression | None = None,
        gossip_every: int = 1,
        outer: OuterNesterov | None = None,
        buffers: Literal["local", "average"] = "local",
        evaluate: Literal["consensus", "local"] = "consensus",
        seed: int = 0,
        timeout: timedelta | None = None,
        on_failure: Literal["continue", "raise"] = "continue",
        workers_per_device: int = 1,
        min_workers: int = 1,
        *,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        world_timeout: timedelta = default_pg_timeout,
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
    ) -> None:
        self.rounds = check_integer("rounds", rounds, 1)
        self.gossip_every = check_integer("gossip_every", gossip_every, 1)
        self.seed = check_integer("seed", seed, 0)
        self.max_delay = None if max_delay is None else check_integer("max_delay", max_delay, 0)
        check_choice("overlap", overlap, (True, False))
        check_choice("buffers", buffers, ("local", "average"))
        check_choice("on_failure", on_failure, ("continue", "raise"))
        if outer is not None and not isinstance(outer, OuterNesterov):
            raise TypeError(f"outer must be None or OuterNesterov(lr, momentum), found {outer!r}")
        codec = build_compression(compression)
        if buffers == "average" and codec not in (None, BFloat16()):
            raise ValueError(f"buffers must be 'local' with {codec}, whose errors could make variances negative")
        if outer is not None and buffers == "average":
            raise ValueError("buffers must be 'local' with an outer step, whose momentum could make variances negative")
        if max_delay != 0 and not overlap:
            raise ValueError(f"max_delay must be 0 with overlap=False, found {max_delay}")
        super().__init__(
            evaluate=evaluate,
            timeout=timeout,
            world_timeout=world_timeout,
            workers_per_device=workers_per_device,
            min_workers=min_workers,
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            start_method=start_method,
        )
        # Whoever joins may have a slow network. But rare exchanges need larger messages than `Auto` may choose.
        if codec is None and self.is_open and buffers == "local" and gossip_every == 1:
            codec = Auto()
        self.overlap, self.outer, self.compression = overlap, outer, codec
        self.buffers, self.on_failure = buffers, on_failure
        self.tamper: Callable[[FlatBuffer], None] | None = None  # set by FaultInjector: spoils what is sent
        self._topology_spec = topology
        self._events: EventLog | None = None

    # ---- what monitors read ----

    @property
    def topology(self) -> Topology:
        """The topology of this run's workers."""
        if not hasattr(self, "_rule"):
            raise RuntimeError("the topology depends on the number of workers: give the strategy to a Trainer first")
        if self._peers is None or self._ranks == tuple(self._rule.members):
            return self._rule
        return rebuild(self._rule, self._ranks, self._peers.mesh.members.apart)

    @property
    def events(self) -> list[GossipEvent]:
        """What this worker noticed: losses, rejected messages."""
        return [] if self._events is None else self._events.events

    def gather_events(self) -> list[dict[str, Any]]:
        """All workers' events in the order of their time; all workers must call this."""
        everybodys = self.gather_values([vars(event) for event in self.events])
        return sorted(itertools.chain(*everybodys), key=lambda event: event["time"])

    @property
    def last_report(self) -> GossipReport | None:
        """What the last finished exchange of this worker cost and saw."""
        return self._gossiper.last_report if self._gossiper else None

    @property
    def totals(self) -> GossipTotals:
        """Sums over this worker's finished exchanges."""
        return self._gossiper.totals if self._gossiper else GossipTotals()

    # ---- start ----

    @override
    def _know_workers(self, workers: int) -> None:
        if self.is_open and not isinstance(self._topology_spec, str) and not callable(self._topology_spec):
            raise ValueError(
                "topology must be a name or a function of the number of workers with decgan run, whose workers come and"
                f" go, found {type(self._topology_spec).__name__}"
            )
        self._rule = build_topology(self._topology_spec, workers, seed=self.seed, rounds=self.rounds)
        self._checkpoint_io = self._checkpoint_io or WholeFiles()  # earlier, a Trainer would refuse a plugin for it

    @override
    def _note(self, kind: str, worker: int, detail: str) -> None:
        if self._events is not None:
            self._events.add(kind, self.totals.steps, worker, detail)

    @override
    def setup_environment(self) -> None:
        compat.disarm_world_broadcasts(self._module.trainer, self._may_leave)
        turn = nullcontext if self._open_run is None else self._open_run.turn_to_prepare_data
        compat.wait_for_prepared_data(self._module.trainer, turn)
        loaders.keep_trainer_here(self._module.trainer)
        logs.reduce_logged_values_at_once(self._module.trainer)
        compat.compare_clocks_seldom(self._module.trainer)
        compat.look_for_checkpoints_locally(self._module.trainer)
        compat.average_before_last_hooks(self._module.trainer)
        compat.meet_before_saving(self._module.trainer)
        if self.root_device.type == "cpu":  # what comes back from a GPU is a copy, and can be written to
            compat.avoid_inference_mode(self._module.trainer)
        if self.is_fitting:  # user code may ask for the loaders at any time from here on
            progress = self._module.trainer.fit_loop.epoch_loop.batch_progress
            # A loader without a length is asked for its first batch before Lightning counts from 0 again.
            self._data_order = resume.DataOrder(lambda: 0 if progress.is_last_batch else progress.current.ready)
            self._random_states = resume.get_random_state(), {}
        super().setup_environment()

    @override
    def setup(self, trainer: Trainer) -> None:
        if self.is_fitting and getattr(trainer, "_val_check_time_interval", None) is not None:
            raise ValueError(
                "Trainer(val_check_interval=...) must be a number of batches or a part of an epoch, found a time:"
                " by their own clocks, workers would not validate after the same batch"
            )
        if self.is_fitting:
            callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
            if self.is_open and any(hasattr(callback, "apply_pruning") for callback in callbacks):
                raise ValueError(
                    "ModelPruning cannot be used with decgan run: it renames parameters, and workers that join later"
                    " would not train them"
                )
            if self._restored is None:  # else a worker that is not sound leaves by itself, and the others go on
                start.check_finite(self._module)  # not earlier: a hook may have brought the weights only now
            start.warn_of_shared_statistics(self._module)
        super(DDPStrategy, self).setup(trainer)  # what DDP adds to it is for its own wrapper
        if self.is_fitting:
            start.check_optimizers(self.optimizers)
            if self.world_size > 1 or self.is_open:
                warn_of_frozen_parameters(self.optimizers)
        self._description = self._describe()
        start.compare_workers(self.collectives, self._description)
        if self._open_run is not None and self.is_fitting:
            # Whoever joins must be as far in its script, and takes over the state of the others' optimizers.
            self._description.append(f"training {self._open_run.ended + 1} of the script")
            self._description += [f"optimizer {type(optimizer).__name__}" for optimizer in self.optimizers]
            self._code = start.digest_code(self._module)
            if self.is_outside:
                self._open_run.check(self._about())
            self.collectives.mesh.about = self._about
        if self.is_fitting or self.evaluate == "consensus" or self._gossiper is None:
            self._start_from_worker_zero()
        if self.is_open and any(isinstance(logger, TensorBoardLogger) for logger in trainer.loggers):
            with suppress(ImportError):  # there is tensorboardX in its place
                # Now: whoever follows the first worker would stop for it between two batches.
                from torch.utils import tensorboard  # noqa: F401
        counts_steps = any(schedule.interval == "step" for schedule in trainer.lr_scheduler_configs)
        if self.is_open and counts_steps and trainer.max_steps == -1 and trainer.max_epochs != -1:
            _log.warning(
                "epochs get shorter when workers join, so a schedule that counts steps may not come to its end: set"
                " Trainer(max_steps=...) instead of max_epochs"
            )
        if self.is_fitting:
            assert self._data_order is not None
            if self._restored is not None:
                self._data_order.load_state_dict(self._restored["data_order"])
            self._consensus, self._stage_has_begun, self.next_look = Consensus(), False, 0
            self._start_gossip()

    def _describe(self) -> list[str]:
        """What has to be the same on all workers."""
        settings = (
            "rounds", "overlap", "max_delay", "compression", "gossip_every", "outer", "buffers", "evaluate", "seed",
            "on_failure",
        )  # fmt: skip
        optimizers = self.optimizers if self.is_fitting else []  # else they may be of another module
        trainer = self._module.trainer
        callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]  # set by one of Trainer's parts
        limits = ("max_epochs", "max_steps", "accumulate_grad_batches", "val_check_interval", "check_val_every_n_epoch")
        return [
            *describe_tensors(self._module.named_parameters(), "parameter"),
            *describe_tensors(self._module.named_buffers(), "buffer"),
            *(f"gossips {name}" for name in gossiped_tensors(self._module, optimizers, self.buffers)),
            f"topology: {self._rule.describe()}",
            *(re.sub(r" at 0x\w+", "", f"{name}: {getattr(self, name)}") for name in settings),  # objects of users
            *(f"Trainer({name}={getattr(trainer, name)})" for name in limits),
            *(text for callback in callbacks if (text := getattr(callback, "same_for_all", None))),
            *getattr(self._module, "same_for_all", ()),
            *getattr(getattr(trainer, "datamodule", None), "same_for_all", ()),
            f"launch {self.launches} of the script",
        ]

    def _about(self) -> dict[str, Any]:
        """What this worker says of itself."""
        lookout = self._open_run and self._open_run.lookout
        silent = [event.step for event in self.events if event.kind == "worker_lost" and SILENT in event.detail]
        return {
            "description": self._description,
            "code": self._code,
            "steps": self.totals.steps,
            "seconds": time.time(),
            "distance": self.last_report and self.last_report.neighbor_distance,
            "gone": {worker: time.monotonic() - since for worker, since in self._gone_since.items()},
            "split_step": silent[-1] if silent else 0,
            "cannot_call": lookout and lookout.cannot_call,
        }

    def _start_from_worker_zero(self) -> None:
        tensors = [*self._module.parameters(), *self._module.buffers()]
        if self._restored is not None:  # what was saved is each worker's own; other buffers are worker 0's
            saved = self._module.state_dict()  # which users may override
            values = Module.state_dict(self._module, keep_vars=True)
            restored = {id(value) for name, value in values.items() if name in saved}
            tensors = [tensor for tensor in tensors if id(tensor) not in restored]
        self.collectives.copy_from_first(tensors)

    def _start_gossip(self) -> None:
        assert self._peers is not None
        mesh, collectives, swaps, entrance, _ = self._peers
        collectives.outlive_losses = self.on_failure == "continue"
        collectives.gives_up_the_late = self._open_run is not None
        swaps.restart()
        topology, rounds = self._rule, self.rounds
        # t rounds as one, with the neighbours and weights of W^t; not every number of workers allows it.
        if self._open_run is None and merges_well(topology, rounds):
            topology, rounds = PowerTopology(topology, rounds), 1
        self._events = events = EventLog(self.worker)
        neighborhood = Neighborhood(self.worker, topology, mesh.newest_members)
        settings = swaps, rounds, self.compression, self.outer, self.seed, events
        self._layout = Layout(self._module, self.buffers, lambda vector: Exchange(vector, neighborhood, *settings))
        self._gossiper = Gossiper(
            *self._layout.lay_out(self.optimizers),
            self.overlap,
            self.gossip_every,
            self.max_delay,
            # Where workers come and go, one that vanishes must not stop its neighbours until it is given up.
            max_wait=None if self._open_run is None else _MOST_WAIT_SECONDS,
        )
        collectives.on_begin, collectives.on_end = self._gossiper.pause, self._gossiper.go_on
        entrance.open()

    @override
    def on_train_start(self) -> None:
        trainer = self._module.trainer
        self.checkpoints.folders = self.broadcast(self.checkpoints.own_folders())
        self.checkpoints.is_training = True
        logs.agree_on_log_versions(trainer)
        has_uneven_epochs = loaders.validate_equally_often(trainer)
        self._consensus.trained = {id(parameter) for parameter in self._module.parameters() if parameter.requires_grad}
        is_late = self.max_delay != 0 or self.is_open or isinstance(self.compression, Auto)
        self._may_be_late = has_uneven_epochs or is_late or self.outer is not None  # whose step moves the mean
        assert self._gossiper is not None
        self._gossiper.exchange.begin_here()  # a resumed run loads its own point next
        if self._restored is not None:
            self._layout.follow(self.optimizers, self._gossiper)  # a callback may have unfrozen parameters by now
            state, self._restored = self._restored["gossip"], None  # it is larger than the model
            if len({*self.gather_values(state["exchange"]["topology"])}) > 1:  # saved while somebody was lost
                state["exchange"]["links"] = {}  # of some, only one end would remember
            self._gossiper.load_state_dict(state)
            assert self._peers is not None
            self._peers.swaps.restart()  # a search for a learning rate, in this fit, has counted further
            self.barrier()  # from which all go on with the same exchange
        assert self._data_order is not None
        if trainer.ckpt_path and not self.totals.steps:  # saved by another number of workers, without their counts
            batches = trainer.fit_loop.total_batch_idx + 1
            self.totals.steps = trainer.global_step if self._module.automatic_optimization else batches
        if not self._data_order.go_on():  # not earlier: all must split their data alike
            start.draw_own_random_numbers(self.global_rank, self.totals.steps)

    @override
    def _join(self, run: OpenRun) -> dict[str, Any]:
        """With `decgan run`: end the gossip here, and begin it anew with the others, from where they are."""
        assert self._gossiper is not None
        earlier, totals = self.events, self.totals
        self._gossiper.close()
        self._gossiper.forget()  # an error in it would keep its buffers
        self._gossiper.vector.leave_device()  # or the GPU would hold them beside those of the next one
        self.collectives.forget_gossip()
        if run.lookout is not None:  # it has taken part before; a newcomer would only lose half a second
            gc.collect()  # buffers of that time refer to themselves, and are as large as several models
        progress = super()._join(run)
        self.collectives.mesh.about = self._about
        self.checkpoints.folders, self._consensus.differing = progress["folders_of_first"], set(progress["differing"])
        self._start_gossip()
        self.events[:0] = earlier
        self._gossiper.totals = totals  # what this worker has sent and waited so far
        self._gossiper.number, self._gossiper.totals.steps = progress["round"], progress["steps"]
        return progress

    @override
    def _progress(self) -> dict[str, Any]:
        assert self._gossiper is not None
        return super()._progress() | {
            "folders_of_first": self.checkpoints.folders,
            "differing": sorted(self._consensus.differing),
            "round": self._gossiper.number,
            "steps": self._gossiper.totals.steps,
        }

    # ---- a batch ----

    @override
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.epochs is not None:
            with suppress(GivenUp):  # it joins the others again after this batch
                self.epochs.wait_for_plan(self._idle)
            self.epochs.begin_batch()
        # Give all worker 0's buffers, once: a hook may have set them there alone, as DDP allows.
        has_hook = type(self._module).on_train_batch_start is not LightningModule.on_train_batch_start
        if has_hook and not self.is_open and not self._module.trainer.fit_loop.total_batch_idx:
            self.collectives.copy_from_first([*self._module.buffers()])

    def _idle(self) -> None:
        """This worker is far ahead of the slowest one, and only gossips for a moment."""
        if self._module.trainer.received_sigterm:
            raise SIGTERMException
        assert self._gossiper is not None
        self._gossiper.idle()

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        self._consensus.forget()  # its copies of the model would take memory that the batch needs
        # Where exchanges may be late nothing is postponed: one that is due there starts after this batch.
        if self._gossiper is not None and self._gossiper.has_postponed and not self._may_be_late:
            self._layout.follow(self.optimizers, self._gossiper)  # hooks may have replaced tensors since
            self._gossiper.start()
        output = super().training_step(*args, **kwargs)
        if not self._module.automatic_optimization:  # all optimizers have stepped in there
            self._after_batch()
        return output

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        output = super().optimizer_step(optimizer, closure, model, **kwargs)
        # Also when a gradient scaler has skipped the step: the neighbours wait for this exchange.
        if self._module.automatic_optimization:
            self._after_batch()
        return output

    def _after_batch(self) -> None:
        """Gossip. With `decgan run`, join the others again if they have given up this worker."""
        while self._gossiper is not None:
            try:
                self._gossip()
                return
            except GivenUp as error:
                if self._open_run is None or not self._stage_has_begun:  # nobody joins in a search
                    raise
                _log.warning("%s It joins them again.", error)
                start.disconnect()

    def _gossip(self) -> None:
        if self._open_run is not None and self._stage_has_begun:
            self._join_or_let_in(self._open_run)
        assert self._gossiper is not None
        self._layout.follow(self.optimizers, self._gossiper)
        self._gossiper.tamper = self.tamper
        self._gossiper.step(postpone=not self._may_be_late and compat.is_before_meeting(self._module.trainer))
        self.collectives.mesh.check()  # any worker's failure ends all; a wait looks only at those it waits for
        self._follow_members()

    # ---- data ----

    def forget_loaders(self) -> None:
        """New ones are about to take their place."""
        if self._data_order is not None:
            self._data_order.forget_loaders()

    @override
    def process_dataloader(self, dataloader: object) -> object:
        if isinstance(dataloader, DataLoader):
            if self.is_open and isinstance(dataloader.sampler, DistributedSampler) and not len(dataloader):
                vars(dataloader.batch_sampler)["drop_last"] = False  # so many have joined that nobody has a whole batch
            if self.is_fitting and self._module.trainer.training and self._data_order is not None:
                self._data_order.follow(dataloader)
            else:
                resume.draw_alike(dataloader)
        return dataloader

    # ---- end ----

    @override
    def teardown(self) -> None:
        if self._gossiper is not None:
            trainer = self._module.trainer
            was_at_its_end = self.is_fitting and not self._is_over and trainer.fit_loop.max_batches
            if was_at_its_end and not trainer.interrupted:  # resumed with nothing left: `on_run_end` was skipped
                self.meet_at_the_end()
            self._gossiper.close()
            self._gossiper.vector.leave_device()
            before, _ = self._random_states
            if self.is_fitting and before:
                self._random_states = {}, resume.get_random_state()
                resume.go_on_from(before)  # what the script draws next, such as a split, is alike everywhere
        self._restored = None
        self._is_over = self._is_over and self._stage_has_begun  # the end of a search is not that of the training
        super().teardown()
        if self._gossiper is not None:
            self._consensus.follow(self._module)
            assert self.accelerator is not None
            self.accelerator.teardown()  # frees what these copies took on the GPU

    def __getstate__(self) -> dict[str, Any]:
        own = ("_peers", "_events", "_gossiper", "_layout", "_data_order", "epochs")  # connections and threads stay
        return super().__getstate__() | dict.fromkeys(own)
