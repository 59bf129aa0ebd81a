"""Tells a signal handler what it has interrupted, and lets it try again later."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

_REPEAT_SECONDS = 1.0


def repeat(number: int, is_needed: Callable[[], bool]) -> None:
    """Send this thread a signal every second, as long as `is_needed` returns true and the signal keeps its handler."""
    thread, handler = threading.get_ident(), signal.getsignal(number)

    def send() -> None:
        while True:
            time.sleep(_REPEAT_SECONDS)
            if not is_needed() or signal.getsignal(number) is not handler:
                return
            signal.pthread_kill(thread, number)

    if hasattr(signal, "pthread_kill"):  # Windows lacks it
        threading.Thread(target=send, name="signals", daemon=True).start()


def is_at_edge_of_lock(frame: FrameType | None) -> bool:
    """Whether a `with` block is taking or releasing a condition. An exception there would leave it locked for good."""
    return frame is not None and _module_of(frame) == "threading" and frame.f_code.co_name in ("__enter__", "__exit__")


def waiting_call(frame: FrameType | None) -> FrameType | None:
    """Return the call in `peers` or `gossip` that is blocked in a wait at `frame`, or None if there is none."""
    caller = frame
    while _module_of(caller).startswith(("threading", "concurrent.futures")):
        caller = caller and caller.f_back
    is_ours = _module_of(caller).startswith(("lightning_decgan.peers", "lightning_decgan.gossip"))
    return caller if is_ours and caller is not frame else None


def is_within(frame: FrameType | None, packages: tuple[str, ...]) -> bool:
    """Whether a frame or one of its callers belongs to one of these packages."""
    while frame is not None and not _module_of(frame).startswith(packages):
        frame = frame.f_back
    return frame is not None


def _module_of(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__")) if frame else ""
