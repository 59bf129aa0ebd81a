"""Turns what a script for torchrun does into calls of a `LoopDriver`.

    init_process_group         connects to the run
    DistributedDataParallel    gives a network the weights of rank 0
    the first forward pass     compares the weights, and makes one engine for all wrapped networks
    optimizer.step             gossips, once all optimizers have stepped
    eval, state_dict           give the networks the mean of all workers, until they are trained again

Such a script reads its rank once, and counts its own steps. So nobody joins or skips, and a loss ends the run.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import sys
import threading
from collections.abc import Collection
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module, ModuleList
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from lightning_decgan.engine import pending_passes, plain_loop
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.costs import Advice
from lightning_decgan.engine.driver import LoopDriver
from lightning_decgan.engine.same_start import SameStart, digest_weights, refuse_start
from lightning_decgan.engine.script_lag_limit import ScriptLagLimit
from lightning_decgan.engine.script_means import ScriptMeans
from lightning_decgan.engine.step_boundary import StepBoundary
from lightning_decgan.gossip.averaging.edits import fingerprints
from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.exits import refuse
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers import PeerError
from lightning_decgan.torchrun.uses import Uses

_log = logging.getLogger("lightning_decgan")

_SILENCE = timedelta(seconds=60)  # an eviction ends the run, so a line gets more time to come back than usual
_UNSEEN_CHANGES = 5  # how often the weights may change before the first optimizer step, as when they are initialized
_TOGETHER = "To train on several machines, start the first with decgan run --min-workers N, for N workers in all"
_OTHER_CALLS = (
    "Under decgan run each worker has its own gradients. If the script skips a batch or stops because of the gradient"
    " norm or an overflow, the workers decide differently: all_reduce that value first, as in"
    " dist.all_reduce(norm, dist.ReduceOp.MAX). If it resumes, every machine needs the same checkpoint"
)

_ADVICE = Advice(
    on_slow_machine="A script for torchrun cannot skip steps; a Trainer or a Node can",
    on_means=(
        "A network gets that mean when the script validates, copies or saves it. With --evaluate fast, each rank keeps"
        " its own weights there, which lack what the others have learned last"
    ),
)

current: Worker | None = None
"""This process's worker, once the script has called `init_process_group`."""


def connect(timeout: timedelta | None) -> None:
    """Connect to the run and make torch's default group. A collective may take `timeout`, if that is long."""
    global current
    planned = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    settings = Settings(timeout=_SILENCE, world_timeout=max(timeout or timedelta(), Settings.world_timeout))
    connection = plain_loop.connect(settings)
    connection.follow_torch_collectives()
    current = current or Worker(connection, settings, planned)


class _Network(NamedTuple):
    """A wrapped network's number on all workers, and the parameters that DDP would average."""

    number: int
    trained: set[Tensor]


class Worker:
    """One process of a script. `planned` is the rank and the world size that it was started with."""

    def __init__(self, connection: Connection, settings: Settings, planned: tuple[int, int]) -> None:
        self._connection, self._settings, self._planned = connection, settings, planned
        self._sites, self._lag_limit = connection.sites, ScriptLagLimit(connection)
        self._networks = WeakKeyDictionary[DistributedDataParallel, _Network]()
        self._copies = WeakSet[DistributedDataParallel]()
        self._numbers = itertools.count()
        self._training: _Training | None = None
        self._last_trained = -1  # the highest number of a network that has gossiped
        self._is_fixed = False

    def add(self, wrapper: DistributedDataParallel, kept: Collection[int]) -> None:
        """Give a wrapper's network the weights of rank 0, but for the tensors whose id is in `kept`. A collective."""
        self._fix_workers()
        if self._training is not None:
            self._training.end_loop()
        self._end_training(settle=True)
        module, collectives = wrapper.module, self._connection.collectives
        consistency.compare_workers(collectives, self._sites.describe_module(module, with_buffers=False))
        consistency.start_from_first(collectives, module, self._sites.sharing(module), kept)
        trained = {parameter for parameter in module.parameters() if parameter.requires_grad}
        self._networks[wrapper] = _Network(next(self._numbers), trained)

    @torch.compiler.disable
    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        """Begin to gossip at the first forward pass with gradients. By then a script has loaded its checkpoint."""
        if not dist.is_initialized():
            return
        if wrapper._join_config.enable and wrapper._join_config.throw_on_early_termination:
            raise ValueError("throw_on_early_termination must be False under decgan run, found True")
        if wrapper not in self._networks:  # a copy, as for a moving average
            if not self._copies:
                register_optimizer_step_pre_hook(self._refuse_copies)
            self._copies.add(wrapper)
            return
        self._training = self._training or self._begin_training()
        self._training.see_forward()
        self._training.engine.gradient_sync.see_forward(wrapper.module, wrapper.require_backward_grad_sync)

    @torch.compiler.disable
    def after_forward(self, wrapper: DistributedDataParallel, output: Any) -> None:
        """Note a forward pass, whose backward pass may follow an exchange."""
        pending_passes.see_forward(wrapper.module, output)

    def average(self) -> None:
        """Give all wrapped networks the exact mean of all workers. A collective."""
        if self._training is not None:
            self._training.means.before_training(is_new_pass=False)
            self._training.engine.average()
            self._training.means.note_equal_weights()

    def warn_if_unwrapped(self) -> None:
        """Warn unless an engine has been made, by any front end. Call this when the script is seen to train."""
        if self._connection.session:
            return
        self._fix_workers()
        if os.environ.get("LOCAL_RANK", "0") == "0":
            _log.warning(
                "the script trains without calling a DistributedDataParallel, so nothing gossips. If it averages its"
                " gradients by hand, every step waits until all of them have crossed the network; if not, each worker"
                " trains a model of its own. To gossip, wrap the networks and remove the all_reduce of gradients, as"
                " docs/reference/programs.md shows"
            )

    def end(self) -> None:
        """Stop gossiping because the script has ended. Unless it has failed, wait for the other workers."""
        if self._connection.directory.endpoint.pid != os.getpid():  # a loader's forked process ends
            return
        if getattr(sys, "last_value", None) is None:
            if self._training is not None:
                self._training.end_loop()
            self._lag_limit.finish()
        self._end_training(settle=False)

    def _refuse_copies(self, optimizer: Optimizer, *_: Any) -> None:
        copied = {parameter for wrapper in self._copies for parameter in wrapper.parameters()}
        copied.difference_update(*(network.trained for network in self._networks.values()))
        if any(parameter in copied and parameter.grad is not None for parameter in held([optimizer])):
            raise RuntimeError(
                "a copy of a DistributedDataParallel does not gossip under decgan run: copy its .module, and wrap that"
            )

    def _fix_workers(self) -> None:
        """Close the run to other workers, and say so. `connect` does not, as a Trainer or a `Node` may follow it."""
        if self._is_fixed:
            return
        world = self._connection.world
        if world.is_outside:
            self._connection.refuse_to_join(f"nobody can join a script for torchrun after it has begun. {_TOGETHER}")
        launch = Launch.read()
        launch.journal.add(Note.FIXED)
        if (world.rank, world.size) != self._planned:
            refuse(
                f"the script was started as rank {self._planned[0]} of {self._planned[1]}, but is rank {world.rank} of"
                f" {world.size}: a worker has ended, or has not called init_process_group in time"
            )
        if launch.options.get("pace") == "own":
            refuse("--pace must be equal for a script that counts its own steps, found own: use Lightning or a Node")
        self._is_fixed = True
        self._connection.explain_different_calls(_OTHER_CALLS)
        # `atexit` would run too late, because Python first waits for the gossip thread.
        threading._register_atexit(self.end)  # type: ignore[attr-defined]
        if world.size == 1:
            _log.warning("this is a script for torchrun, which nobody can join later: it trains alone. %s", _TOGETHER)
        elif world.is_first:
            is_one_machine = world.size == int(os.environ["LOCAL_WORLD_SIZE"])
            _log.warning(
                "this is a script for torchrun: its %d workers train every step at equal pace, nobody can join later,"
                " and the run ends if one is lost%s",
                world.size,
                f". {_TOGETHER}" if is_one_machine else "",
            )

    def _begin_training(self) -> _Training:
        if self._connection.session:
            gc.collect()  # the networks of an earlier training may be garbage by now
        wrappers = {network.number: wrapper for wrapper, network in self._networks.items()}
        what = "the first forward pass of a DistributedDataParallel"
        # The weights of a network that has gossiped before differ between workers.
        new = {number: self._trained_by(wrapper) for number, wrapper in wrappers.items() if number > self._last_trained}
        own = [(number, digest_weights(new.get(number, ()))) for number in wrappers]
        digests = {worker: dict(its) for worker, its in self._connection.collectives.gather_values(what, own).items()}
        numbers, first = sorted({*wrappers}.intersection(*digests.values())), min(digests)
        for number, worker in itertools.product(numbers, digests):
            if digests[worker][number] != digests[first][number]:
                name = type(wrappers[number].module).__name__
                label = self._connection.directory.label
                refuse_start(self._connection, f"{name} has other weights on {label(worker)} than on {label(first)}")
        start = SameStart(self._connection, may_skip=False, counts_steps=self._last_trained < 0)
        start.add(parameter for number in numbers for parameter in new.get(number, ()))
        self._last_trained = max([self._last_trained, *numbers])
        common = [wrappers[number] for number in numbers]
        trained = {parameter for wrapper in common for parameter in self._networks[wrapper].trained}
        if len(devices := {str(parameter.device) for parameter in trained}) > 1:
            raise ValueError(f"a worker's wrapped networks must be on one device, found {', '.join(sorted(devices))}")
        modules = ModuleList(wrapper.module for wrapper in common)
        left_out = {
            id(buffer)
            for wrapper in common
            for name, buffer in wrapper.module.named_buffers()
            if not wrapper.broadcast_buffers or name in wrapper.parameters_to_ignore
        }
        unlisted = self._sites.sharing(modules).unlisted_buffers()
        vars(modules)["own_attributes"] = [name for name in unlisted if id(modules.get_buffer(name)) in left_out]
        return _Training(modules, trained, left_out, self._connection, self._settings, self._lag_limit, start)

    def _trained_by(self, wrapper: DistributedDataParallel) -> list[Tensor]:
        return [parameter for parameter in wrapper.parameters() if parameter in self._networks[wrapper].trained]

    def _end_training(self, settle: bool) -> None:
        training, self._training = self._training, None
        if training is not None:
            training.end(settle)


class _Training:
    """The gossip of a set of networks, driven by torch's hooks on the steps of all optimizers."""

    def __init__(
        self,
        modules: Module,
        trained: set[Tensor],
        own_buffers: set[int],
        connection: Connection,
        settings: Settings,
        lag_limit: ScriptLagLimit,
        start: SameStart,
    ) -> None:
        self._trained, self._lag_limit = trained, lag_limit
        self._named: dict[str, Tensor] = {name: each for name, each in modules.named_parameters() if each in trained}
        self._loop = plain_loop.PlainLoop(modules, [], [])  # the engine finds the optimizers when they step
        connection.begin_session()
        self._driver = LoopDriver(
            self._loop,
            connection,
            start,
            plan=settings.plan.for_torchrun(),
            trained=trained,
            own_buffers=own_buffers,
            follow_step=self._end_step,
        )
        self.engine = self._driver.engine
        self._driver.begin(_ADVICE)
        self.means = ScriptMeans(self.engine)
        takes_means = settings.flags.get("evaluate", "consensus") == "consensus" and connection.world.size > 1
        on_use = self.means.apply if takes_means else lambda: None
        self._uses = Uses(modules, on_use, self.means.is_script_between_steps)
        self._boundary = StepBoundary()
        self._depth = 0  # the number of steps in progress: one optimizer may wrap another
        self._weights, self._unseen_changes = fingerprints(self._named), 0
        self._hooks = ExitStack()  # these run after the engine's own hooks, which scale the learning rates
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._before_step))
        self._hooks.enter_context(register_optimizer_step_post_hook(self._after_step))

    def see_forward(self) -> None:
        """Prepare for a training pass. Raises a RuntimeError if weights change although no optimizer has stepped."""
        self._depth = 0  # the script may have caught an error in a step
        self._uses.before_training_pass()
        self.means.before_training(is_new_pass=True)
        if self._loop.steps:
            return
        before, self._weights = self._weights, fingerprints(self._named)
        self._unseen_changes += before != self._weights
        if self._unseen_changes > _UNSEEN_CHANGES:
            raise RuntimeError(
                "the weights change, but no torch.optim.Optimizer that holds them has stepped, so the workers would"
                " never gossip. Give the wrapped network's own parameters to such an optimizer"
            )

    @torch.compiler.disable
    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._trains(optimizer):
            self._depth += 1
            self.means.before_training(is_new_pass=False)

    @torch.compiler.disable
    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._trains(optimizer):
            return
        self._depth = max(self._depth - 1, 0)
        pending_passes.see_step(optimizer)
        if not self._depth and self._boundary.ends_step(optimizer):
            self._end_step()

    def _trains(self, optimizer: Optimizer) -> bool:
        return dist.is_initialized() and not self._trained.isdisjoint(held([optimizer]))

    def _end_step(self) -> None:
        self.means.before_gossip()
        with self._driver.keeping_weights():
            self._driver.end_step()
            self.means.count_step()
            self._lag_limit.step()
            self.engine.connection.check_not_evicted()
            self._driver.begin_step()
        self._uses.after_step()
        self.means.after_step()

    def end_loop(self) -> None:
        """Train no more, but still come to the means that other workers ask for."""
        self._hooks.close()
        self.means.end_script()
        with suppress(PeerError):  # this worker's own loop has ended well
            self._driver.wait_for_group()
        self.engine.connection.decline_swaps()

    def end(self, settle: bool) -> None:
        """Stop gossiping. With `settle`, first apply the swaps that are open, as the neighbours do."""
        self._hooks.close()
        self._uses.close()
        self.means.close()
        if settle:
            self._driver.apply_open_swaps()
        self.engine.release()
        self.engine.connection.expect_another_model()
