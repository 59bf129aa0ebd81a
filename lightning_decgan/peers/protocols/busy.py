"""Says what a machine of an open run is busy with, if its terminal would otherwise be silent for seconds."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

_log = logging.getLogger("lightning_decgan")

_SILENT_SECONDS = 4.5  # a little more than between the lines of a wait or a transfer, which say more
_BRIEF_SECONDS = 1.0  # shorter work is never mentioned
_last_line_time = -math.inf


def _note_line(record: logging.LogRecord | None = None) -> bool:
    global _last_line_time
    _last_line_time = time.perf_counter()
    return True


@contextmanager
def busy_with(what: str, is_watched: bool) -> Iterator[None]:
    """Log `what`, such as "saving last.ckpt", whenever nothing else is logged during the block, if `is_watched`."""
    if not is_watched:
        yield
        return
    began, ended, has_ended = time.perf_counter(), threading.Condition(), False

    def watch() -> None:
        seconds = _BRIEF_SECONDS
        with ended:
            while not ended.wait_for(lambda: has_ended, seconds):
                if time.perf_counter() - _last_line_time >= _SILENT_SECONDS:
                    _note_line()  # the logger may be turned off
                    _log.info("%s: %.0f s so far", what, time.perf_counter() - began)
                seconds = max(_last_line_time + _SILENT_SECONDS - time.perf_counter(), 0.01)

    _log.addFilter(_note_line)
    threading.Thread(target=watch, name="busy", daemon=True).start()
    try:
        yield
    finally:
        with ended:
            has_ended = True
            ended.notify_all()
