"""Reports transfers in the log, and under `decgan run` also other long work, so that no terminal is silent for long.

Code says what it does in a `with Activity(...)` block, and counts the bytes that it moves. A thread writes the lines:

    averaging the models of all workers: 6.0 of 20.0 MB, 7 s left    every three seconds
    saving last.ckpt: 5 s so far                                     whenever nothing else has been logged for a while

Of nested blocks, the innermost one that is not brief is reported. Code that has a loop of its own, as `transfer.py`
does, calls `show` there instead of opening a block.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from contextvars import ContextVar

from lightning_decgan.launch.invitation import is_open_run

_log = logging.getLogger("lightning_decgan")

_TRANSFER_SECONDS = 3.0  # between two lines of a transfer
_SILENT_SECONDS = 4.5  # longer than between the lines of a transfer or a wait, so that those take precedence
_BRIEF_SECONDS = 1.0  # shorter work is never mentioned
_TICK_SECONDS = 0.25
_RATE_LINES = 4  # the time left follows from the bytes that were moved during this many of the last lines

_reporter: ContextVar[_Reporter | None] = ContextVar("reporter", default=None)  # that of the calling thread
_last_line_time = -math.inf


class Activity:
    """Work that may take long. It is reported within a `with` block, or else whenever its owner calls `show`.

    Args:
        what: the beginning of each line, such as "saving last.ckpt".
        total_bytes: the size of a transfer. Other work has none, and is reported only under `decgan run`, where a
            machine may have no progress bar.
        done_bytes: the bytes that have been moved. Keep this attribute up to date, or call `count_bytes`.
        is_shown: false if another worker reports the same work on this terminal.
    """

    def __init__(self, what: str, total_bytes: int = 0, done_bytes: int = 0, is_shown: bool = True) -> None:
        self.what, self.total_bytes, self.done_bytes = what, total_bytes, done_bytes
        self._is_shown = is_shown
        self.began = time.perf_counter()
        self._lines = deque([(self.began, done_bytes)], maxlen=_RATE_LINES)

    def __enter__(self) -> Activity:
        if (reporter := _reporter.get()) is None:
            _reporter.set(_Reporter(self))
        else:
            reporter.nested.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        reporter = _reporter.get()
        assert reporter is not None
        reporter.nested.remove(self)
        if not reporter.nested:
            _reporter.set(None)
            reporter.stop()

    def show(self) -> None:
        """Log a line if one is due. Logging may block, so do not hold the mesh's lock."""
        if not self._is_shown:
            return
        now, (last_time, _) = time.perf_counter(), self._lines[-1]
        if self.total_bytes and now - last_time >= _TRANSFER_SECONDS:
            done_bytes, (then, bytes_then) = min(self.done_bytes, self.total_bytes), self._lines[0]
            self._lines.append((now, done_bytes))
            outlook = "stalled"
            if done_bytes > bytes_then:
                seconds = math.ceil((self.total_bytes - done_bytes) * (now - then) / (done_bytes - bytes_then))
                outlook = f"{seconds} s left" if seconds < 120 else f"{seconds / 60:.0f} min left"
            _log.info("%s: %.1f of %.1f MB, %s", self.what, done_bytes / 1e6, self.total_bytes / 1e6, outlook)
        elif not self.total_bytes and now - _last_line_time >= _SILENT_SECONDS and is_open_run():
            _note_line()  # the logger may be turned off
            _log.info("%s: %.0f s so far", self.what, now - self.began)


def current_transfer() -> Activity | None:
    """Return the transfer within whose block the calling thread is, if there is one."""
    reporter = _reporter.get()
    return next((each for each in reversed(reporter.nested) if each.total_bytes), None) if reporter else None


def count_bytes(size_bytes: int) -> None:
    """Add to the bytes that the `current_transfer` has moved."""
    if (transfer := current_transfer()) is not None:
        transfer.done_bytes += size_bytes


class _Reporter:
    """A thread that shows another thread's `nested` activities, of which the outermost comes first."""

    def __init__(self, outermost: Activity) -> None:
        self.nested, self._changed = [outermost], threading.Condition()
        _log.addFilter(_note_line)
        self._thread = threading.Thread(target=self._report, name="activity", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread, once `nested` is empty."""
        with self._changed:
            self._changed.notify_all()
        self._thread.join()

    def _report(self) -> None:
        with self._changed:
            while not self._changed.wait_for(lambda: not self.nested, _TICK_SECONDS):
                if long := [each for each in [*self.nested] if time.perf_counter() - each.began >= _BRIEF_SECONDS]:
                    long[-1].show()


def _note_line(record: logging.LogRecord | None = None) -> bool:
    """Record the time of a line. This is a logging filter that lets every record pass."""
    global _last_line_time
    _last_line_time = time.perf_counter()
    return True
