"""Finds out whether a score may choose or name a checkpoint. Then the score must be that of the saved model.

A doubt counts as yes, and costs the time of a mean. The answer is no for a program that only logs values in its
validation steps, and keeps only its latest checkpoint.
"""

from __future__ import annotations

import re
from typing import Any

from lightning_decgan.gossip.sharing.names import words_of
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.introspection.access_tracking import is_library
from lightning_decgan.strategy.introspection.program import has_hook

_FIELD = re.compile(r"\{(?!(epoch|step)[:}])")  # in a checkpoint's name
_READS_OR_SAVES = re.compile(r"callback_metrics|logged_metrics|state_dict|\w*save(?!_hyperparameters)\w*")
_LAST_HOOKS = "on_validation_epoch_end", "on_validation_end", "on_train_epoch_end"


def why_callbacks_choose(trainer: Any) -> str:
    """Return how a checkpoint callback depends on scores, or "" if none does."""
    if savers := internals.savers_by_score(trainer):
        return f"{type(savers[0]).__name__} monitors {savers[0].monitor!r}"
    for saver in trainer.checkpoint_callbacks:
        if _FIELD.search(getattr(saver, "filename", None) or ""):
            return f"{type(saver).__name__} names its files after a score"
    return ""


def why_program_may_choose(trainer: Any) -> str:
    """Return how the user's code, or the user, may choose a checkpoint by a score; "" if nothing points to that."""
    if any(getattr(saver, "save_top_k", 1) not in (0, 1) for saver in trainer.checkpoint_callbacks):
        return "several checkpoints are kept"
    if has_hook(trainer, "on_validation_epoch_end"):
        return "on_validation_epoch_end may compute a score"
    for owner in (trainer.lightning_module, *trainer.callbacks):
        if hook := next((name for name in _LAST_HOOKS if name in vars(owner)), None):  # as in a LambdaCallback
            return f"{hook} may use a score"
        if word := next(filter(_READS_OR_SAVES.fullmatch, sorted(_users_words(owner))), None):
            return f"{type(owner).__name__} uses {word}"
    return ""


def saves_itself_at_end_of_epoch(trainer: Any) -> bool:
    """Whether the user's `on_train_epoch_end` may call `save_checkpoint`."""
    owners = (trainer.lightning_module, *trainer.callbacks)
    hooked = (owner for owner in owners if not is_library(type(owner).on_train_epoch_end.__module__))
    return any("save_checkpoint" in _users_words(owner) for owner in hooked)


def _users_words(owner: Any) -> set[str]:
    """Return the names in the methods that the user has written for this object's class."""
    classes = (
        cls for cls in type(owner).__mro__ if not is_library(cls.__module__) and not cls.__module__.startswith("torch.")
    )
    return {word for cls in classes for word in words_of(cls, with_bases=False)}
