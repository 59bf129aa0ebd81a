"""Logs the progress of a long transfer: the bytes so far, their total, and the time left."""

from __future__ import annotations

import logging
import math
import time
from collections import deque

_log = logging.getLogger("lightning_decgan")

_LINE_SECONDS = 3.0
_RATE_LINES = 4  # the time left follows from the bytes that were moved during this many of the last lines


class Meter:
    """Logs a line about a transfer every three seconds. A shorter transfer logs nothing.

    Args:
        what: the beginning of each line, such as "sending last.ckpt to worker 1".
        total_bytes: the size of the transfer, or 0 while it is unknown. The attribute may be set later.
        done_bytes: the bytes that an earlier attempt has moved.
    """

    def __init__(self, what: str, total_bytes: int = 0, done_bytes: int = 0) -> None:
        self.what, self.total_bytes = what, total_bytes
        self._lines = deque([(time.perf_counter(), done_bytes)], maxlen=_RATE_LINES)

    @property
    def is_due(self) -> bool:
        """Whether `show` would log a line. Logging may block, so leave the mesh's lock for it."""
        return time.perf_counter() - self._lines[-1][0] >= _LINE_SECONDS

    def show(self, done_bytes: int) -> None:
        """Log a line if one is due. Call this at least once a second, also while nothing moves."""
        if not self.is_due:
            return
        now, (then, bytes_then) = time.perf_counter(), self._lines[0]
        self._lines.append((now, done_bytes))
        if not self.total_bytes:
            _log.info("%s: waiting for the first bytes", self.what)
            return
        outlook = "stalled"
        if done_bytes > bytes_then:
            seconds = math.ceil(max(self.total_bytes - done_bytes, 0) * (now - then) / (done_bytes - bytes_then))
            outlook = f"{seconds} s left" if seconds < 120 else f"{seconds / 60:.0f} min left"
        _log.info("%s: %.1f of %.1f MB, %s", self.what, done_bytes / 1e6, self.total_bytes / 1e6, outlook)
