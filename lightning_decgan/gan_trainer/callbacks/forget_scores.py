"""Lets a run that is resumed on other images begin its scores anew."""

from __future__ import annotations

from typing import Any

from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.best_checkpoint import MODES
from lightning_decgan.compat.lightning_api import Callback, LightningModule


class ForgetScores(Callback):
    """Takes the scores out of the checkpoint that is resumed, and the records of the callbacks that watch them."""

    own_attributes = ("_has_forgotten",)

    def __init__(self) -> None:
        super().__init__()
        self._has_forgotten = False  # a later checkpoint is the state of a run that this worker joins

    def on_load_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Edit the checkpoint, before Lightning gives the callbacks their states."""
        states = {} if self._has_forgotten else checkpoint.get("callbacks", {})
        self._has_forgotten = True
        for callback in trainer.callbacks:
            if isinstance(callback, FidelityCallback) and callback.state_key in states:
                states[callback.state_key] = {"history": []}
            elif str(getattr(callback, "monitor", "")).rpartition("/")[2] in MODES:
                states.pop(callback.state_key, None)
