"""Supplies a Trainer's part of the progress line of `decgan run`: how much is done, and the logged losses."""

from __future__ import annotations

import os
from typing import Any

import torch

from lightning_decgan.strategy import internals

_MOST_VALUES = 6  # how many logged values the line shows
_STDOUT = 1  # the file descriptor


class TrainerDetails:
    """Provides the progress line's `Details` for a Trainer's `fit`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def has_bar(self) -> bool:
        """Whether this worker already shows a progress bar. Lightning enables it only on the original rank 0."""
        bar = self._trainer.progress_bar_callback
        is_enabled = getattr(bar, "is_enabled", False)
        return bool(is_enabled and (os.isatty(_STDOUT) or getattr(bar, "prints_lines", False)))

    def part_done(self, step: int) -> float | None:
        """Return the fraction done, by the nearest limit: `max_steps`, `max_epochs` or a `BatchProgressBar`'s steps."""
        trainer = self._trainer
        limits = [
            (trainer.global_step, trainer.max_steps),
            (internals.epochs_done(trainer), trainer.max_epochs),
            (step, getattr(trainer.progress_bar_callback, "steps", None)),
        ]
        return max((done / limit for done, limit in limits if isinstance(limit, int) and limit > 0), default=None)

    def values(self) -> dict[str, float]:
        """Return the values logged for the progress bar or named as a loss; if there are none, any logged values."""
        for_bar, logged = internals.last_logged(self._trainer)
        # Scripts also write into `callback_metrics` themselves.
        logged = {name: value for name, value in logged.items() if torch.is_tensor(value) and value.numel() == 1}
        names = [name for name in logged if name in for_bar or "loss" in name.lower()] or [*logged]
        # With `on_step` and `on_epoch` Lightning keeps a value under three names.
        names = [name for name in names if f"{name}_step" not in logged and f"{name}_epoch" not in logged]
        names.sort(key=lambda name: name not in for_bar)
        return {name: float(logged[name]) for name in names[:_MOST_VALUES]}
