"""Chooses the logged values that methods are compared by. Only the script or the user says which way is better."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from lightning_decgan.cli.race import Goal
from lightning_decgan.utils.errors import UsageError

_WORDS_FOR_WHEN = {"train", "training", "val", "valid", "validation", "eval", "test", "step", "epoch"}


class Wish(NamedTuple):
    """What the user has given as `--score`, `--mode` and `--target`."""

    score: str | None
    mode: str | None
    target: float | None


def choose_goals(wish: Wish, summary: Mapping[str, Any]) -> list[Goal]:
    """Return the score, and then the other logged values of which it is known which way they are better.

    The score is the value that the user names, or one that a callback monitors, or else the first of a validation.

    Raises:
        UsageError: the score was not logged, or nobody has said which way it is better.
    """
    logged = _logged(summary)
    if not logged:
        raise UsageError("the script must log a value with self.log, such as a validation loss, found none")
    if wish.score not in (None, *logged):
        raise UsageError(f"--score must be one of the logged values, {', '.join(logged)}; found {wish.score}")
    score, *others = dict.fromkeys(name for name in (wish.score, *summary["monitors"], *logged) if name in logged)
    mode = wish.mode or _scripts_mode(score, summary)
    if mode is None:
        raise UsageError(
            f"the script does not say whether a lower or a higher {score} is better: add --mode min or --mode max."
            f" --score chooses among {', '.join(logged)}"
        )
    modes = {name: _scripts_mode(name, summary) for name in others}
    return [Goal(score, mode == "max", wish.target), *(Goal(name, its == "max") for name, its in modes.items() if its)]


def check_early(wish: Wish, summary: Mapping[str, Any]) -> None:
    """Raise the error of `choose_goals` while the script still runs, as soon as it has logged its score."""
    if logged := _logged(summary):
        awaited = wish.score or next(iter(summary["monitors"]), logged[0])
        if awaited in logged:
            choose_goals(wish, summary)


def _logged(summary: Mapping[str, Any]) -> list[str]:
    return [*dict.fromkeys(name for validation in summary.get("validations", ()) for name in validation["values"])]


def _scripts_mode(name: str, summary: Mapping[str, Any]) -> str | None:
    """Return "min" or "max" if the script says one of them and not the other. A value called a loss is minimized."""
    modes = {*summary["modes"].get(name, ())}
    words = {*re.findall(r"[a-z]+", name.lower().partition("/dataloader_idx_")[0])}
    if not modes and words - _WORDS_FOR_WHEN == {"loss"}:
        return "min"
    return modes.pop() if len(modes) == 1 else None
