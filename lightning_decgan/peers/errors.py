"""The errors that can occur between workers."""

import logging
import sys
import traceback
from types import TracebackType

from lightning_decgan.utils.terminal import log_detail


class PeerError(RuntimeError):
    """This worker cannot continue because of a problem with the other workers."""


class WorkerLost(PeerError):
    """A worker that this worker needs is gone."""


class GroupBroken(WorkerLost):
    """Another worker of this one's group is gone, so this one leaves too. The other machines continue."""


class GivenUp(PeerError):
    """This worker was evicted, and the other workers continue without it."""


class WorkerFailed(PeerError):
    """Another worker's code has raised an error. The message contains its traceback."""


class RunEnded(PeerError):
    """The training ended before this worker could join it."""


def shorten_tracebacks() -> None:
    """Let an uncaught `GroupBroken` print one line. Its traceback shows only where this worker was waiting."""
    earlier_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        if isinstance(error, GroupBroken):
            log_detail("".join(traceback.format_exception(error)))
            logging.getLogger("lightning_decgan").error("%s", error)
        else:
            earlier_hook(kind, error, frames)

    sys.excepthook = hook


def name_of_failure(error: BaseException | None) -> str:
    """Return the name of an exception's class if it means that a script has failed, and "" otherwise.

    Example:
        >>> [name_of_failure(each) for each in (OSError(), SystemExit(1), SystemExit(0), KeyboardInterrupt())]
        ['OSError', 'SystemExit', '', '']
    """
    if isinstance(error, Exception):
        return type(error).__name__
    # A signal's handler exits with 128 + its number.
    if isinstance(error, SystemExit) and error.code not in (None, 0, *range(129, 160)):
        return "SystemExit"
    return ""
