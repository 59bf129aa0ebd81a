"""Faults on purpose: a worker is killed, frozen, delayed or sends invalid numbers at a batch that one names."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import threading
import time
from dataclasses import dataclass
from typing import Any, Literal, get_args, get_origin, get_type_hints

import torch

from lightning_decgan.callbacks.batches import training_batches
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.gossip import FlatBuffer
from lightning_decgan.utils.checks import check_choice, check_integer, check_number

log = logging.getLogger(__name__)

OUTLIER = 1000.0
"""What is added to every number of a payload that is an outlier: finite in half precision too."""

_KILL = getattr(signal, "SIGKILL", signal.SIGTERM)  # on Windows any signal ends a process at once


@dataclass(frozen=True)
class Fault:
    """Something that happens to a worker when it begins a batch.

    Args:
        worker: its number, from 0.
        step: the batch, counted from 1 since the training began, over epochs and across resumed runs.

    Raises:
        TypeError, ValueError: a number is of another type or out of range.
    """

    worker: int
    step: int

    def __post_init__(self) -> None:
        check_integer("worker", self.worker, 0)
        check_integer("step", self.step, 1)
        check_integer("steps", getattr(self, "steps", 1), 1)
        for name in ("seconds", "delay_seconds"):
            value = getattr(self, name, None)
            if value is not None:
                check_number(name, value, "(0, inf)")
        for name, kind in get_type_hints(type(self)).items():
            if get_origin(kind) is Literal:
                check_choice(name, getattr(self, name), get_args(kind))

    def happens_at(self, step: int) -> bool:
        """Whether it does at the beginning of this batch."""
        return self.step <= step < self.step + getattr(self, "steps", 1)

    def strike(self, pl_module: LightningModule) -> None:
        """Do it."""
        raise NotImplementedError


@dataclass(frozen=True)
class Kill(Fault):
    """The worker's process ends by SIGKILL, in the midst of a step with `delay_seconds`."""

    delay_seconds: float | None = None

    def strike(self, pl_module: LightningModule) -> None:
        """End this process, now or from a thread that waits."""
        if self.delay_seconds is None:
            os.kill(os.getpid(), _KILL)
        timer = threading.Timer(self.delay_seconds or 0, os.kill, (os.getpid(), _KILL))
        timer.daemon = True
        timer.start()


@dataclass(frozen=True)
class Freeze(Fault):
    """All threads of the worker stand still for `seconds`, as on a suspended machine."""

    seconds: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if not hasattr(signal, "SIGSTOP"):
            raise ValueError("Freeze needs the signal SIGSTOP, which this system lacks: use Delay or Kill")

    def strike(self, pl_module: LightningModule) -> None:
        """Stop this process and have another one wake it."""
        # Again and again, as the first call may come before this process has stopped, until this process is no more.
        script = 'sleep "$1"; while kill -CONT "$2" 2>/dev/null; do sleep 0.1; done'
        words = ["/bin/sh", "-c", script, "sh", f"{self.seconds:.3f}", str(os.getpid())]
        nothing = subprocess.DEVNULL
        alarm = subprocess.Popen(words, start_new_session=True, stdin=nothing, stdout=nothing, stderr=nothing)  # noqa: S603
        os.kill(os.getpid(), signal.SIGSTOP)
        alarm.kill()
        alarm.wait()


@dataclass(frozen=True)
class Delay(Fault):
    """The worker sleeps for `seconds` at the beginning of `steps` batches in a row; its other threads go on.

    Example:
        >>> slow = Delay(worker=1, step=5, seconds=0.2, steps=10)
        >>> [slow.happens_at(step) for step in (4, 5, 14, 15)]
        [False, True, True, False]
    """

    seconds: float
    steps: int = 1

    def strike(self, pl_module: LightningModule) -> None:
        """Sleep."""
        time.sleep(self.seconds)


@dataclass(frozen=True)
class BadParameters(Fault):
    """The worker's first trainable parameter turns to `value`."""

    value: Literal["nan", "inf"] = "nan"

    def strike(self, pl_module: LightningModule) -> None:
        """Overwrite the parameter in place."""
        parameter = next((parameter for parameter in pl_module.parameters() if parameter.requires_grad), None)
        if parameter is None:
            raise RuntimeError(f"{self} needs a trainable parameter, found none in {type(pl_module).__name__}")
        with torch.no_grad():
            parameter.fill_(float(self.value))


@dataclass(frozen=True)
class BadPayload(Fault):
    """The worker gossips invalid numbers for `steps` batches, while its own parameters stay valid.

    `kind` is `"nan"` or `"inf"`, which replace a single number, or `"outlier"`, which adds 1,000 to each.
    """

    kind: Literal["nan", "inf", "outlier"] = "nan"
    steps: int = 1

    def tamper(self, snapshot: FlatBuffer) -> None:
        """Change a snapshot that is about to be sent."""
        filled = [section for section in snapshot.sections if section.numel()]
        if self.kind == "outlier":
            for section in filled:
                section.add_(OUTLIER)
        elif filled:
            filled[-1][filled[-1].numel() // 2] = float(self.kind)

    def strike(self, pl_module: LightningModule) -> None:
        """Have the strategy apply `tamper` to every snapshot before it sends it."""
        pl_module.trainer.strategy.tamper = self.tamper  # type: ignore[attr-defined]


class FaultInjector(Callback):
    """Injects faults into workers, to try out what a set-up does about them.

    Each fault names a worker by the number that it began with, and a batch, counted from 1. It happens before that
    batch's training step, and again after a resume from an earlier checkpoint.

    Example:
        >>> faults = FaultInjector(Kill(worker=3, step=20), Freeze(worker=1, step=40, seconds=3.0))
        >>> trainer = Trainer(callbacks=[faults], accelerator="cpu", logger=False)
    """

    def __init__(self, *faults: Fault) -> None:
        super().__init__()
        for fault in faults:
            if not isinstance(fault, Fault):
                raise TypeError(
                    f"faults must be Kill, Freeze, Delay, BadParameters or BadPayload objects, found {fault!r}"
                )
        self.faults = faults

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Checks the faults against the workers that there are."""
        workers = max(trainer.world_size, trainer.num_nodes * trainer.num_devices)  # some may be lost by now
        for fault in self.faults:
            if fault.worker >= workers:
                raise ValueError(f"worker must be in 0..{workers - 1} for this Trainer, found {fault}")
            if isinstance(fault, BadPayload) and not hasattr(trainer.strategy, "tamper"):
                found = type(trainer.strategy).__name__
                raise ValueError(f"BadPayload needs a strategy that gossips, found {found}")

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Triggers this batch's faults of this worker."""
        step = training_batches(trainer) + 1
        for fault in self._faults_of(trainer):
            if fault.happens_at(step):
                log.warning("Injected in batch %d: %s", step, fault)
                fault.strike(pl_module)

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Ends payload faults with their batch, whose snapshot has been taken by now."""
        if any(isinstance(fault, BadPayload) for fault in self._faults_of(trainer)):  # else it is not ours to take away
            trainer.strategy.tamper = None  # type: ignore[attr-defined]

    def _faults_of(self, trainer: Trainer) -> list[Fault]:
        worker = getattr(trainer.strategy, "worker", trainer.global_rank)
        return [fault for fault in self.faults if fault.worker == worker]
