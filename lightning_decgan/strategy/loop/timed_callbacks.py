"""Handles callbacks that save or stop by time, for which Lightning would run a collective after every batch."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from lightning_decgan.strategy import internals
from lightning_decgan.utils.temporary import changed

_LEAST_SECONDS, _MOST_SECONDS = 5.0, 60.0  # bounds on the time between two checks of the clock
_PART = 0.25  # the next check comes after this fraction of the remaining time
_TICK_SECONDS = 1 / 64  # the time that may have passed although a coarse clock has not moved


class TimeLimits:
    """Makes all workers check the time limits in the same few batches.

    Attributes:
        next_check: the batch of the next check, counted over all epochs.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.begin_timing()

    def begin_timing(self, next_check: int = 0) -> None:
        """Start measuring the time per batch. Call this before this worker's first batch."""
        self.next_check = next_check
        self._looked = self._trainer.fit_loop.total_batch_idx, time.perf_counter()  # batch and time of the last check

    def after_batch(self, callback: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Call a callback's `on_train_batch_end`, with its time limit turned off unless a check is due."""
        batch = self._trainer.fit_loop.total_batch_idx
        if (limit := internals.time_limit_of(callback)) is None:
            hook(*args, **kwargs)
            return
        checked_batch, checked_at = self._looked
        # If another callback has checked in this batch, it has already moved `next_check` on.
        is_due = batch >= self.next_check or batch == checked_batch
        turned_off = {} if is_due else {limit: None}
        with changed(callback, **turned_off):
            hook(*args, **kwargs)  # the hook may have other work to do after a batch
        if batch >= self.next_check:
            now = time.perf_counter()
            seconds = min(max(_PART * internals.seconds_left(self._trainer), _LEAST_SECONDS), _MOST_SECONDS)
            batches = int((batch - checked_batch) * seconds / max(now - checked_at, _TICK_SECONDS))
            agreed_batches = self._trainer.strategy.broadcast(max(1, batches))
            self._looked = batch, now
            self.next_check = batch + agreed_batches
