"""Adds up how long the training thread waits, by reason. The waits of other threads cost no training time."""

from __future__ import annotations

import enum
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


class Wait(enum.Enum):
    """What a worker waits for, in the words of the log."""

    WORKERS = "other workers"
    GOSSIP = "gossip"
    MEANS = "averaging"
    JOINING = "joining"


_seconds: ContextVar[dict[Wait, float] | None] = ContextVar("waits", default=None)


def count_into(seconds: dict[Wait, float]) -> None:
    """Add the calling thread's waits to `seconds` from now on."""
    _seconds.set(seconds)


def add_wait(reason: Wait, waited_seconds: float) -> None:
    """Count a wait that is over, unless it was a part of another."""
    if (seconds := _seconds.get()) is not None:
        seconds[reason] += waited_seconds


@contextmanager
def waiting(reason: Wait) -> Iterator[None]:
    """Count the time of a block or a function as a wait. Of nested waits the outermost gives the reason."""
    seconds, began = _seconds.get(), time.perf_counter()
    _seconds.set(None)
    try:
        yield
    finally:
        _seconds.set(seconds)
        add_wait(reason, time.perf_counter() - began)
