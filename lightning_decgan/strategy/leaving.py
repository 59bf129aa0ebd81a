"""Ends the waits of a worker that was asked to leave `decgan run`, so that it can save before it is killed.

Lightning acts on SIGTERM between two batches. But before it gets there, the worker may wait minutes for a mean, a swap
or a file, and that wait may begin after the signal. So the signal is repeated until the worker leaves.
"""

from __future__ import annotations

import signal
import threading
import time
from types import FrameType

from lightning_decgan.compat.lightning_api import SIGTERMException
from lightning_decgan.strategy.fit_state import Run

_REPEAT_SECONDS = 1.0
_LONG_WAIT_SECONDS = 3.0  # a shorter wait may be a part of a batch, which is better finished


class Leaving:
    """Handles SIGTERM during one call of the Trainer.

    Attributes:
        is_asked: whether the signal has come.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self.is_asked = False
        self._waiting: FrameType | None = None  # the call that was waiting at the last signal
        self._waiting_since = 0.0

    def see_signal(self, frame: FrameType | None) -> None:
        """Raise `SIGTERMException` if the interrupted code only waits for others, who can do without this worker."""
        if self._run.trainer.interrupted:
            return  # the worker may be saving
        was_asked, self.is_asked = self.is_asked, True
        if (waiting := _waiting_call(frame)) is not self._waiting:
            self._waiting, self._waiting_since = waiting, time.perf_counter()
        has_waited_long = waiting is not None and time.perf_counter() - self._waiting_since > _LONG_WAIT_SECONDS
        if not was_asked and hasattr(signal, "pthread_kill"):  # Windows lacks it
            arguments = threading.get_ident(), signal.getsignal(signal.SIGTERM)
            threading.Thread(target=self._repeat, args=arguments, name="leaving", daemon=True).start()
        if _is_at_edge_of_lock(frame):
            return  # the signal comes again
        if has_waited_long or self._run.is_outside or self._run.peers.collectives.missing:
            raise SIGTERMException

    def _repeat(self, thread: int, handler: object) -> None:
        while True:
            time.sleep(_REPEAT_SECONDS)
            if self._run.trainer.interrupted or signal.getsignal(signal.SIGTERM) is not handler:
                return
            signal.pthread_kill(thread, signal.SIGTERM)


def _is_at_edge_of_lock(frame: FrameType | None) -> bool:
    """Whether a `with` block is taking or releasing a condition. An exception there would leave it locked for good."""
    return frame is not None and _module_of(frame) == "threading" and frame.f_code.co_name in ("__enter__", "__exit__")


def _waiting_call(frame: FrameType | None) -> FrameType | None:
    """Return the call in `peers` or `gossip` that is blocked in a wait at `frame`, or None if there is none."""
    caller = frame
    while _module_of(caller).startswith(("threading", "concurrent.futures")):
        caller = caller and caller.f_back
    is_ours = _module_of(caller).startswith(("lightning_decgan.peers", "lightning_decgan.gossip"))
    return caller if is_ours and caller is not frame else None


def _module_of(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__")) if frame else ""
