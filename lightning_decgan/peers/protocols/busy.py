"""Says what a machine of an open run is busy with, if its terminal would otherwise be silent for seconds."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from lightning_decgan.launch.invitation import is_open_run

_log = logging.getLogger("lightning_decgan")

_SILENT_SECONDS = 4.5  # a little more than between the lines of a wait or a transfer, which say more
_OUTER_SECONDS = 4.8  # the same for a block whose parts have lines of their own, so that those come first
_BRIEF_SECONDS = 1.0  # shorter work is never mentioned
_last_line_time = -math.inf


def _note_line(record: logging.LogRecord | None = None) -> bool:
    global _last_line_time
    _last_line_time = time.perf_counter()
    return True


@contextmanager
def busy_with(what: str, has_parts: bool = False) -> Iterator[None]:
    """Log `what`, such as "saving last.ckpt", whenever nothing else is logged during the block.

    With `has_parts`, blocks inside this one say what they do, and this one only fills the gaps between them.
    """
    if not is_open_run():
        yield
        return
    began, ended, has_ended = time.perf_counter(), threading.Condition(), False
    silent_seconds = _OUTER_SECONDS if has_parts else _SILENT_SECONDS

    def watch() -> None:
        seconds = _BRIEF_SECONDS
        with ended:
            while not ended.wait_for(lambda: has_ended, seconds):
                if time.perf_counter() - _last_line_time >= silent_seconds:
                    _note_line()  # the logger may be turned off
                    _log.info("%s: %.0f s so far", what, time.perf_counter() - began)
                seconds = max(_last_line_time + silent_seconds - time.perf_counter(), 0.01)

    _log.addFilter(_note_line)
    threading.Thread(target=watch, name="busy", daemon=True).start()
    try:
        yield
    finally:
        with ended:
            has_ended = True
            ended.notify_all()
