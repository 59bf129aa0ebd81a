"""Logs a progress line on each machine of a run that `decgan run` has started."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from typing import Protocol

from lightning_decgan.peers.membership.members import Row, View
from lightning_decgan.peers.rendezvous.entrance import is_first_of_machine
from lightning_decgan.utils.terminal import fitting

_log = logging.getLogger("lightning_decgan")

_LINE_SECONDS = 10.0


class Details(Protocol):
    """The details that a front end adds to the progress line.

    They are read only when a line is due, so the methods may wait for a GPU.
    """

    def has_bar(self) -> bool:
        """Whether this worker already shows a progress bar."""

    def part_done(self, step: int) -> float | None:
        """Return the finished fraction of the training, from 0 to 1, or None if the training has no known end."""

    def values(self) -> Mapping[str, float]:
        """Return the latest losses, by name."""


class Progress:
    """Logs a line every ten seconds, on machines that show no progress bar.

    Attributes:
        details: the details of the current training, if its front end provides any.
    """

    def __init__(self) -> None:
        self.details: Details | None = None
        self._last_time, self._last_step = time.perf_counter(), 0  # when a line was last due

    def show(self, details: Details | None) -> None:
        """Let a front end add the details of its training, or with None stop doing so."""
        self.details = details

    def follow(self, own: Row, view: View) -> None:
        """Log a progress line if one is due. Call this between two batches."""
        if time.perf_counter() - self._last_time < _LINE_SECONDS or own.step == self._last_step:
            return
        self._last_time, self._last_step = time.perf_counter(), own.step
        details = self.details
        if details:
            has_bar = details.has_bar()
        else:
            # A hand-written loop is assumed to show its own progress on the first worker's terminal. Ask file
            # descriptor 1, because scripts replace sys.stdout by objects without `isatty`.
            is_first_worker = view.workers[:1] == (own.number,)
            has_bar = is_first_worker and os.isatty(1)
        if has_bar or not is_first_of_machine(own, [view.rows[worker] for worker in view.workers]):
            return
        part = details.part_done(own.step) if details else None
        values = details.values() if details else {}
        percent = "" if part is None else f" ({int(100 * min(part, 1.0))} %)"
        losses = [f"{name}: {value:.4g}" for name, value in values.items()]
        _log.info("%s", ", ".join(fitting([f"step {own.step}{percent}", f"workers: {len(view.workers)}", *losses])))
