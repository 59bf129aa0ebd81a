"""Keeps curves for the report of a machine that has joined, as Lightning's loggers write only on rank 0."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from lightning_decgan.callbacks.batches import Every, training_batches
from lightning_decgan.compat.lightning_api import Callback
from lightning_decgan.strategy import internals


class OwnCurves(Callback):
    """Appends what the module logs to a file while this worker is not rank 0: a step and its values in each line."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self._every = Every(1)
        self._last: dict[str, float] = {}

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Takes the loggers' interval."""
        self._every = Every(max(trainer.log_every_n_steps, 1))

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Writes this worker's losses."""
        if trainer.log_every_n_steps and self._every.has_passed(training_batches(trainer)):
            self._write(trainer)

    def on_validation_end(self, trainer: Any, *_: Any) -> None:
        """Writes the run's scores."""
        if not trainer.sanity_checking:
            self._write(trainer)

    def _write(self, trainer: Any) -> None:
        if trainer.is_global_zero or not trainer.loggers:
            return
        _, logged = internals.last_logged(trainer)
        values = {
            name: float(value) for name, value in logged.items() if torch.as_tensor(value, device=None).numel() == 1
        }
        # Lightning keeps a validation's values until the next validation.
        new = {name: value for name, value in values.items() if value != self._last.get(name)}
        self._last = values
        with self.path.open("a") as file:
            print(json.dumps([training_batches(trainer), new | {"gossip/workers": trainer.world_size}]), file=file)
