"""Notices a GAN that has gone wrong without any NaN: its score has fallen far behind, or its samples are all alike."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from lightning_decgan.callbacks.batches import find_callback, training_batches
from lightning_decgan.callbacks.best_checkpoint import BestCheckpoint
from lightning_decgan.callbacks.fidelity import FidelityCallback
from lightning_decgan.callbacks.sample_grid import undisturbed
from lightning_decgan.compat.lightning_api import Callback, Trainer
from lightning_decgan.data import ImageDataModule
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.launch.invitation import is_open_run

log = logging.getLogger(__name__)

# A healthy run's score may double by chance, and a score near zero by more. So it counts as fallen behind above this
# many times the best score, plus this fraction of the first one.
_TIMES_BEST, _OF_FIRST = 2.5, 0.01
_CLASSES, _SAMPLES_A_CLASS, _MOST_GROUPS, _THUMBNAIL_PIXELS = 4, 8, 32, 8
_LEAST_VARIETY = 0.1  # as a fraction of the real images'
# A young generator has little variety too. Before this step, it must have lost most of what it had.
_YOUNG_STEPS, _OF_MOST_VARIETY = 200, 0.25


class Health(Callback):
    """Checks a GAN at each validation and at the end. It warns when trouble begins, and keeps it in a file.

    Args:
        path: of that file. It exists only while there is trouble.
    """

    own_attributes = ("_real_distance", "_most_variety", "_is_in_trouble", "_checked_at")

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self._real_distance: float | None = None
        self._most_variety, self._is_in_trouble, self._checked_at = 0.0, False, -1

    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Measure the variety with which the run begins."""
        if _reports(trainer):
            self._variety(trainer, pl_module)

    def on_validation_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Check the model that was validated."""
        if not trainer.sanity_checking:
            self._check(trainer, pl_module)

    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Check a run that has not validated after its last step."""
        if self._checked_at != training_batches(trainer):
            self._check(trainer, pl_module)

    def _check(self, trainer: Trainer, gan: Any) -> None:
        if not _reports(trainer):
            return
        self._checked_at = training_batches(trainer)
        lines = [*filter(None, (_score_trouble(trainer), self._variety_trouble(trainer, gan)))]
        if lines and not self._is_in_trouble:
            best = getattr(find_callback(trainer, BestCheckpoint), "best_model_path", "")
            way_back = f"stop the run and resume {best}" if best else "begin again"
            log.warning(
                "step %d: %s. If that lasts, %s with a lower lr", self._checked_at, ", and ".join(lines), way_back
            )
        self._is_in_trouble = bool(lines)
        if lines:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        else:
            self.path.unlink(missing_ok=True)

    def _variety_trouble(self, trainer: Trainer, gan: Any) -> str:
        variety = self._variety(trainer, gan)
        if variety is None or variety >= _LEAST_VARIETY:
            return ""
        if training_batches(trainer) < _YOUNG_STEPS and variety >= _OF_MOST_VARIETY * self._most_variety:
            return ""
        return f"the samples are all alike: they have {100 * variety:.0f} % of the real images' variety"

    def _variety(self, trainer: Trainer, gan: Any) -> float | None:
        """Return how far samples are from the nearest other, relative to real images; None if that is not known."""
        data = trainer.datamodule  # type: ignore[attr-defined]  # set by one of Trainer's parts
        if not isinstance(gan, DecentralizedGANModule) or not isinstance(data, ImageDataModule):
            return None
        # A subclass may keep other data, or need more to draw. That must not end its training.
        with suppress(Exception), undisturbed(gan, seed=0):
            if self._real_distance is None:
                self._real_distance = nearest_distance(_real_images(data, has_classes=gan.num_classes is not None))
            classes = gan.classes_in_turn(_CLASSES)
            labels = [None] * _CLASSES if classes is None else classes.tolist()
            drawn = [gan.sample(_SAMPLES_A_CLASS, labels=label) for label in labels]
            if self._real_distance > 0 and math.isfinite(distance := nearest_distance(torch.cat(drawn))):
                self._most_variety = max(self._most_variety, distance / self._real_distance)
                return distance / self._real_distance
        return None


def _real_images(data: ImageDataModule, has_classes: bool) -> Tensor:
    """Return training images that are mixed as the samples are: a few from each of a few classes or groups."""
    rows = torch.arange(len(data.train_dataset), device="cpu")
    if has_classes and data.groups is None:
        rows = rows[data.labels("train") < _CLASSES]
    count = min(len(rows), _SAMPLES_A_CLASS * min(max(data.groups or 0, _CLASSES), _MOST_GROUPS))
    return torch.stack([data.train_dataset[int(rows[number * len(rows) // count])][0] for number in range(count)])


def nearest_distance(images: Tensor) -> float:
    """Return the median distance from an image's thumbnail to the nearest other one. A few modes make it small too.

    Example:
        >>> two_modes = torch.tensor([0.0, 0.0, 1.0, 1.0]).view(4, 1, 1, 1).expand(4, 1, 8, 8)
        >>> nearest_distance(two_modes), nearest_distance(two_modes[1:3])
        (0.0, 8.0)
    """
    thumbnails = functional.adaptive_avg_pool2d(images.float().cpu(), _THUMBNAIL_PIXELS).flatten(1).double()
    return float(torch.cdist(thumbnails, thumbnails).fill_diagonal_(math.inf).amin(1).median())


def fallen_behind(history: Sequence[Mapping[str, float]]) -> str:
    """Return a sentence if the last score of a `FidelityCallback` is far worse than the best, and otherwise "".

    Example:
        >>> history = [{"step": step, "frechet_distance": score} for step, score in [(0, 500), (20, 39), (40, 458)]]
        >>> fallen_behind(history), fallen_behind(history[:2])
        ('the run has got worse: its frechet_distance is 458, and was 39 at step 20', '')
    """
    finite = [entry for entry in history if math.isfinite(entry["frechet_distance"])]
    best = min((entry for entry in finite if entry["step"]), key=lambda entry: entry["frechet_distance"], default=None)
    if best is None:
        return ""
    first, least, last = (entry["frechet_distance"] for entry in (finite[0], best, history[-1]))
    if last <= _TIMES_BEST * least + _OF_FIRST * first:
        return ""
    return f"the run has got worse: its frechet_distance is {last:.4g}, and was {least:.4g} at step {best['step']}"


def _score_trouble(trainer: Trainer) -> str:
    sites = getattr(trainer.strategy, "scored_sites", None)
    if sites is not None and sites.have_changed:  # then the scores cannot be compared
        return ""
    return fallen_behind(getattr(find_callback(trainer, FidelityCallback), "history", ()))


def _reports(trainer: Trainer) -> bool:
    """Whether this worker has a run's folder and a terminal to itself."""
    return trainer.is_global_zero or (is_open_run() and trainer.local_rank == 0)
