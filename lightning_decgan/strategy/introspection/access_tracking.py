"""Detects when the user's code, as opposed to Lightning itself, reads the epoch length or a rank.

Code that reads the length of an epoch may depend on it. Code that reads a rank may do something on one worker that the
other workers cannot see.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from operator import eq, ge, gt, le, lt, ne, truth
from types import FrameType
from typing import Any

import torch

_LIBRARIES = ("lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities", "lightning_decgan")
# Frames of these packages are passed over in the search for the user's code, like those of the libraries above.
_PLUMBING = ("torch", "builtins", "contextlib", "functools", "typing", "torchmetrics")
_COMPILED = "in compiled code"
_MOST_FRAMES = 8  # how far up the call stack the user's code is looked for
# These functions of the libraries only pass a rank on to their caller.
_RANK_GETTERS = ("rank", "get_rank", "global_rank", "local_rank", "node_rank", "is_global_zero", "__getattr__")


def is_library(module: str) -> bool:
    """Whether a Python module belongs to Lightning or to this package."""
    return module.partition(".")[0] in _LIBRARIES


def find_caller() -> str:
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
        if _is_users(module):
            line = frame.f_lineno if code is frame.f_code else code.co_firstlineno
            return f"{os.path.basename(code.co_filename)}, line {line}"
        frame = frame.f_back
    return ""


def _find_rank_reader() -> str:
    """Return the file and line of the user's code that gets the rank itself; "" if only a library gets it."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if _is_users(module):
            return f"{os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"
        frame = frame.f_back if module == __name__ or frame.f_code.co_name in _RANK_GETTERS else None
    return ""


def _is_users(module: str) -> bool:
    return not is_library(module) and module.partition(".")[0] not in _PLUMBING


class AccessTracker:
    """Records the file and line at which the user's code first asked each question.

    Each attribute is "" until then, and a reader may clear it.

    Attributes:
        length_read_at: where the code read the length of an epoch, or the number of training steps.
        rank_read_at: where the code read a global, local or engine rank, whatever it then did with it.
        first_only_at: where it called something that Lightning runs only on rank 0, such as `logger.experiment`.
        is_in_batch: whether reads of a rank are recorded now.
    """

    def __init__(self) -> None:
        self.length_read_at = self.rank_read_at = self.first_only_at = ""
        self.is_in_batch = False

    def note_length(self) -> None:
        """Record that a length was read, if the user's code read it."""
        self.length_read_at = self.length_read_at or find_caller()

    def note_rank(self) -> None:
        """Record that a rank was read, if the user's code read it."""
        if torch.compiler.is_compiling():  # looking at the call stack would break the graph
            self.rank_read_at = _COMPILED
        elif self.is_in_batch:
            self.rank_read_at = self.rank_read_at or _find_rank_reader()

    def watch_rank(self, rank: int) -> int:
        """Record a read of the global rank, and return a rank that also records when Lightning tests it."""
        self.note_rank()
        return rank if torch.compiler.is_compiling() else WatchedRank(rank, self._note_test)

    def _note_test(self) -> None:
        self.note_rank()
        self.first_only_at = self.first_only_at or find_caller()


_TESTS: tuple[Callable[..., bool], ...] = eq, ne, lt, le, gt, ge, truth


def _reporting(test: Callable[..., bool]) -> Any:
    def report_and_test(rank: WatchedRank, *other: Any) -> bool:
        rank._report()
        return test(int(rank), *other)

    return report_and_test


class WatchedRank(int):
    """A rank that reports when it is tested. `rank_zero_only` and `logger.experiment` test a stored rank."""

    _report: Callable[[], None]

    def __new__(cls, rank: int, report: Callable[[], None]) -> WatchedRank:
        """Create a rank that calls `report` whenever it is tested."""
        watched = super().__new__(cls, rank)
        watched._report = report
        return watched

    __eq__, __ne__, __lt__, __le__, __gt__, __ge__, __bool__ = map(_reporting, _TESTS)
    __hash__ = int.__hash__

    def __reduce_ex__(self, protocol: Any) -> Any:
        return int, (int(self),)
