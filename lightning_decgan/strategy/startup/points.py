"""Lets one function tell the start of a Trainer's call, although Lightning calls the strategy for each part of it.

That function is a generator. It yields where Lightning does its own work, and names the point at which it goes on.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable


class Point(enum.StrEnum):
    """A place at which Lightning calls the strategy. It has no hook for three of them, but names its barriers there."""

    BEFORE_SETUP_HOOKS = "pre_setup"
    AFTER_SETUP_HOOKS = "post_setup"
    SETUP = "Strategy.setup"
    BEFORE_LOOP = "run-stage"
    TRAIN_START = "Strategy.on_train_start"


class Start:
    """Runs such a generator up to its first `yield` at once, and each further part when Lightning has come to it."""

    def __init__(self, parts: Iterable[Point] = ()) -> None:
        self._parts = iter(parts)
        self._next = next(self._parts, None)

    def go_on(self, point: str | None) -> bool:
        """Run the next part if it begins at this point, and return whether it does."""
        if self._next is None or point != self._next:
            return False
        self._next = None  # the part may itself come to a barrier
        self._next = next(self._parts, None)
        return True
