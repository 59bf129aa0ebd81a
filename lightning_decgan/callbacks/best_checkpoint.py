"""The checkpoint with the best score so far."""

from __future__ import annotations

from pathlib import Path
from typing import Any, override

import torch
from torch import Tensor

from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.callbacks.fidelity import FidelityCallback, has_same_network_as_first_release, is_mirrored
from lightning_decgan.compat.lightning_api import LightningModule, ModelCheckpoint, Trainer, TrainerFn
from lightning_decgan.strategy.evaluation.scored_sites import Change, Marks, compare_sites, present_sites, worst_score
from lightning_decgan.utils.checks import check_choice

MODES = {"frechet_distance": "min", "kernel_distance": "min", "inception_score": "max"}


class BestCheckpoint(ModelCheckpoint):
    """Keeps the checkpoint with the best score of the Trainer's `FidelityCallback`. Without that, it keeps nothing.

    Where sites have data of their own, the first score with a new site replaces the best checkpoint. Scores that lack
    one of that checkpoint's sites are ignored, and `lacks_site` is then true.

    Args:
        score: `"frechet_distance"`, `"kernel_distance"` or `"inception_score"`.
        dirpath, filename, **settings: as for `ModelCheckpoint`.

    Example:
        >>> best = BestCheckpoint("run/checkpoints")
        >>> best.monitor, best.mode, best.filename
        ('frechet_distance', 'min', 'best')
        >>> BestCheckpoint(score="fid")
        Traceback (most recent call last):
        ValueError: score must be one of frechet_distance, kernel_distance, inception_score, found 'fid'
    """

    # The features may be named after a folder of this machine, and the marks of sites may hold hashes of samples.
    own_attributes = ("features", "sites", "_sites")
    _follows_sites = True  # so the strategy leaves its scores alone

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
        self._sites: Marks | None = None  # of the best score; a worker that joins does not know them
        self.lacks_site = False

    @override
    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        super().setup(trainer, pl_module, stage)
        scores = find_callback(trainer, FidelityCallback)
        self._features = scores and scores.features_name
        if scores is not None and is_mirrored(pl_module):  # a record against unmirrored images does not count
            self._features = f"mirrored {self._features}"
        self.save_top_k = 0 if scores is None else self.save_top_k or self._wanted

    @override
    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.save_top_k and trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking:
            self._follow_sites(trainer.strategy)
        super().on_validation_end(trainer, pl_module)

    @override
    def check_monitor_top_k(self, trainer: Trainer, current: Tensor | None = None) -> bool:
        return not self.lacks_site and super().check_monitor_top_k(trainer, current)

    def _follow_sites(self, strategy: Any) -> None:
        """Decide whether the new score can be compared with the best one. All workers must call this."""
        change, earlier = compare_sites(strategy, self._sites)
        self.lacks_site = change is Change.FEWER and bool(self.best_k_models)
        self._sites = earlier if self.lacks_site else present_sites(strategy)
        if change is Change.NEW and self.best_k_models:
            # The files stay on the list, so that Lightning replaces them as it does any worse checkpoint.
            worst = torch.full_like(next(iter(self.best_k_models.values())), worst_score(self.mode))
            self.best_k_models = dict.fromkeys(self.best_k_models, worst)
            self.best_model_score = self.kth_value = worst

    @override
    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "features": self._features, "sites": self._sites, "lacks_site": self.lacks_site}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Remembers the best score of the run that is resumed, if it is of the same features."""
        is_same = state_dict.get("features") == self._features
        if "features" not in state_dict and has_same_network_as_first_release(self._features):
            is_same = True  # version 0.1.0 did not name them, and a worse checkpoint must not replace its best
        # Lightning forgets the scores of another folder.
        super().load_state_dict({**state_dict, "dirpath": self.dirpath if is_same else None})
        if is_same:
            self._sites, self.lacks_site = state_dict.get("sites"), state_dict.get("lacks_site", False)
