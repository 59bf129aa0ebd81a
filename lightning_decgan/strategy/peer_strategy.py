"""`PeerStrategy`: the workers of a run, and what they do together.

It takes the place of DDP's process groups: Lightning's `broadcast`, `barrier` and `reduce` over connections that
outlive the loss of a worker. Workers keep their numbers; the ranks of those behind a lost one move up. Gossip is in
`gossip_strategy.py`; how others join, in `joining/`.
"""

from __future__ import annotations

import math
import pickle
import sys
import time
import traceback
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, Literal, TypeVar
from unittest.mock import patch

import torch
from torch import Tensor
from torch.nn import Module
from typing_extensions import override

from lightning_decgan.checks import check_choice, check_integer
from lightning_decgan.lightning_api import (
    PACKAGE,
    DDPStrategy,
    LightningModule,
    SLURMEnvironment,
    TrainerFn,
    reset_seed,
)
from lightning_decgan.peers import Collectives, PeerError, Peers, alone, meet
from lightning_decgan.peers.backend import make_default_group, reduction
from lightning_decgan.peers.members import LEFT, SILENT, Members, WorkerLost
from lightning_decgan.strategy import compat, loaders, logs, start
from lightning_decgan.strategy.launcher import ScriptLauncher, SpawnLauncher

_T = TypeVar("_T")
_SPLIT_TIMEOUTS = 3  # within so many, those who fall silent may be on the other side of a split


class PeerStrategy(DDPStrategy):
    """A strategy whose workers are connected by `peers`.

    See `DecentralizedGossipStrategy` for the arguments; `**arguments` go to `DDPStrategy`.
    """

    def __init__(
        self,
        *,
        timeout: timedelta | None,
        world_timeout: timedelta,
        workers_per_device: int,
        min_workers: int,
        start_method: Literal["popen", "spawn", "fork", "forkserver"],
        **arguments: Any,
    ) -> None:
        self.workers_per_device = check_integer("workers_per_device", workers_per_device, 1)
        self.min_workers = check_integer("min_workers", min_workers, 1)
        if timeout is not None:
            start.check_duration("timeout", timeout)
        start.check_duration("world_timeout", world_timeout)
        check_choice("start_method", start_method, ("popen", "spawn", "fork", "forkserver"))
        super().__init__(start_method=start_method, **arguments)
        self._timeout, self.world_timeout = timeout, world_timeout
        self.launches = 0  # by this script so far
        self.run_name = ""  # names this run among those of one machine; from whoever started this process
        self._peers: Peers | None = None
        self._ranks: tuple[int, ...] = ()  # the workers, in the order of their ranks
        self.file_suffix = ""  # where the network has split the run and this is the smaller part
        self._suffix_apart = ""  # of a split that is over: later ones write over its files
        self.own_suffix = ""  # where this machine has files of another run under the same names
        self._fell_silent: dict[int, float] = {}  # when workers were lost to the network, as it may seem
        self.lost_workers: tuple[int, ...] = ()  # while training
        self._gone_since: dict[int, float] = {}  # by worker: clocks of machines differ, and events are forgotten
        self._is_over = False
        self._stage_has_begun = False  # what trains before it is a search, such as that for a learning rate
        self.is_without_collectives = False  # `barrier`, `broadcast` and `reduce` do not wait for the others
        self.all_save = False  # the checkpoint that this worker saves
        self.next_look = 0  # the batch after which all workers compare their clocks, if a callback has one
        self.training_data_is_outdated = False  # it is shared out again before the next epoch
        self.validation_data_is_outdated = False  # and this before the next validation

    def __repr__(self) -> str:
        # The other Lightning's Trainer quotes this when it refuses the object.
        return f"<{type(self).__name__} for Trainers of {PACKAGE}>"

    # ---- for whoever extends this ----

    def _know_workers(self, workers: int) -> None:
        """So many workers will begin; called when a Trainer is made."""

    def _note(self, kind: str, worker: int, detail: str) -> None:
        """Something has happened that users want to know."""

    # ---- this worker ----

    @property
    def worker(self) -> int:
        """This worker's number. It stays when others are lost, while `global_rank` moves up."""
        return self.global_rank if self._peers is None else self._peers.mesh.worker

    @property
    @override
    def global_rank(self) -> int:
        return self._ranks.index(self._peers.mesh.worker) if self._peers and self._ranks else super().global_rank

    @property
    @override
    def world_size(self) -> int:
        return len(self._ranks) or super().world_size

    @property
    def silence_timeout(self) -> timedelta:
        """How long a worker may stay silent before the others go on without it."""
        # Where workers come back by themselves, a mistake costs seconds, and all wait for one that is gone.
        return self._timeout or timedelta(seconds=10 if self.is_open else 30)

    @property
    def is_open(self) -> bool:
        """Whether others can join this run, as `decgan run` has started it."""
        return False

    @property
    def is_outside(self) -> bool:
        """Whether this worker has yet to enter the run that it joins."""
        return self.is_open and not start.is_connected()

    @property
    def is_first_of_machine(self) -> bool:
        """Whether no worker of this machine with a lower number is left."""
        cards, worker = self.collectives.mesh.members.cards, self.worker
        here = [w for w in self._ranks if w in cards and worker in cards and cards[w].machine == cards[worker].machine]
        return worker == min(here, default=worker)

    @property
    def _module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    @property
    def is_fitting(self) -> bool:
        """Whether the Trainer runs `fit`."""
        return self.lightning_module is not None and self.lightning_module.trainer.state.fn == TrainerFn.FITTING

    # ---- when a Trainer is made ----

    @property
    @override
    def parallel_devices(self) -> list[torch.device] | None:
        """The device of each worker of this machine."""
        return self._parallel_devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        self._parallel_devices = devices and [device for device in devices for _ in range(self.workers_per_device)]

    @property
    @override
    def root_device(self) -> torch.device:
        """This worker's own device."""
        assert self.parallel_devices
        # Of a CPU there may be one for several workers that Ray Train has started.
        return self.parallel_devices[self.local_rank % len(self.parallel_devices)]

    @override
    def _setup_model(self, model: Module) -> Module:  # type: ignore[override]
        if not hasattr(model, "no_sync"):  # code that accumulates gradients by hand asks DDP's wrapper for it
            setattr(model, "no_sync", nullcontext)  # noqa: B010
        return model  # without DDP around it

    @override
    def _configure_launcher(self) -> None:
        # The first moment at which the number of workers is known, and the last before any process is started.
        if self._layer_sync is not None:
            raise ValueError(
                "sync_batchnorm must be False with decentralized gossip, whose workers do not move in step;"
                " DecentralizedGossipStrategy(buffers='average') averages the running statistics"
            )
        self._know_workers(self._count_workers())
        if hasattr(sys, "ps1") or sys.flags.interactive:
            self._start_method = "fork"  # in a notebook there is no script that could be run again or imported
        if self._start_method == "popen":
            self._launcher = ScriptLauncher(self)
        else:
            self._launcher = SpawnLauncher(self, self._start_method)

    def _count_workers(self) -> int:
        """How many will begin."""
        assert self.cluster_environment is not None
        # Ray Train knows of workers that the Trainer does not; other environments learn their number later.
        there = self.cluster_environment.world_size()
        workers = max(self.num_nodes * self.num_processes, there)
        if isinstance(self.cluster_environment, SLURMEnvironment) and there < workers:  # it would train alone
            raise ValueError(
                f"the Trainer has {workers} workers, but SLURM has started {there}: start the script with"
                f" `srun --ntasks-per-node {self.num_processes}` or, to start them from here, as in a notebook, say"
                " Trainer(plugins=[LightningEnvironment()])"
            )
        if self.min_workers > workers:
            raise ValueError(f"min_workers must be at most {workers}, as many as there are, found {self.min_workers}")
        return workers

    # ---- start and end ----

    @override
    def setup_distributed(self) -> None:
        self._is_over = self.is_without_collectives = False
        reset_seed()
        self.set_world_ranks()
        self._connect()
        compat.load_what_others_load(self._module.trainer)
        loaders.make_loaders_locally(self._module.trainer)
        self._follow_members()
        make_default_group(self.collectives)  # the user's code may have destroyed it, or another Trainer replaced it

    def _connect(self) -> None:
        """Meet the other workers, unless this process is connected with them already."""
        environment, launcher = self.cluster_environment, self._launcher
        assert environment is not None
        assert isinstance(launcher, ScriptLauncher | SpawnLauncher)
        if isinstance(launcher, ScriptLauncher):
            start.check_number(environment.world_size())
        waits = self.silence_timeout.total_seconds(), self.world_timeout.total_seconds()

        def connect() -> Peers:
            return meet(start.find_place(environment, self.num_nodes, self.run_name), *waits, launcher.check_workers)

        self._peers = alone() if environment.world_size() == 1 else start.stay_connected(connect)
        self._peers.mesh.timeout, self._peers.mesh.patience = waits  # not those of an earlier Trainer
        if isinstance(launcher, SpawnLauncher):
            launcher.all_have_met()

    def fail(self, error: BaseException) -> None:
        """End the others too for an error in this worker's code, not for a signal or theirs; an open run goes on."""
        is_own = isinstance(error, Exception) and not isinstance(error, PeerError)
        if is_own and self.is_open:  # the script may catch it, and the others would wait
            self.is_without_collectives = True
            start.disconnect()
        elif is_own and self._peers is not None and self.world_size > 1:  # whoever is alone may still save
            self._peers.mesh.fail("".join(traceback.format_exception(error)))
        elif self._peers is not None:  # this process may wait for the others' end, and they for its next message
            self._peers.swaps.leave()

    @override
    def teardown(self) -> None:
        if self._peers is not None:
            self.collectives.outlive_losses = self.is_open
            self.collectives.forget_gossip()
            if self._is_over:  # else others go on, and let in whoever is about to enter
                self._peers.entrance.close()
                self._peers.mesh.about = dict  # there is nothing to join any more
        super().teardown()

    # ---- what all workers do together, also after a loss ----

    @property
    def collectives(self) -> Collectives:
        """What all workers do together; there are none before they have met."""
        assert self._peers is not None
        return self._peers.collectives

    @override
    def broadcast(self, obj: _T, src: int = 0) -> _T:
        if self._peers is None or self.is_without_collectives:
            return obj
        payload, rank = b"", self.global_rank
        try:
            # Everybody sends its own: should the source be lost meanwhile, that of the next one counts.
            payload = pickle.dumps(obj)
        except Exception:
            if rank == src:
                raise
        everybodys = self.collectives.gather_bytes(payload)
        self._follow_members()
        return obj if rank == src else pickle.loads(everybodys[src])  # noqa: S301  # of this run's own workers

    @override
    def barrier(self, name: str | None = None) -> None:
        if name == "run-stage":
            self._is_over, self._stage_has_begun = False, True
        if self.is_fitting and name and name.endswith("_dataloader()"):  # see `loaders.make_loaders_locally`
            self.is_without_collectives = True  # the user's hook is over; what Lightning asks now, each can answer
        if self._peers is None:
            return
        mesh = self._peers.mesh
        patience = math.inf if name == "prepare_data" else mesh.patience  # a download may take hours
        with patch.object(mesh, "patience", patience):
            self.gather_values(None)

    @override
    def reduce(self, tensor: Any, group: Any | None = None, reduce_op: Any = "mean") -> Any:
        if self.is_without_collectives:
            return tensor
        if self._peers is None or group is not None or not isinstance(tensor, Tensor):
            return super().reduce(tensor, group, reduce_op)
        reduced = self.collectives.reduce(tensor, reduction("avg" if reduce_op == "mean" else reduce_op))
        self._follow_members()
        return reduced

    def gather_values(self, value: Any) -> list[Any]:
        """Everybody's plain value, as JSON can write it, in the order of the ranks."""
        if self._peers is None or self.is_without_collectives:
            return [value]
        everybodys = self.collectives.gather_values(value)
        self._follow_members()
        return everybodys

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        decisions = self.gather_values(bool(decision))
        return False not in decisions if all else True in decisions

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def _follow_members(self) -> None:
        """Go by the newest list of members: who is lost, and which rank this worker has now."""
        assert self._peers is not None
        mesh, collectives, *_ = self._peers
        members, before = mesh.newest_members(), self._ranks
        # Whoever has yet to enter is not the first, who writes logs and checkpoints.
        workers = (0, *members.workers) if self.is_outside else members.workers
        if workers == before:
            return
        if self._is_over and all(members.gone.get(worker) == LEFT for worker in set(before) - set(workers)):
            return  # whoever has finished may leave while others still write down who took part
        collectives.check_losses(members)
        self._ranks = workers
        # If this worker was cut off and has joined the others again, they are no longer lost.
        self.lost_workers = tuple(worker for worker in self.lost_workers if worker not in workers)
        self.set_world_ranks()  # Lightning's rank-zero decorators go by it
        make_default_group(collectives)
        old = self.file_suffix
        if before:
            self._note_changes(members, before)
        if not self.is_open and len(workers) < self.min_workers:
            raise WorkerLost(f"{len(workers)} workers are left, fewer than min_workers={self.min_workers}")
        if not before:
            return
        self.training_data_is_outdated, self.validation_data_is_outdated = self.is_open, True
        takes_over = before[0] != self.worker
        if takes_over and self.global_rank == 0:
            self._note("took_over", self.worker, "this worker logs and writes checkpoints from now on")
        if self.global_rank == 0 and (takes_over or self.file_suffix != old):
            logs.continue_logs(self._module.trainer, old + self.own_suffix, self.file_suffix + self.own_suffix)

    def _note_changes(self, members: Members, before: tuple[int, ...]) -> None:
        """Note who has come and gone, and whether the network has split the run."""
        for worker in sorted(set(members.workers) - set(before)):
            self._note("worker_joined", worker, f"on {members.cards[worker].host}")
        lost = {worker: members.gone.get(worker, "long ago") for worker in sorted(set(before) - set(members.workers))}
        self.lost_workers = tuple(sorted({*self.lost_workers, *(w for w, reason in lost.items() if reason != LEFT)}))
        since = self._gone_since | dict.fromkeys(lost, time.monotonic())
        self._gone_since = {worker: when for worker, when in since.items() if worker in members.gone}
        for worker, reason in lost.items():
            self._note("worker_left" if reason == LEFT else "worker_lost", worker, reason)
        # They have come back to this side: their machine was only asleep, say.
        are_back = {members.cards[worker].machine for worker in set(members.workers) - set(before)} & {
            members.cards[worker].machine for worker, reason in members.gone.items() if reason.startswith(SILENT)
        }
        # A split takes all of the other side at once, but they are missed one after the other.
        now, window = time.monotonic(), _SPLIT_TIMEOUTS * self.silence_timeout.total_seconds()
        earlier = {} if are_back else {w: since for w, since in self._fell_silent.items() if now - since < window}
        silent = {worker: now for worker, reason in lost.items() if reason.startswith(SILENT)}
        self._fell_silent = earlier | silent
        # The other side is larger, or as large and has the lowest number: so this one names its files differently.
        if silent and (len(self._fell_silent), -min(self._fell_silent)) > (len(members.workers), -members.workers[0]):
            self.file_suffix = self._suffix_apart or f"-apart-{members.workers[0]}"
            self._note("split", self.worker, f"checkpoints and logs of this side are named *{self.file_suffix}")
        elif self.file_suffix and are_back:
            self._suffix_apart, self.file_suffix = self.file_suffix, ""
            self._note("whole", self.worker, "checkpoints have their usual names again")
