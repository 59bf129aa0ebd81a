"""How a worker ends, and the exit codes by which it tells `decgan run` what has happened."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

_log = logging.getLogger("lightning_decgan")

_LOOK_SECONDS = 0.5  # between two looks for the parent process

BAD_INPUT = 2
"""The exit code of a worker that another try would not help."""

WORKERS_LOST = 75
"""The exit code of a run that ended well with fewer workers than it began with; `EX_TEMPFAIL` of sysexits.h."""

JOINS_AGAIN = 76
"""The exit code of a worker that has left a run that goes on: started again, it joins the others."""


def refuse(reason: str) -> NoReturn:
    """Log the reason and exit with `BAD_INPUT`. After any other error, `decgan run` would restart this process."""
    _log.error("%s", reason)
    raise SystemExit(BAD_INPUT)


def end_after(parent: int, is_free: Callable[[], bool] = lambda: False) -> None:
    """Kill this process when its parent is gone, unless `is_free` has reported by then that it can go on alone."""
    # On Windows the parent's ID stays after it has exited, and may belong to a virtual environment's launcher.
    if sys.platform == "win32":
        return

    def watch() -> None:
        while os.getppid() == parent:
            if is_free():
                return
            time.sleep(_LOOK_SECONDS)
        with suppress(OSError):  # the terminal may be gone too
            print("The process that started this worker is gone, so the worker ends too.", file=sys.stderr, flush=True)
        os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))

    threading.Thread(target=watch, name="parent", daemon=True).start()
