"""Decides whether the hooks at the end of an epoch see the average of all workers, or each worker's own model.

Such a hook may score the model and then save it, or keep it for the score of the last validation. The score and what is
kept must be of the same weights. But a mean in every epoch would be too costly for all the hooks that only print. So
the user's hook gets the mean where that is there anyway, in the first epoch, and from its first checkpoint on.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run

_log = logging.getLogger("lightning_decgan")

SAVES_KEY = "gossip_saves_at_epoch_end"
"""The checkpoint key that says whether `on_train_epoch_end` has been seen to save."""


class EpochEnds:
    """Decides that for one strategy. Every worker comes to the same answer."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def needs_mean(self, was_validated: bool, logged_before: Collection[str], is_fast: bool) -> bool:
        """Whether the hooks at the end of this epoch get the mean. All workers must call this.

        Args:
            was_validated: whether the mean has been validated since the last batch.
            logged_before: the names that this worker has logged in other hooks.
            is_fast: whether the user has declared that the program chooses no model by a score.
        """
        trainer, traits = self._run.trainer, self._run.traits
        if traits.has_epoch_end_hook and not is_fast:
            is_there_anyway = was_validated or internals.is_ending(trainer)
            if is_there_anyway or trainer.current_epoch == 0 or traits.saves_at_epoch_end:
                return True
        return self._may_log_monitored_score(logged_before)

    def _may_log_monitored_score(self, logged_before: Collection[str]) -> bool:
        """Whether a `ModelCheckpoint` saves now, by a score that no earlier hook has logged."""
        trainer = self._run.trainer
        savers = internals.savers_by_score(trainer)
        due = [saver for saver in savers if internals.saves_at_end_of_this_epoch(trainer, saver)]
        if not due:
            return False
        # A worker that has just joined may not have logged anything yet.
        reports = self._run.gather_values([saver.monitor in logged_before for saver in due], "a look for scores")
        return not all(map(any, zip(*reports, strict=False)))

    def see_checkpoint(self, has_mean: bool) -> None:
        """Note that the user's hook saves a checkpoint, while the model is the mean or not. All must call this."""
        run = self._run
        if not has_mean and run.peers.world.is_first:
            _log.info(
                "on_train_epoch_end has saved a checkpoint, which holds the model that it has seen: that of rank 0."
                " From now on the workers average their models before this hook. If it chooses no checkpoint by a"
                " score, say --evaluate fast (evaluate='fast' in the strategy): they then average only for checkpoints"
            )
        run.traits = run.traits._replace(saves_at_epoch_end=True)

    def forget(self) -> None:
        """Forget what the last `fit` was seen to do."""
        self._run.traits = self._run.traits._replace(saves_at_epoch_end=False)

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Add to a checkpoint what the program has been seen to do."""
        if self._run.traits.has_epoch_end_hook:
            checkpoint[SAVES_KEY] = self._run.traits.saves_at_epoch_end

    def load(self, checkpoint: Mapping[str, Any]) -> None:
        """Read that from a checkpoint that is resumed. If it lacks the entry, the hook is assumed to save."""
        self._run.traits = self._run.traits._replace(saves_at_epoch_end=bool(checkpoint.get(SAVES_KEY, True)))
