"""The strategy for Lightning Fabric, `Fabric(strategy="decentralized_gossip")`.

After the optimizers have stepped, it calls the engine (`engine/driver.py`), which gossips with other workers.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import replace
from functools import cache, partial, wraps
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, override

import fsspec
import torch
import torch.distributed as dist
from torch.nn import Module, ModuleList
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from lightning_decgan.compat.ddp_options import OPTIONS_OF_DDP, follow_options, ignore_comm_hook
from lightning_decgan.compat.exits import watch_exits
from lightning_decgan.compat.lightning_api import PACKAGE, ClusterEnvironment, set_rank_zero
from lightning_decgan.compat.patches import patch
from lightning_decgan.engine import pending_passes
from lightning_decgan.engine.connection import Connection, connect
from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.costs import OWN_PACE, Advice
from lightning_decgan.engine.driver import LoopDriver, can_be_joined
from lightning_decgan.engine.plain_loop import PlainLoop
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.engine.step_boundary import StepBoundary
from lightning_decgan.gossip.optimizers.optimizer_state import load_state
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.progress.clock import BatchRecord, move_schedules
from lightning_decgan.gossip.seeding.seeds import RandomNumbers, draw_own_random_numbers
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers import PeerError
from lightning_decgan.peers.protocols.objects import warn_of_old_torch
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.strategy.assignable import AssignableSettings
from lightning_decgan.strategy.checkpoints.each_machine import save_on_each_machine
from lightning_decgan.strategy.checkpoints.format import WholeFiles, damaged
from lightning_decgan.strategy.checkpoints.sending import follow_plugin
from lightning_decgan.strategy.data import own_data
from lightning_decgan.strategy.data.samplers import allow_default_device, sampler_of, take_turns
from lightning_decgan.strategy.startup import start
from lightning_decgan.strategy.startup.devices import own_device
from lightning_decgan.utils.checks import check_choice
from lightning_decgan.utils.damage import is_damaged_file

if TYPE_CHECKING or PACKAGE == "lightning.pytorch":
    from lightning.fabric.strategies import DDPStrategy, Strategy
    from lightning.fabric.wrappers import _FabricModule
else:
    from lightning_fabric.strategies import DDPStrategy, Strategy
    from lightning_fabric.wrappers import _FabricModule

_SEED_SPACING = 1 << 20  # the distance between two workers' seeds; a sampler adds the epoch to its seed
_COUNT_BY_PROGRESS = "The loop must then count by fabric.strategy.progress"
_TOO_LATE = (
    "a worker cannot join a Fabric loop that has begun: the loop counts its own steps. To begin on several machines"
    " together, start the first with decgan run --min-workers N. To join at any time, let the loop go by"
    " fabric.strategy.progress"
)


# This is not a `DDPStrategy`, which Fabric refuses on Apple's GPU. The methods that it borrows from that class need
# neither the DDP wrapper nor gloo.
class DecentralizedGossipStrategy(AssignableSettings, Strategy):
    """Trains a Fabric loop by gossip: neighbours average their parameters after the optimizers have stepped.

    Args:
        pace: `"equal"`: every worker does every step, so the loop may count its steps itself. `"own"`: a slower worker
            skips steps. For that, and for a worker to join later, the loop must read its step from `progress`.
        start_method: `"popen"`, `"spawn"`, `"fork"` or `"forkserver"`, as for Fabric's `DDPStrategy`.
        **settings: the settings of `Node`. With `decgan run`, the run begins when `min_workers` workers are there.
            Options of DDP are accepted as by the Trainer's strategy.

    Raises:
        ValueError, TypeError: a setting is not valid.

    Example:
        >>> from lightning.fabric import Fabric
        >>> Fabric(strategy=DecentralizedGossipStrategy(topology="ring"), accelerator="cpu", devices=4).world_size
        4
    """

    all_gather, all_reduce, broadcast = DDPStrategy.all_gather, DDPStrategy.all_reduce, DDPStrategy.broadcast
    _gossiping: DecentralizedGossipStrategy | None = None  # the strategy whose engine is active: one per process

    def __init__(
        self,
        *,
        pace: Literal["equal", "own"] = "equal",
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
        **settings: Any,
    ) -> None:
        super().__init__()
        check_choice("pace", pace, ("equal", "own"))
        check_choice("start_method", start_method, ("popen", "spawn", "fork", "forkserver"))
        of_gossip = {name: value for name, value in settings.items() if name not in OPTIONS_OF_DDP}
        self.settings = Settings(pace=pace, **follow_options(settings) | of_gossip)
        self._start_method = start_method
        # Fabric fills in these three.
        self.cluster_environment: Any = None
        self.parallel_devices: list[torch.device] = []
        self._num_nodes = 1
        self._backward_sync_control: Any = SimpleNamespace(no_backward_sync=self._no_sync)
        self._modules = ModuleList()
        self._loop = PlainLoop(self._modules, [], [])
        self._connection: Connection | None = None
        self._driver: LoopDriver | None = None
        self._draws: RandomNumbers | None = None
        self._same_start: SameStart | None = None
        self._boundary = StepBoundary()
        self._until_optimizer = ExitStack()  # holds the hook `_refuse_step` until an optimizer is set up
        self._has_published = False  # whether this worker has described its data to the others
        self._sampler: Any = None  # that of the training loader, if it shards the data

    def __deepcopy__(self, memo: dict[int, Any]) -> DecentralizedGossipStrategy:
        return self  # a model that is set up holds the strategy, and may be copied for a moving average

    @property
    @override
    def _has_begun(self) -> bool:
        return self._connection is not None

    # ---- for the loop ----

    @property
    def progress(self) -> int:
        """The number of steps of the run so far, including those that this worker has skipped.

        Read it only after `fabric.setup` and `fabric.load`, because a late worker joins the run on the first read.
        """
        return self._begin(reads_progress=True).progress

    def average(self) -> None:
        """Give the models the exact mean of all workers. All workers must call this; `fabric.save` calls it too."""
        if self._driver is not None:
            self._driver.engine.average()

    def state_dict(self) -> dict[str, int]:
        """Return the progress. `fabric.save` stores it if the strategy is part of the saved state."""
        return {"progress": self._loop.steps}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Restore the progress from a `state_dict`, before the first step."""
        if self._driver is not None:
            raise RuntimeError("the strategy must be loaded before the first step, and before its progress is read")
        self._loop.resume_at(state["progress"])

    # ---- this worker ----

    @property
    def num_nodes(self) -> int:
        """The number of machines that Fabric was given."""
        return self._num_nodes

    @property
    def num_processes(self) -> int:
        """The number of workers on this machine, according to Fabric's devices."""
        return len(self.parallel_devices)

    @property
    def node_rank(self) -> int:
        """This machine's number."""
        return self.cluster_environment.node_rank()

    @property
    def local_rank(self) -> int:
        """This worker's number on its machine."""
        return self.cluster_environment.local_rank()

    @property
    def global_rank(self) -> int:
        """This worker's rank among the workers that currently take part."""
        return self.cluster_environment.global_rank() if self._connection is None else self._connection.world.rank

    @property
    def world_size(self) -> int:
        """The number of workers that currently take part."""
        return self.cluster_environment.world_size() if self._connection is None else self._connection.world.size

    @property
    @override
    def is_global_zero(self) -> bool:
        return self.global_rank == 0

    @property
    @override
    def root_device(self) -> torch.device:
        if self.settings.plan.may_join:
            return own_device(self.parallel_devices[0])
        return self.parallel_devices[self.local_rank]

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """The arguments for `DistributedSampler`.

        At equal pace the workers split the data. At their own pace each worker draws from all data in its own order,
        because a slow worker would fall behind on a fixed share.
        """
        if self.settings.pace == "equal":
            sites = self._connection and self._connection.sites
            rank, size = sites.place if sites and sites.has_own_data else (self.global_rank, self.world_size)
            return {"num_replicas": size, "rank": rank}
        worker = self.global_rank if self._connection is None else self._connection.worker
        seed = int(os.environ.get("PL_GLOBAL_SEED", "0")) + worker * _SEED_SPACING
        return {"num_replicas": 1, "rank": 0, "seed": seed}

    # ---- start ----

    @override
    def _configure_launcher(self) -> None:
        if self.settings.plan.may_join:  # also under `srun`
            self.cluster_environment = start.OpenEnvironment()
        else:
            start.check_fork(self._start_method, self.parallel_devices)
            DDPStrategy._configure_launcher(self)  # type: ignore[arg-type]
        workers = start.count_workers(self._set_ranks(), self.num_nodes, self.num_processes)
        self.settings.machines = self.num_nodes
        self.settings.make_topology(workers)  # raises any error before a process is started
        # If this were set earlier, Fabric would refuse a checkpoint plugin of the user's.
        self._checkpoint_io = self._checkpoint_io or _Checkpoints()

    def _set_ranks(self) -> ClusterEnvironment:
        environment = self.cluster_environment
        # An environment ignores these if its launcher has set the ranks.
        environment.set_global_rank(self.node_rank * self.num_processes + self.local_rank)
        environment.set_world_size(self.num_nodes * self.num_processes)
        set_rank_zero(self.global_rank)
        return environment

    @override
    def setup_environment(self) -> None:
        environment = self._set_ranks()  # a spawned worker knows its rank only now
        settings = self.settings
        super().setup_environment()
        if type(self.checkpoint_io) is not _Checkpoints:
            follow_plugin(self.checkpoint_io)
        place = partial(start.find_place, environment, self.num_nodes, "")
        self._connection = connect(settings, environment.world_size(), place)
        # What `fabric.setup` returns passes this call on to DDP's wrapper, which does not exist here.
        patch(_FabricModule, register_comm_hook=ignore_comm_hook)
        if environment.world_size() > 1:
            watch_exits()
        if settings.pace == "equal" and self._connection.world.is_outside and not can_be_joined(self._connection):
            self._refuse_if_late(self._connection)
        set_rank_zero(self.global_rank)

    @override
    def process_dataloader(self, dataloader: DataLoader) -> DataLoader:
        """Tell the other workers about the first loader, which is assumed to be the training loader.

        They get its size and perhaps hashes of some samples. From these they find out which workers have the same data,
        and how much weight each data set gets.
        """
        allow_default_device(dataloader)
        if self._connection is not None and not self._has_published:
            is_compared = self.settings.data is None and self.settings.plan.may_have_sites
            self._connection.sites.publish(own_data.describe(dataloader, is_compared))
            self._has_published = True
            self._sampler = sampler_of(dataloader)
        return dataloader

    @override
    def module_to_device(self, module: Module) -> None:
        module.to(self.root_device)

    @override
    def setup_module(self, module: Module) -> Module:
        assert self._connection is not None
        self._connection.sites.start_alike(module)
        if self._same_start is None:
            may_skip, has_scaler = self.settings.pace == "own", getattr(self.precision, "scaler", None) is not None
            # Each machine's checkpoint holds its own optimizers, which may have left out different steps.
            self._same_start = SameStart(self._connection, may_skip, counts_steps=not (may_skip or has_scaler))
        self._same_start.add(parameter for parameter in module.parameters() if parameter.requires_grad)
        self._modules.append(module)
        if not self._loop.optimizers():
            self._until_optimizer.enter_context(register_optimizer_step_pre_hook(self._refuse_step))
        return module

    @override
    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        start.check_optimizers([optimizer])
        self._loop.optimizers().append(optimizer)
        self._boundary.idle_steps[optimizer] = 0
        if len(self._boundary.idle_steps) > 1:
            _watch_forward_passes()
        self._until_optimizer.close()
        return optimizer

    @override
    def setup_module_and_optimizers(self, module: Module, optimizers: list[Optimizer], *scheduler: Any) -> Any:
        self._loop.schedulers.extend(filter(None, scheduler))  # older versions of Fabric pass none
        return super().setup_module_and_optimizers(module, optimizers, *scheduler)

    # ---- training ----

    @wraps(Strategy.backward)  # Fabric would forbid `loss.backward()` if it saw that this method is overridden
    def backward(self, *args: Any, **kwargs: Any) -> None:
        """Run a backward pass. A group is formed after the first one, whose gradients it then averages."""
        super().backward(*args, **kwargs)
        if self._driver is None and self._loop.optimizers() and self._may_have_group:
            engine = self._begin().engine
            for optimizer in self._loop.optimizers():
                engine.average_gradients(optimizer)

    @property
    def _may_have_group(self) -> bool:
        workers_here = max(self.num_processes, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        is_default = self.settings.group_devices is None and (self.settings.plan.may_join or self.num_nodes > 1)
        return workers_here > 1 and (is_default or bool(self.settings.group_devices))

    def _no_sync(self, module: Module, enabled: bool = True) -> AbstractContextManager[None]:
        """Implement `fabric.no_backward_sync`, within which each worker of a group keeps its own gradients."""
        if not (enabled and self._may_have_group and self._loop.optimizers()):
            return nullcontext()
        module = getattr(module, "_orig_mod", module)  # Fabric may have compiled it again
        return self._begin().engine.gradient_sync.no_sync(module)

    @override
    def optimizer_step(self, optimizer: Any, **kwargs: Any) -> Any:
        driver = self._begin()
        output = super().optimizer_step(optimizer, **kwargs)
        pending_passes.see_step(optimizer)
        # A step that a gradient scaler has skipped counts too: the neighbours wait for the exchange.
        if self._boundary.ends_step(optimizer):
            self._end_step(driver)
        if self._sampler is not None and driver.engine.roster.lost:
            take_turns(self._sampler)
        return output

    @override
    def clip_gradients_norm(
        self, module: Module, optimizer: Optimizer, max_norm: float, *args: Any, **kwargs: Any
    ) -> Any:
        self._begin().engine.correct_gradients(optimizer, getattr(self.precision, "scaler", None))
        return super().clip_gradients_norm(module, optimizer, max_norm, *args, **kwargs)

    @override
    def clip_gradients_value(self, module: Module, optimizer: Optimizer, clip_val: float) -> None:
        self._begin().engine.correct_gradients(optimizer, getattr(self.precision, "scaler", None))
        super().clip_gradients_value(module, optimizer, clip_val)

    def _refuse_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Raise an error if an optimizer that was not set up steps on the model's parameters.

        torch calls this before every optimizer step, until Fabric has set up an optimizer.
        """
        if not {*held([optimizer])}.isdisjoint(self._modules.parameters()):
            raise RuntimeError(
                f"the optimizer {type(optimizer).__name__} must be set up, or the workers would not gossip after its"
                " steps: optimizer = fabric.setup_optimizers(optimizer)"
            )

    def _begin(self, reads_progress: bool = False) -> LoopDriver:
        """Return the driver, creating it on first use, because models and optimizers may be set up one by one."""
        if self._driver is not None:
            return self._driver
        if self._connection is None or not self._loop.optimizers():
            raise RuntimeError("there is no progress yet: call fabric.setup(model, optimizer) first")
        if self.settings.plan.may_join and self.settings.pace == "equal" and not reads_progress:
            # With fewer than `min_workers`, training pauses until others join. Here none can, so never pause.
            self.settings.min_workers = 1
            self._refuse_if_late(self._connection)
        self._connection.directory.publish(reads_progress=reads_progress)
        if (earlier := DecentralizedGossipStrategy._gossiping) is not None:
            earlier._end()
        self._connection.begin_session()
        plan = replace(self.settings.plan, has_own_counts=self.settings.pace == "equal" and not reads_progress)
        driver = self._driver = LoopDriver(self._loop, self._connection, self._same_start, plan=plan)
        DecentralizedGossipStrategy._gossiping = self
        # Fabric has no hook for the end of training. `atexit` would run too late, because Python first waits for the
        # gossip thread.
        threading._register_atexit(self._end_process, os.getpid())  # type: ignore[attr-defined]
        if self._same_start is not None:
            self._same_start.tell(self._loop.optimizers(), self._loop.steps, waits=True)
        is_late = self._connection.world.is_outside
        advice = Advice(OWN_PACE if reads_progress else f"{OWN_PACE}. {_COUNT_BY_PROGRESS}")
        driver.begin(advice, self._has_published, getattr(self.precision, "scaler", None))
        steps = driver.engine.steps
        set_rank_zero(self.global_rank)
        # A worker that joins late has copied its schedulers from a running worker, which was inside `optimizer.step`
        # and had not stepped them yet. So make up for that one scheduler step here.
        if is_late:
            counts = [count + 1 if count == steps - 1 else count for count in self._loop.batch_record().schedules]
            move_schedules(self._loop.schedulers, [], BatchRecord(schedules=counts))
        self._seed(driver.engine, is_late)
        return driver

    def _refuse_if_late(self, connection: Connection) -> None:
        if connection.world.is_outside:
            connection.refuse_to_join(_TOO_LATE)

    def _seed(self, engine: Engine, is_late: bool) -> None:
        """Leave the script's seeds as DDP would, unless workers skip steps: then seed them as a `Node` does."""
        if self.settings.pace == "own":
            draw_own_random_numbers(engine.connection.worker, engine.steps)
            return
        draws = self._draws = engine.connection.make_random_numbers(engine.device)
        draws.mention_same_noise("call torch.manual_seed(seed + fabric.global_rank) after fabric.setup")
        draws.begin()
        if is_late:
            draws.note_late_join()
        if engine.steps:  # a resumed run must not repeat the noise of its first steps
            draws.seed("resumed", engine.steps)

    def _end_step(self, driver: LoopDriver) -> None:
        steps = self._loop.steps + 1
        if self._draws is not None:  # Fabric has no hook before a step
            self._draws.before_step(driver.engine.group)
        with pending_passes.keeping_weights(held(self._loop.optimizers())):
            driver.end_step()
            driver.begin_step()
        set_rank_zero(self.global_rank)
        # At equal pace the step count jumps only if this worker was evicted, and the others have continued without it.
        if self._loop.steps != steps and self.settings.pace == "equal" and driver.counts_steps_itself:
            self._end(is_over=False)
            refuse(_TOO_LATE)

    @override
    def barrier(self, name: str | None = None) -> None:
        dist.barrier()

    # ---- checkpoints, and the end ----

    @override
    def save_checkpoint(self, path: Any, *args: Any, **kwargs: Any) -> None:
        self.average()
        if self._connection is not None:
            self._connection.world.refresh()  # the first worker may have been lost since the last step
        write = partial(super().save_checkpoint, path, *args, **kwargs)
        write()
        if self._connection is not None:
            save_on_each_machine(self._connection, str(path), self._loop.steps, write, self.checkpoint_io)

    @override
    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        current_launcher().restart.note_loaded(str(path))
        load = super().load_checkpoint
        if isinstance(state, Optimizer):  # from `fabric.load_raw`
            load_state(state, load(path, None, *args, **kwargs))
            return {}
        entries = state if isinstance(state, dict) else {}
        optimizers = {key: entry for key, entry in entries.items() if isinstance(entry, Optimizer)}
        # Fabric calls `load_state_dict` of each entry that has these two methods.
        for key, optimizer in optimizers.items():
            load_optimizer = partial(load_state, optimizer)
            entries[key] = SimpleNamespace(state_dict=optimizer.state_dict, load_state_dict=load_optimizer)
        try:
            return load(path, state, *args, **kwargs)
        finally:
            entries.update(optimizers)

    def _end(self, is_over: bool = True) -> None:
        """Release the engine. With `is_over`, first tell the others that this worker has finished its training."""
        driver, self._driver = self._driver, None
        if driver is not None:
            if is_over:
                with suppress(PeerError):  # this worker's own loop has ended well
                    driver.wait_for_group()
                driver.engine.end()
            driver.engine.release()

    def _end_process(self, pid: int) -> None:
        """End the gossip when process `pid` exits. Except under `decgan run`, its uncaught error fails all workers."""
        if pid != os.getpid() or self._driver is None:  # a loader's forked process runs this at its exit too
            return
        error = getattr(sys, "last_value", None)
        self._driver.engine.connection.fail_others(error)
        self._end(is_over=error is None)


@cache
def _watch_forward_passes() -> None:
    """Report the forward passes of all modules that Fabric sets up. A hook would be copied and compiled with them."""
    original = _FabricModule.forward

    @wraps(original)
    def forward(module: Any, *args: Any, **kwargs: Any) -> Any:
        output = original(module, *args, **kwargs)
        pending_passes.see_forward(module, output)
        return output

    patch(_FabricModule, forward=forward)


class _Checkpoints(WholeFiles):
    """Unpickles a checkpoint only if the user allows it, as torch does. Some versions of Fabric always unpickle."""

    @override
    def load_checkpoint(self, path: Any, map_location: Any = "cpu", weights_only: bool | None = None) -> dict[str, Any]:
        warn_of_old_torch()
        if is_damaged_file(path):
            raise damaged(path)
        filesystem, _ = fsspec.core.url_to_fs(str(path))
        with filesystem.open(str(path), "rb") as file:
            return torch.load(file, map_location, weights_only=weights_only)
