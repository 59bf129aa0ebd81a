"""Tells Lightning about one worker: its rank, its device, and how it takes part in collectives."""

from __future__ import annotations

import os
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any, override

import torch
from torch import Tensor

from lightning_decgan.compat.lightning_api import (
    DDPStrategy,
    LightningModule,
)
from lightning_decgan.engine import collective_calls
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.sharing.policy import STAYS, is_single_number, without_rest_of_storage
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.startup import start
from lightning_decgan.strategy.startup.devices import own_device
from lightning_decgan.utils.checks import check_integer

# In these hooks, scripts usually compute how many steps the training will have.
_PLANNING_HOOKS = ("setup", "configure_optimizers", "on_fit_start", "on_train_start")
_OWN_FOLDER = "<each machine keeps its own folder>"


class WorkerStrategy(DDPStrategy):
    """The base of `DecentralizedGossipStrategy`, which knows who this worker is and nothing of the training.

    Ranks come from the workers that are present, so they change when others come or go.

    Args:
        run: the state that all parts of the strategy share.
        workers_per_device: how many workers share each device of the Trainer.
        *plugins, **options: the arguments of `DDPStrategy`.
    """

    def __init__(self, run: Run, workers_per_device: int, *plugins: Any, **options: Any) -> None:
        self.run, self.settings = run, run.settings
        self.workers_per_device = check_integer("workers_per_device", workers_per_device, 1)
        self._until_setup = ExitStack()  # holds what is undone when the data has been prepared
        self._until_handled = ExitStack()  # holds what is undone when the hooks for an exception have run
        super().__init__(*plugins, **options)

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_until_setup": ExitStack(), "_until_handled": ExitStack()}

    @override
    def connect(self, model: LightningModule) -> None:
        super().connect(model)
        self.run.take_module(model)

    # ---- this worker ----

    @property
    def worker(self) -> int:
        """This worker's ID. It stays the same when other workers are lost, whereas `global_rank` may decrease."""
        return self.global_rank if not self.is_connected else self.run.worker

    @property
    def lost_workers(self) -> tuple[int, ...]:
        """The IDs of the workers that were lost in the last `fit`."""
        return self.engine.roster.lost if self.engine else ()

    @property
    def module(self) -> Any:
        """The LightningModule."""
        return self.lightning_module

    @property
    def trainer(self) -> Any:
        """The Trainer that this strategy belongs to."""
        return self.module.trainer

    @property
    def engine(self) -> Engine | None:
        """The `Engine` of the current or last `fit`; None before the first."""
        return self.run.engine

    node = engine  # the name by which users call `correct_gradients`

    @property
    def connection(self) -> Connection:
        """The other workers. Use this only once `is_connected` is true."""
        return self.run.connection

    @property
    def is_connected(self) -> bool:
        """Whether this worker has connected to the others."""
        return self.run.is_connected

    @property
    def is_open(self) -> bool:
        """Whether other workers can join this run, which is so if `decgan run` started it."""
        return self.settings.plan.may_join

    @property
    def is_outside(self) -> bool:
        """Whether this worker is joining a run and does not take part in it yet."""
        return self.run.is_outside

    @property
    def has_sites(self) -> bool:
        """Whether the workers train as several sites, each with data of its own."""
        return self.run.stage is not None and self.engine is not None and self.engine.roster.has_sites

    @property
    def may_have_sites(self) -> bool:
        """Whether the settings let the machines of this run have data of their own, whatever that data looks like.

        If so, callbacks must not send other workers anything that reveals samples, such as the features for an FID.
        """
        return self.is_connected and self.settings.plan.may_have_sites and self.run.sites.is_private

    @property
    def place_in_site(self) -> tuple[int, int]:
        """This worker's rank among those that have the same data, and their number."""
        return self.run.sites.place

    @property
    def is_fitting(self) -> bool:
        """Whether the Trainer runs `fit`."""
        return self.run.is_fitting

    @property
    def silence_timeout(self) -> timedelta:
        """How long a worker may stay silent before the others go on without it."""
        silence_seconds, _ = self.settings.waits
        return timedelta(seconds=silence_seconds)

    # ---- ranks and devices ----

    @property
    @override
    def global_rank(self) -> int:
        self.run.accesses.note_rank()
        if not self.is_connected:
            return super().global_rank
        if self._plans_as_founder():  # the rank must stay below the size
            return min(self.run.world.rank, self.run.directory.founders - 1)
        return self.run.world.rank

    @property
    @override
    def local_rank(self) -> int:
        environment = self.cluster_environment  # `torch.compile` cannot trace a property of `super()`
        self.run.accesses.note_rank()
        return 0 if environment is None else environment.local_rank()

    @property
    @override
    def node_rank(self) -> int:
        environment = self.cluster_environment
        self.run.accesses.note_rank()
        return 0 if environment is None else environment.node_rank()

    @property
    @override
    def world_size(self) -> int:
        # Code that computes its number of steps from this expects epochs of a fixed length.
        if self.run.accesses.hook in _PLANNING_HOOKS and self.is_fitting and self.trainer.max_steps == -1:
            self.run.accesses.note_length()
        if not self.is_connected:
            return super().world_size
        size = self.run.world.size
        return self.run.directory.founders if self._plans_as_founder() else size

    def _plans_as_founder(self) -> bool:
        """Whether a joining worker's script is planning its training, which must come out as the run's did.

        In later hooks scripts also write files by their rank, so there it is the real one.
        """
        return self.run.is_planning and self.is_outside

    @property
    @override
    def num_nodes(self) -> int:
        return self.world_size // self._workers_per_machine if self.is_open else self._num_nodes

    @num_nodes.setter
    def num_nodes(self, machines: int) -> None:
        self._num_nodes = machines

    @property
    def _workers_per_machine(self) -> int:
        """This command's workers; 1 if they do not divide the world size, as scripts multiply this by `num_nodes`."""
        workers = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        return 1 if self.world_size % workers else workers

    @property
    @override
    def is_global_zero(self) -> bool:
        if not self.is_connected:
            return super().is_global_zero
        self.run.accesses.note_rank()
        return self.run.world.is_first

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        is_solo = self.is_connected and self.run.world.is_solo
        if (self.is_outside or is_solo) and not self.trainer.training:
            return {"num_replicas": 1, "rank": 0}
        if not self.is_connected or not self.settings.plan.may_have_sites:
            return {"num_replicas": self.world_size, "rank": self.global_rank}
        if not self.trainer.training:  # each site validates on its own data
            rank_in_site, site_size = self.run.sites.place
            return {"rank": rank_in_site, "num_replicas": site_size}
        # A joining worker's script must compute the same epoch length as the workers that began the run, so it is told
        # their number. `epochs.py` assigns the actual samples.
        founders = self.run.directory.founders
        return {"num_replicas": founders, "rank": int(self.global_rank) % founders}

    @property
    @override
    def parallel_devices(self) -> list[torch.device] | None:
        """The device of each worker on this machine."""
        if self.is_open and self._parallel_devices:
            return self._parallel_devices * self._workers_per_machine
        return self._parallel_devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        if devices:
            per_worker = [device for device in devices for _ in range(self.workers_per_device)]
            devices = per_worker[:1] if self.is_open else per_worker
        self._parallel_devices = devices

    @property
    @override
    def root_device(self) -> torch.device:
        """This worker's own device."""
        assert self._parallel_devices
        if self.is_open:
            return own_device(self._parallel_devices[0])
        # The list may hold a single CPU for several workers that Ray Train has started.
        return self._parallel_devices[super().local_rank % len(self._parallel_devices)]

    @override
    def set_world_ranks(self) -> None:
        if isinstance(self.run.launcher, ElasticLauncher) and not isinstance(
            self.cluster_environment, start.OpenEnvironment
        ):
            self.cluster_environment = start.OpenEnvironment()
            self._start_method = "popen"
        if not self.is_connected and not self.is_open:
            super().set_world_ranks()
        elif self.is_connected:
            self.run.tell_rank()

    # ---- what all workers do together, also after a loss ----

    def gather_values(self, value: Any, what: str = "gather_values") -> list[Any]:
        """Gather a JSON-serializable value from every worker, in rank order. All workers must call this."""
        return self.run.gather_values(value, what)

    @override
    def broadcast[T](self, obj: T, src: int = 0) -> T:
        if not self.is_connected or self.run.collectives.is_alone:
            return obj
        # All workers send their objects, in case that the source is lost. Between machines only the source may.
        may_send = is_single_number(obj) or not self.run.sites.is_private
        is_own_folder = self.settings.data == "own" and self._is_folder_of_trainer(obj)
        for _ in self.run.world.workers:
            is_source = self.run.world.workers.index(self.worker) == src
            own = obj if is_source else without_rest_of_storage(obj) if may_send else STAYS
            received = self._broadcast(_OWN_FOLDER if is_own_folder else own, src)
            marker = received if isinstance(received, str) else ""
            if is_own_folder or marker == _OWN_FOLDER:
                return self._folder_of_machine(obj)
            if marker != STAYS:
                return received
        raise WorkerLost(f"the worker of rank {src} was lost before its broadcast")

    def _broadcast(self, own: Any, source: int) -> Any:
        received = collective_calls.broadcast(self.connection, own, source)
        self.run.update_members()
        return received

    def _is_folder_of_trainer(self, value: Any) -> bool:
        """Whether a value is a path within the folders of logs and checkpoints, which Lightning broadcasts."""
        if not isinstance(value, str | os.PathLike):
            return False
        owners = (*self.trainer.loggers, *self.trainer.checkpoint_callbacks)
        named = (getattr(owner, name, None) for owner in owners for name in ("save_dir", "root_dir", "dirpath"))
        folders = [os.fspath(each) for each in (self.trainer.default_root_dir, *named) if isinstance(each, str | Path)]
        return any(os.fspath(value).startswith(folder) for folder in folders if folder)

    def _folder_of_machine(self, path: Any) -> Any:
        """Return this worker's path; with `data="own"`, that of the first worker on its machine."""
        if self.settings.data != "own":
            return path
        first = self.run.sites.from_first_of_machine("broadcast of a folder", path and os.fspath(path))
        return Path(first) if isinstance(path, Path) else first

    @override
    def reduce(self, tensor: Any, group: Any | None = None, reduce_op: Any = "mean") -> Any:
        if not self.is_connected or group is not None or not isinstance(tensor, Tensor):
            return super().reduce(tensor, group, reduce_op)
        collective_calls.reduce(self.connection, tensor, reduce_op)
        self.run.update_members()
        return tensor

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        decisions = self.gather_values(bool(decision), "reduce_boolean_decision")
        return False not in decisions if all else True in decisions

    def fail(self, error: BaseException) -> None:
        """Handle an error on this worker. If it comes from the worker's own code, make the other workers fail too.

        A signal, or an error that another worker caused, is not passed on. Under `decgan run` this worker only
        disconnects, and the others continue. The workers can no longer meet, so each runs the `on_exception` hooks by
        itself, and a checkpoint that those save is the first worker's own.
        """
        self._until_setup.__exit__(type(error), error, error.__traceback__)
        if not self.is_connected:
            return
        self.connection.fail(error)
        if self.engine is not None:
            self.engine.abort_batch()
        self._until_handled.enter_context(self.run.world.echoing())

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Let collectives include the others again. Lightning calls this after the user's hooks of this name.

        Under `decgan run`, a worker that was asked to leave does so now. While its process ends, the others would count
        it as a member that has skipped their collectives, and would rely on it for checkpoints and for its data. After
        the script's own `sys.exit` it stays, as all workers may meet again in a `finally` block.
        """
        self._until_handled.close()
        if self.is_connected and self.is_open and self.trainer.received_sigterm:
            self.connection.leave(at_once=True)  # the script may need the time left for saving
        super().on_exception(exception)
