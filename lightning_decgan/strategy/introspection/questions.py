"""Detects when the user's code, as opposed to Lightning itself, reads the epoch length or checks for rank 0.

Code that reads the length of an epoch may depend on it. Code that checks whether it runs on the first worker may do
something there that the other workers cannot see.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

_LIBRARIES = ("lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities", "lightning_decgan")
# Frames of these packages are passed over in the search for the user's code, like those of the libraries above.
_PLUMBING = ("torch", "builtins", "contextlib", "functools", "typing", "torchmetrics")
_COMPILED = "in compiled code"
_MOST_FRAMES = 8  # how far up the call stack the user's code is looked for


def is_library(module: str) -> bool:
    """Whether a Python module belongs to Lightning or to this package."""
    return module.partition(".")[0] in _LIBRARIES


def find_asker() -> str:
    """Return the file and line of the user's code that led to this call; "" if the call is Lightning's own."""
    frame: FrameType | None = sys._getframe(1)
    for _ in range(_MOST_FRAMES):
        if frame is None:
            break
        module = frame.f_globals.get("__name__", "")
        if is_library(module) and module.endswith(("trainer.call", "_loop")):
            break  # here Lightning calls a hook, or runs a loop
        code = frame.f_code
        if is_library(module) and code.co_name in ("_run", "_run_stage"):
            break  # further up is the user's call of `fit`
        if code.co_name == "wrapped_fn":  # This is `rank_zero_only`, which may wrap one of the user's hooks.
            function = frame.f_locals.get("fn")
            module, code = getattr(function, "__module__", module), getattr(function, "__code__", code)
        if not is_library(module) and module.partition(".")[0] not in _PLUMBING:
            line = frame.f_lineno if code is frame.f_code else code.co_firstlineno
            return f"{os.path.basename(code.co_filename)}, line {line}"
        frame = frame.f_back
    return ""


class Questions:
    """Records the file and line at which the user's code first asked each question.

    Each attribute is "" until then, and a reader may clear it.

    Attributes:
        length_read_at: where the code read the length of an epoch, or the number of training steps.
        rank_read_at: where the code checked whether this worker has rank 0.
        local_rank_read_at: where it checked for local rank 0.
        is_in_batch: whether such checks are recorded now.
    """

    def __init__(self) -> None:
        self.length_read_at = self.rank_read_at = self.local_rank_read_at = ""
        self.is_in_batch = False

    def note_length(self) -> None:
        """Record that a length was read, if the user's code read it."""
        self.length_read_at = self.length_read_at or find_asker()

    def watch_rank(self, rank: int) -> int:
        """Return a rank that records when the user's code compares it with 0."""
        if torch.compiler.is_compiling():  # a subclass of int would break the graph, so every read counts there
            self.rank_read_at = _COMPILED
            return rank
        return WatchedRank(rank, self._note_first)

    def watch_local_rank(self, rank: int) -> int:
        """Do the same for a local rank."""
        if torch.compiler.is_compiling():
            self.local_rank_read_at = _COMPILED
            return rank
        return WatchedRank(rank, self._note_local_first) if self.is_in_batch else rank

    def _note_first(self) -> None:
        self.rank_read_at = self.rank_read_at or find_asker()

    def _note_local_first(self) -> None:
        self.local_rank_read_at = self.local_rank_read_at or find_asker()


class WatchedRank(int):
    """A rank that reports when it is compared with 0, as `rank_zero_only` and `logger.experiment` do."""

    _report: Callable[[], None]

    def __new__(cls, rank: int, report: Callable[[], None]) -> WatchedRank:
        """Create a rank that calls `report` whenever it is compared with 0."""
        watched = super().__new__(cls, rank)
        watched._report = report
        return watched

    def _compared_with(self, other: Any) -> int:
        if isinstance(other, int) and int(other) == 0:
            self._report()
        return int(self)

    def __eq__(self, other: object) -> bool:
        return self._compared_with(other) == other

    def __ne__(self, other: object) -> bool:
        return self._compared_with(other) != other

    def __gt__(self, other: Any) -> bool:
        return self._compared_with(other) > other

    def __bool__(self) -> bool:
        return bool(self._compared_with(0))

    __hash__ = int.__hash__

    def __reduce_ex__(self, protocol: Any) -> Any:
        return int, (int(self),)
