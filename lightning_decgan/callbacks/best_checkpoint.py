"""The checkpoint with the best score so far."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.callbacks.fidelity import FidelityCallback, is_mirrored
from lightning_decgan.compat.lightning_api import LightningModule, ModelCheckpoint, Trainer
from lightning_decgan.utils.checks import check_choice

MODES = {"frechet_distance": "min", "kernel_distance": "min", "inception_score": "max"}


class BestCheckpoint(ModelCheckpoint):
    """Keeps the checkpoint whose score is the best so far, as `best.ckpt`.

    It watches a score of the Trainer's `FidelityCallback`; without one it keeps nothing, so a run may leave the scores
    out and this callback in.

    Args:
        dirpath: folder of the checkpoint; default: as for `ModelCheckpoint`.
        score: `"frechet_distance"`, `"kernel_distance"` or `"inception_score"`.
        filename: without its ending.
        **settings: more of `ModelCheckpoint`.

    Example:
        >>> best = BestCheckpoint("run/checkpoints")
        >>> best.monitor, best.mode, best.filename
        ('frechet_distance', 'min', 'best')
        >>> BestCheckpoint(score="fid")
        Traceback (most recent call last):
        ValueError: score must be one of frechet_distance, kernel_distance, inception_score, found 'fid'
    """

    own_attributes = ("features",)  # they may be named after a folder of this machine

    def __init__(
        self,
        dirpath: str | Path | None = None,
        score: str = "frechet_distance",
        filename: str = "best",
        **settings: Any,
    ) -> None:
        check_choice("score", score, MODES)
        usual = {"monitor": score, "mode": MODES[score], "enable_version_counter": False}
        super().__init__(dirpath, filename, **{**usual, **settings})
        self._features: str | None = None  # of the score
        self._wanted = self.save_top_k  # where there is a score

    @override
    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        super().setup(trainer, pl_module, stage)
        scores = find_callback(trainer, FidelityCallback)
        self._features = scores and scores.features_name
        if scores is not None and is_mirrored(pl_module):  # a record against unmirrored images does not count
            self._features = f"mirrored {self._features}"
        self.save_top_k = 0 if scores is None else self.save_top_k or self._wanted

    @override
    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "features": self._features}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Remembers the best score of the run that is resumed, if it is of the same features."""
        is_same = state_dict.get("features") == self._features
        # Lightning forgets the scores of another folder.
        super().load_state_dict({**state_dict, "dirpath": self.dirpath if is_same else None})
