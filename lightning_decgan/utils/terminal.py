"""Shows the package's log on the terminal, clear of progress bars. Progress has the level INFO."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, override

COLUMNS = 100
LINE_SECONDS = 10.0
"""Between two lines about progress, where no bar can be drawn."""

_log = logging.getLogger("lightning_decgan")
_LIGHTNINGS = "lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric"
_STDERR = 2  # the file descriptor: scripts and progress bars replace sys.stderr


def show_log() -> None:
    """Show progress as well as warnings, unless the program has chosen a level."""
    if _log.level == logging.NOTSET and _log.getEffectiveLevel() == logging.WARNING:
        _log.setLevel(logging.INFO)
    if not any(isinstance(handler, _Terminal) for handler in _log.handlers):
        _log.handlers.insert(0, _Terminal())  # it must run before the program's handlers
    for package in _LIGHTNINGS:  # Lightning logs "`Trainer.fit` stopped" while its bar is still open
        logging.getLogger(f"{package}.utilities.rank_zero").addFilter(_leave_bar_before)


def log_detail(text: str, level: int = logging.INFO) -> None:
    """Write a line to the program's log files, and not to the terminal. At the level DEBUG it is shown everywhere."""
    if _log.isEnabledFor(logging.DEBUG):
        _log.debug("%s", text)
        return
    record = logging.LogRecord(_log.name, level, __file__, 0, text, None, None)
    for handler in (*_log.handlers, *logging.getLogger().handlers):
        if isinstance(handler, logging.FileHandler) and level >= handler.level:
            handler.handle(record)


@contextmanager
def after_failure(what: str) -> Iterator[None]:
    """Log an error in a block that tidies up after a failure. Raised, it would take the place of that failure."""
    try:
        yield
    except Exception as error:
        _log.warning("%s has failed too: %s: %s", what, type(error).__name__, error)


def fitting(parts: Iterable[str], columns: int = COLUMNS) -> list[str]:
    """Return the parts that fit into a line if commas join them. Earlier parts go first.

    Example:
        >>> fitting(["step 7", "a_very_long_name: 1", "loss: 2"], columns=15)
        ['step 7', 'loss: 2']
    """
    kept: list[str] = []
    for part in parts:
        if len(", ".join([*kept, part])) <= columns:
            kept.append(part)
    return kept


def short(value: float, digits: int = 3) -> str:
    """Format a number with `digits` significant digits, or as a whole number if it has more before its point.

    Example:
        >>> short(0.1234), short(102.4), short(10_000)
        ('0.123', '102', '10,000')
    """
    return f"{value:,.0f}" if value >= 10**digits - 0.5 else f"{value:.{digits}g}"


def with_progress(items: Iterable[Any], total: int | None, text: str) -> Iterator[Any]:
    """Show a progress bar on standard error while items are read; a file gets a plain line now and then."""
    from rich.console import Console
    from rich.markup import escape
    from rich.progress import track

    console = Console(stderr=True)
    if console.is_interactive or console.is_jupyter:
        yield from track(items, escape(text), total, console=console, transient=True)
        return
    printed = time.monotonic()
    for done, item in enumerate(items):
        if time.monotonic() - printed > LINE_SECONDS:
            printed = time.monotonic()
            print(f"{text}: {done:,}" + (f" of {total:,}" if total else ""), file=sys.stderr, flush=True)
        yield item


class _Terminal(logging.Handler):
    """Moves to an empty line before each record, and prints the record if the program has no handler for it."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        try:
            _leave_bar()
            if _log.handlers == [self] and not (_log.propagate and logging.getLogger().handlers):
                print(f"{self.format(record)}\n", end="", file=sys.stderr, flush=True)  # one write, as workers share it
        except Exception:  # as in every handler: a closed terminal must not end the training
            self.handleError(record)


def _leave_bar_before(_: logging.LogRecord) -> bool:
    """Move off the bar's line before a record is printed. This is a logging filter that lets every record pass."""
    with suppress(OSError, ValueError):  # the terminal may be closed
        _leave_bar()
    return True


def _leave_bar() -> None:
    """Erase the cursor's line, where any worker of this machine may have a bar. Its next update draws it again."""
    if os.isatty(_STDERR) and sys.platform != "win32":
        os.write(_STDERR, b"\r\x1b[K")
    elif getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "_instances", None):  # a file cannot erase
        print(file=sys.stderr, flush=True)
