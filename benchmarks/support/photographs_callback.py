"""The callback through which a run of `decgan train` takes part in `photographs.py`."""

from __future__ import annotations

from typing import Any

from lightning.pytorch import Callback, Trainer

from support.photographs_snapshots import BATCH_SIZE, Snapshots


class TakeSnapshots(Callback):
    """Stores samples of the averaged generator after each validation."""

    def on_train_start(self, trainer: Trainer, gan: Any) -> None:
        self._snapshots = Snapshots()

    def on_validation_end(self, trainer: Trainer, gan: Any) -> None:
        if not trainer.sanity_checking:
            self._snapshots.take(gan.sample, gan.batches_seen * BATCH_SIZE)
