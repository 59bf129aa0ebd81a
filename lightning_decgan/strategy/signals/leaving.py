"""Brings a worker that was asked to leave `decgan run` to where it can save, before it is killed.

Lightning acts on SIGTERM between two batches. But before it gets there, the worker may wait minutes for a mean, a swap
or a file, and that wait may begin after the signal. So the signal is repeated until the worker leaves.

SLURM and systemd signal all processes of a job, in any order. So the worker's loader processes may die just before or
after it is asked to leave. Their death then counts as a part of that request, and not as an error.
"""

from __future__ import annotations

import logging
import os
import signal
import time
import traceback
from collections.abc import Callable
from types import FrameType

from lightning_decgan.compat.lightning_api import SIGTERMException
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers import GivenUp
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.signals import interruptions
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_LONG_WAIT_SECONDS = 3.0  # a shorter wait may be a part of a batch, which is better finished
_SIGNAL_SECONDS = 2.0  # how much later than its loader processes a worker may get the signal
_LOOK_SECONDS = 0.02
_LOADERS = "torch.utils.data", "torchdata"


class Leaving:
    """Handles SIGTERM during one call of the Trainer.

    Attributes:
        is_asked: whether the signal has come.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._pid = os.getpid()
        self.is_asked = False
        self._expects_signal = False
        self._waiting: FrameType | None = None  # the call that was waiting at the last signal
        self._waiting_since = 0.0

    def see_other_signal(self, *_: object) -> None:
        """Handle a signal such as SIGINT, at which `decgan run` would send SIGTERM a moment later."""
        if os.getpid() == self._pid and not self.is_asked:  # a forked loader process inherits this handler
            with changed(self, _expects_signal=True):
                signal.raise_signal(signal.SIGTERM)

    def see_signal(self, frame: FrameType | None) -> None:
        """Raise `SIGTERMException` if the interrupted code only waits for data or for other workers."""
        if self._run.trainer.interrupted or os.getpid() != self._pid:
            return  # the worker may be saving
        was_asked, self.is_asked = self.is_asked, True
        if (waiting := interruptions.waiting_call(frame)) is not self._waiting:
            self._waiting, self._waiting_since = waiting, time.perf_counter()
        has_waited_long = waiting is not None and time.perf_counter() - self._waiting_since > _LONG_WAIT_SECONDS
        if not was_asked:
            self._run.launcher.journal.add(Note.LEAVING, os.environ.get("LOCAL_RANK", "0"), str(time.time()))
            interruptions.repeat(signal.SIGTERM, lambda: not self._run.trainer.interrupted)
        if self._expects_signal or interruptions.is_at_edge_of_lock(frame):
            return  # the signal comes again
        # A loader process that has died while it sent a batch would be waited for without end.
        is_still_loading = was_asked and interruptions.is_within(frame, _LOADERS)
        if has_waited_long or is_still_loading or self._run.is_outside or self._run.collectives.missing:
            raise SIGTERMException

    def see_child_end(self, handler: Callable[..., None], number: int, frame: FrameType | None) -> None:
        """Wrap torch's handler of SIGCHLD, which would raise its error in the middle of a step or of a save."""
        try:
            handler(number, frame)
        except RuntimeError:
            if not self._run.trainer.interrupted and not self._is_asked_soon():
                raise

    def see_error(self, kind: object, error: BaseException | None, frames: object) -> None:
        """Raise `SIGTERMException` in place of an error that ends the Trainer's call, if the signal explains it."""
        if not isinstance(error, Exception) or isinstance(error, GivenUp):
            return
        *_, (innermost, _) = traceback.walk_tb(error.__traceback__)
        if self.is_asked or (interruptions.is_within(innermost, _LOADERS) and self._is_asked_soon()):
            _log.info("this worker was asked to leave, and does so after %s: %s", type(error).__name__, error)
            raise SIGTERMException from error

    def _is_asked_soon(self) -> bool:
        """Wait a moment for the signal, and return whether it has come."""
        deadline = time.perf_counter() + _SIGNAL_SECONDS
        with changed(self, _expects_signal=True):
            while not self.is_asked and time.perf_counter() < deadline:
                time.sleep(_LOOK_SECONDS)
        return self.is_asked
