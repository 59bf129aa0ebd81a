"""Ends a run whose score has stopped improving."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from lightning_decgan.callbacks.batches import find_callback, training_batches
from lightning_decgan.callbacks.fidelity import FidelityCallback
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer

log = logging.getLogger(__name__)

_LEAST_GAIN = 0.01  # as a fraction of the best score, whose size depends on the features


class StopWhenLevel(Callback):
    """Ends training when the Frechet distance has levelled off. The run's checkpoints are saved as at any validation.

    It reads the history of the `FidelityCallback`, so a resumed run goes on counting.

    Args:
        patience: the number of validations that may pass without a better score.
    """

    def __init__(self, patience: int) -> None:
        super().__init__()
        self.patience = patience

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Ask for the stop if the last scores are no better than those before."""
        fidelity = find_callback(trainer, FidelityCallback)
        if fidelity is None or trainer.sanity_checking:
            return
        scores = [entry["frechet_distance"] for entry in fidelity.history if entry["step"]]
        is_level = trainer.strategy.reduce_boolean_decision(has_levelled_off(scores, self.patience), all=False)
        if is_level and not trainer.should_stop:
            trainer.should_stop = True
            if trainer.is_global_zero:
                log.info(
                    "the run ends at step %d, because its score has not improved in the last %d validations;"
                    " patience=null trains on",
                    training_batches(trainer),
                    self.patience,
                )


def has_levelled_off(scores: Sequence[float], patience: int) -> bool:
    """Whether none of the last `patience` scores is clearly lower than the lowest before them.

    Example:
        >>> has_levelled_off([90, 50, 49.9, 55], patience=2), has_levelled_off([90, 50, 49, 55], patience=2)
        (True, False)
        >>> has_levelled_off([50, 60], patience=2), has_levelled_off([math.nan, 50, 60], patience=2)
        (False, False)
    """
    best = min(filter(math.isfinite, scores[:-patience]), default=None)
    return best is not None and not any(score < (1 - _LEAST_GAIN) * best for score in scores[-patience:])
