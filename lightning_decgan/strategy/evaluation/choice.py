"""Finds out whether a score may choose or name a checkpoint. Then the score must be that of the saved model.

A doubt counts as yes, and costs the time of a mean. The answer is no for a program that keeps only its latest
checkpoint, and has no code that runs between the last validation step and the next training step.
"""

from __future__ import annotations

import re
from typing import Any

from lightning_decgan.strategy import internals
from lightning_decgan.strategy.introspection.access_tracking import is_library
from lightning_decgan.strategy.introspection.program import find_hook

_FIELD = re.compile(r"\{(?!(epoch|step)[:}])")  # in a checkpoint's name
# These hooks can read the scores before the next step has changed the weights.
_AFTER_VALIDATION = (
    *("on_validation_batch_end", "on_validation_epoch_end", "on_validation_end", "on_save_checkpoint"),
    *("on_train_epoch_end", "on_train_epoch_start", "on_train_batch_start"),
)


def why_callbacks_choose(trainer: Any) -> str:
    """Return how a checkpoint callback depends on scores, or "" if none does."""
    if savers := internals.savers_by_score(trainer):
        return f"{type(savers[0]).__name__} monitors {savers[0].monitor!r}"
    for saver in trainer.checkpoint_callbacks:
        if _FIELD.search(getattr(saver, "filename", None) or ""):
            return f"{type(saver).__name__} names its files after a score"
    return ""


def why_program_may_choose(trainer: Any) -> str:
    """Return how the user's code, or the user, may choose a model by a score; "" if nothing points to that."""
    for saver in trainer.checkpoint_callbacks:
        if getattr(saver, "save_top_k", 1) not in (0, 1):
            return "several checkpoints are kept"
        if not is_library(type(saver).__module__):
            return f"{type(saver).__name__} may save by a score"
    if hook := find_hook(trainer, *_AFTER_VALIDATION):
        return f"{hook} may use a score"
    return ""
