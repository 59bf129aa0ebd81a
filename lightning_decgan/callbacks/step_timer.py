"""Measures how long a training step takes, which an emulated network needs to know."""

from __future__ import annotations

import statistics
import time
from typing import Any

import torch

from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.gan import DecentralizedGANModule

_WARM_UP_STEPS = 5
_ENOUGH_STEPS, _ENOUGH_SECONDS = 60, 20.0
_CAPTURING_STEPS = 400  # of a module that replays its steps from CUDA graphs: by then it has captured every kind


class StepTimer(Callback):
    """Times each step from the end of the one before, so that loading a batch counts. Validations do not.

    Args:
        stops: whether to end the training when enough steps have been timed.
    """

    def __init__(self, stops: bool = False) -> None:
        super().__init__()
        self._stops = stops
        self._seconds: list[float] = []
        self._began = 0.0
        self._warm_up_steps = _WARM_UP_STEPS

    @property
    def step_ms(self) -> float:
        """The mean time of a step after the first few. Some steps do more than others, as for a lazy penalty."""
        return round(1e3 * statistics.fmean(self._seconds[self._warm_up_steps :] or self._seconds[-1:]), 2)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin the first step, or the first after a validation."""
        self._began = time.perf_counter()

    on_validation_end = on_train_start

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """End a step."""
        if pl_module.device.type != "cpu":
            torch.accelerator.synchronize()
        before, self._began = self._began, time.perf_counter()
        self._seconds.append(self._began - before)
        if self._stops:
            captures = isinstance(pl_module, DecentralizedGANModule) and pl_module._capture.is_active
            if captures and sum(self._seconds) < _ENOUGH_SECONDS:
                self._warm_up_steps = min(len(self._seconds), _CAPTURING_STEPS)
            timed = self._seconds[self._warm_up_steps :]
            trainer.should_stop |= len(timed) >= _ENOUGH_STEPS or sum(timed) > _ENOUGH_SECONDS
