"""Finds the other workers for a hand-written loop, and holds the loop's state."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.engine import connection
from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.global_numbers import GlobalNumbers, is_of_user
from lightning_decgan.gossip.averaging.edits import fingerprints
from lightning_decgan.gossip.metrics.site_metrics import SiteMetrics
from lightning_decgan.gossip.optimizers.optimizer_state import load_state
from lightning_decgan.gossip.progress.clock import BatchRecord, move_schedules, read_schedules
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import SharingPolicy, completed
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.utils.local_state import without_local_state


def connect(settings: Settings) -> Connection:
    """Connect to the workers that `decgan run` or torchrun has started; without either, this worker is alone."""
    workers = int(os.environ.get("WORLD_SIZE", "1"))
    settings.make_topology(workers)  # raise for an invalid topology before waiting for any worker
    return connection.connect(settings, workers, lambda: _find_place(workers))


def _find_place(workers: int) -> Place:
    """Return the workers' rendezvous point, from the environment variables that torchrun sets."""
    worker = int(os.environ.get("RANK", "0"))
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    if int(os.environ.get("LOCAL_WORLD_SIZE", "0")) == workers:
        return Place.on_this_machine(worker, workers, f"{port}/{os.environ.get('TORCHELASTIC_RUN_ID')}")
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    first_address = address, port + 1  # torchrun's own store listens on `port`
    return Place.on_machines(worker, workers, first_address, local_rank)


def _is_users_object(value: Any) -> bool:
    return is_of_user(type(value).__module__)


class PlainLoop:
    """Holds the module, optimizers, schedulers and step count of a hand-written loop; implements `Training`."""

    def __init__(self, module: Module, optimizers: Sequence[Optimizer], schedulers: Sequence[Any]) -> None:
        self._module = module
        self._optimizers = [*optimizers]
        self.schedulers = [*schedulers]
        self.steps = 0
        self._lacking: list[str] = []  # the changed buffers that this worker has not got when it joined
        self._sharing: SharingPolicy | None = None
        self._buffers_at_start: dict[str, Any] = {}
        self._numbers_at_start: dict[str, float] = {}
        self._globals: GlobalNumbers | None = None
        self._globals_of_run: Mapping[str, str] = {}  # those that had changed when this worker joined

    def guard(self, sites: Sites) -> None:
        """Check the user's declarations, and from now on keep out of copies what may not be sent."""
        self._sharing = sites.sharing(self._module)
        self._sharing.declarations.check()
        SiteMetrics.declare(self._sharing.is_shared_metric)
        self._buffers_at_start = fingerprints(self._undeclared_buffers(self._sharing.between_sites(True)))
        self._numbers_at_start = self._numbers()
        layers = [*self._module.modules()]
        self._globals = GlobalNumbers(layers, lambda: {*map(id, layers)}, _is_users_object, is_loop_global=True)

    def _numbers(self) -> dict[str, float]:
        """Return the layers' attributes that are numbers, by their paths. A metric counts this worker's batches."""
        assert self._sharing is not None
        return {
            path: value
            for prefix, layer in self._module.named_modules()
            if "_reductions" not in vars(layer)
            for name, value in vars(layer).items()
            if type(value) in (int, float, bool) and name != "training"
            if self._sharing.allows(path := f"{prefix}.{name}".removeprefix("."), value)
        }

    def _take_numbers(self, numbers: Mapping[str, float]) -> None:
        """Set the attributes in another worker's `_numbers`, unless they are declared this worker's own."""
        assert self._sharing is not None
        for path, value in numbers.items():
            parent, _, name = path.rpartition(".")
            if self._sharing.declarations.of(path) is not Declared.OWN:
                setattr(self._module.get_submodule(parent), name, value)

    def _undeclared_buffers(self, sharing: SharingPolicy) -> dict[str, Tensor]:
        """Return the buffers that stay at this site, although the user has not declared them each worker's own."""
        dense = ((name, each) for name, each in self._module.named_buffers() if each.layout == torch.strided)
        staying = ((name, each) for name, each in dense if not sharing.allows(name, each))
        return {name: buffer for name, buffer in staying if sharing.declarations.of(name) is None}

    def modules(self) -> list[Module]:
        """Return the model, as a list of one module."""
        return [self._module]

    def optimizers(self) -> list[Optimizer]:
        """Return the optimizers that were passed in."""
        return self._optimizers

    def describe(self) -> list[str]:
        """Return one line with the class name of each scheduler."""
        return [f"schedule {type(scheduler).__name__}" for scheduler in self.schedulers]

    def batch_record(self) -> BatchRecord:
        """Return the loop's progress, counted as batches of one endless epoch."""
        return BatchRecord(batch=self.steps, steps=self.steps, **read_schedules(self.schedulers, self._optimizers))

    def move_to(self, record: BatchRecord) -> None:
        """Skip ahead to a batch record: take over its step count, and advance the schedulers to it."""
        self.steps = record.batch
        move_schedules(self.schedulers, self._optimizers, record)

    def copy(self) -> dict[str, Any]:
        """Return the part of `state_dict` that a joining worker may get."""
        state = self.state_dict()
        state["optimizers"] = [*map(without_local_state, state["optimizers"])]
        if self._sharing is not None:
            state["state_dict"] = self._sharing.select(state["state_dict"])
            now = fingerprints(self._undeclared_buffers(self._sharing))
            changed = (name for name, each in now.items() if each != self._buffers_at_start.get(name))
            state["lacking"] = [*map(self._sharing.known_part, changed)]
            numbers = self._numbers().items()
            state["numbers"] = {path: value for path, value in numbers if value != self._numbers_at_start.get(path)}
            variables = self._globals.changed().items() if self._globals else ()
            declared = self._sharing.declarations.of
            state["globals"] = {name: digest for name, digest in variables if declared(name) is not Declared.OWN}
        return state

    def take_over(self, copy: dict[str, Any], is_new: bool) -> None:
        """Load what `copy` has returned, and keep this worker's own values for the rest."""
        self._lacking = copy.pop("lacking", []) if is_new else []
        self._globals_of_run = copy.pop("globals", {}) if is_new else {}
        weights = copy["state_dict"]
        if self._sharing is not None:
            self._take_numbers(copy.get("numbers", {}))
            weights = self._sharing.between_sites(False).select(weights)
        weights = completed(weights, self._module.state_dict())
        self.load_state_dict(copy | {"state_dict": weights})

    def remember_program(self) -> Callable[[BatchRecord], None]:
        """Return a function that restores the schedulers' present state, and moves the loop to a record."""
        kept = {id(each): each for each in (self._module, *self._optimizers, *self.schedulers)}
        states = deepcopy([scheduler.state_dict() for scheduler in self.schedulers], kept)

        def restore(record: BatchRecord) -> None:
            for scheduler, state in zip(self.schedulers, states, strict=False):
                scheduler.load_state_dict(state)
            self.move_to(record)

        return restore

    def load_own_part(self, weights: Mapping[str, Any]) -> None:
        """After a join, load from a saved `state_dict` of the module only what stays at this site."""
        assert self._sharing is not None
        self._sharing.load_own_part(weights)
        self._lacking = []

    def resume_at(self, steps: int) -> None:
        """Continue after this many steps. The loop has loaded its module, optimizers and schedulers itself."""
        self.steps = steps

    def count_step(self) -> None:
        """Count a step, or end a worker that has joined without a buffer or a variable that the run has changed."""
        self._refuse_if_lacking()  # until now the loop could have loaded its own
        self.steps += 1

    def _refuse_if_lacking(self) -> None:
        for name in self._lacking:
            refuse(
                f"this worker cannot join: the training has changed the buffer {name}, which may hold samples and so is"
                f" not sent. Start all machines with --shared-attribute {name} to send it, or with --own-attribute"
                f" {name} if each worker may begin afresh. If the data is not confidential, --data shared sends all"
            )
        of_run, self._globals_of_run = self._globals_of_run, {}
        if self._globals is None:
            return
        for name in self._globals.differing(of_run):
            refuse(
                f"this worker cannot join: the training has changed a number in a global variable ({name}) that the"
                " model uses. Keep it in an attribute of the model. If each worker computes it from the progress or"
                f" may begin afresh, start all machines with --own-attribute {name}"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the module, optimizers and schedulers, and the step count."""
        return {
            "state_dict": self._module.state_dict(),
            "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "schedulers": [scheduler.state_dict() for scheduler in self.schedulers],
            "steps": self.steps,
        }

    def load_state_dict(self, copy: Mapping[str, Any]) -> None:
        """Load what `state_dict` has returned."""
        self._module.load_state_dict(copy["state_dict"])
        for optimizer, state in zip(self._optimizers, copy["optimizers"], strict=True):
            load_state(optimizer, state)
        self.steps = copy["steps"]
        for scheduler, state in zip(self.schedulers, copy["schedulers"], strict=True):
            scheduler.load_state_dict(state)
