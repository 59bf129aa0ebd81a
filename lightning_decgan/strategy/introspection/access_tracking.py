"""Notices when one of the user's hooks reads the length of an epoch, or a rank.

Code that reads the length may depend on it. Code that reads a rank may do something on one worker alone. Lightning
reads both too, so a read counts only while a hook runs, and not if that hook is a library's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache
from operator import eq, ge, gt, le, lt, ne, truth
from typing import Any

from lightning_decgan.compat.lightning_api import ProgressBar
from lightning_decgan.strategy.introspection.hooks import is_library
from lightning_decgan.utils.temporary import changed


class AccessTracker:
    """Records the hook in which the user's code has asked each question.

    Attributes:
        hook: the name of the user's hook that runs now, or "".
        length_read_in: the hook that has read the length of an epoch, or the number of training steps; or "".
        rank_read_in: the hook that has read a global, local or node rank.
        first_only_in: the hook that has called something that Lightning runs only on rank 0.
        watches_ranks: whether reads of a rank are recorded now.
    """

    def __init__(self) -> None:
        self.hook = self.length_read_in = self.rank_read_in = self.first_only_in = ""
        self.watches_ranks = False

    def profile(
        self, trainer: Any, original: Callable[[str], AbstractContextManager[Any]], action: str
    ) -> AbstractContextManager[Any]:
        """Replace the profiler's `profile`, by which Lightning announces each hook, as in `[Callback]Name.hook`."""
        kind, owner, hook = _parse(action)
        if not kind:
            return original(action)
        if kind == "Callback":
            is_users = owner == "LambdaCallback" or any(
                each.state_key == owner for each in trainer.callbacks if _may_have_users_hooks(each)
            )
        elif kind == "LightningDataModule":
            is_users = not is_library(type(trainer.datamodule).__module__)
        else:  # the strategy's `training_step` and `backward` call the module's
            is_users = kind != "Strategy" or not hook.startswith("on_")
        return self._running(hook if is_users else "", original(action)) if is_users or self.hook else original(action)

    @contextmanager
    def _running(self, hook: str, profiled: AbstractContextManager[Any]) -> Iterator[Any]:
        before, self.hook = self.hook, hook
        try:
            with profiled as action:
                yield action
        finally:
            self.hook = before

    def ignored(self) -> AbstractContextManager[None]:
        """Return a context for the strategy's own work within a hook, whose reads do not count."""
        return changed(self, hook="")

    def begin_batch(self, watches_ranks: bool) -> None:
        """Forget the last batch's reads of a rank. A compiled step is compiled again if `watches_ranks` changes."""
        self.watches_ranks = watches_ranks
        self.rank_read_in = self.first_only_in = ""

    def end_batch(self) -> None:
        """Stop recording reads of a rank."""
        self.watches_ranks = False

    def note_length(self, where: str = "") -> None:
        """Record that a length was read, by default in the hook that runs now."""
        self.length_read_in = self.length_read_in or where or self.hook

    def note_rank(self) -> None:
        """Record that a rank was read."""
        # Do not read `rank_read_in` here, or `torch.compile` would compile the step again for each of its values.
        if self.watches_ranks and self.hook:
            self.rank_read_in = self.hook

    def watched_rank(self, rank: int) -> int:
        """Return the rank for `rank_zero_only` and `logger.experiment`, which store it and test it later."""
        return WatchedRank(rank, self._note_test) if self.watches_ranks else rank

    def _note_test(self, other: object = 0) -> None:
        if other != 0:
            self.note_rank()
        self.first_only_in = self.first_only_in or self.hook


def _may_have_users_hooks(callback: Any) -> bool:
    """Whether a callback's class is the user's. A progress bar does not count, as it only shows what it reads."""
    return not is_library(type(callback).__module__) and not isinstance(callback, ProgressBar)


@lru_cache(1024)
def _parse(action: str) -> tuple[str, str, str]:
    """Return the kind of a hook's owner, its name, and the hook's name. The kind is "" for any other action."""
    kind, _, rest = action.removeprefix("[").partition("]")
    owner, _, hook = rest.rpartition(".")
    return kind if kind in ("Callback", "LightningModule", "LightningDataModule", "Strategy") else "", owner, hook


_TESTS: tuple[Callable[..., bool], ...] = eq, ne, lt, le, gt, ge, truth


def _reporting(test: Callable[..., bool]) -> Any:
    def report_and_test(rank: WatchedRank, *other: Any) -> bool:
        rank._report(*other)
        return test(int(rank), *other)

    return report_and_test


class WatchedRank(int):
    """A rank that reports when it is tested, and against which number."""

    _report: Callable[..., None]

    def __new__(cls, rank: int, report: Callable[..., None]) -> WatchedRank:
        """Create a rank that calls `report` whenever it is tested."""
        watched = super().__new__(cls, rank)
        watched._report = report
        return watched

    __eq__, __ne__, __lt__, __le__, __gt__, __ge__, __bool__ = map(_reporting, _TESTS)
    __hash__ = int.__hash__

    def __reduce_ex__(self, protocol: Any) -> Any:
        return int, (int(self),)
