"""Writes what `decgan train` adds to Lightning's checkpoints. `gan_trainer/runs/embedded.py` reads it."""

from __future__ import annotations

import logging
import warnings
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
import yaml  # type: ignore[import-untyped]
from omegaconf import DictConfig, OmegaConf
from torch.utils._pytree import tree_leaves

from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.data import ImageDataModule
from lightning_decgan.data.base import names_of_classes
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan_trainer.options.joining import split_options
from lightning_decgan.gan_trainer.runs.embedded import CLASSES_KEY, KEY, SPLIT_KEY, VERSION_KEY
from lightning_decgan.gan_trainer.runs.image_record import IMAGES_KEY, ImageRecord
from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES
from lightning_decgan.version import __version__

log = logging.getLogger(__name__)


class EmbedConfig(Callback):
    r"""Writes the options of a run's model and data into its checkpoints, and which images were held back.

    A run that goes on from a checkpoint has the optimizer settings that its own options say.

    Args:
        config: the run's options.
        earlier_split: that of a run which this one goes on from, if it held other images back.

    Example:
        >>> checkpoint = {}
        >>> config = OmegaConf.create({"size": 8, "model": {"image_size": "${size}"}, "data": {}, "steps": 3})
        >>> EmbedConfig(config).on_save_checkpoint(None, None, checkpoint)
        >>> checkpoint.pop("decgan_version") == __version__
        True
        >>> checkpoint
        {'decgan': 'model:\n  image_size: 8\ndata: {}\n', 'decgan_classes': []}
    """

    shared_attributes = (VERSION_KEY,)

    def __init__(self, config: DictConfig, earlier_split: str = "") -> None:
        super().__init__()
        parts: Any = {key: OmegaConf.to_container(config[key], resolve=True) for key in ("model", "data")}
        if isinstance(parts["data"].get("root"), Path):
            parts["data"]["root"] = str(parts["data"]["root"])
        self.text: str = yaml.safe_dump(parts, sort_keys=False)
        shape = {key: value for key, value in parts["data"].items() if key in ("_target_", "image_size", "channels")}
        self._text_for_others: str = yaml.safe_dump(split_options(parts | {"data": shape})[0], sort_keys=False)
        self._resumes = False
        self._earlier_split = earlier_split

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Adds both, what the classes are called, a record of the images, and this package's version."""
        checkpoint[KEY], checkpoint[VERSION_KEY] = self.text, __version__
        checkpoint[CLASSES_KEY] = list(names_of_classes(getattr(trainer, "datamodule", None)))
        if split := _split_of(trainer):
            checkpoint[SPLIT_KEY] = f"{split} after {self._earlier_split}" if self._earlier_split else split
        if record := ImageRecord.of(getattr(trainer, "datamodule", None)):
            checkpoint[IMAGES_KEY] = asdict(record)
        strategy = getattr(trainer, "strategy", None)
        may_be_sent = getattr(strategy, "is_open", False) or getattr(strategy, "num_nodes", 1) > 1
        if may_be_sent or getattr(strategy, "may_have_sites", False):
            others = {KEY: self._text_for_others, SPLIT_KEY: None, CLASSES_KEY: None, IMAGES_KEY: None}
            checkpoint.setdefault(FOR_OTHER_SITES, {}).update(others)

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Leaves the schedules to the options of this run."""
        # What ReduceLROnPlateau has done depends on the scores so far: there the checkpoint's settings stay.
        goes_by_scores = any("num_bad_epochs" in state for state in checkpoint.get("lr_schedulers", ()))
        if isinstance(pl_module, DecentralizedGANModule) and not goes_by_scores:
            self._resumes = True
            checkpoint["lr_schedulers"] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Gives a resumed run the settings that its own options have at this step, not the checkpoint's."""
        if not self._resumes or not isinstance(pl_module, DecentralizedGANModule):
            return
        found = tree_leaves(pl_module.configure_optimizers())  # a subclass may return tuples or dictionaries
        made = [each for each in found if isinstance(each, torch.optim.Optimizer)]
        for optimizer, new in zip(trainer.optimizers, made, strict=True):
            for group, settings in zip(optimizer.param_groups, new.param_groups, strict=True):
                group.update({name: value for name, value in settings.items() if name != "params"})
        for scheduler in (config.scheduler for config in trainer.lr_scheduler_configs):
            if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
                continue  # whoever uses one knows when to step it
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                for _ in range(trainer.fit_loop.total_batch_idx + 1 or pl_module.batches_seen):
                    scheduler.step()
        if trainer.lr_scheduler_configs and trainer.is_global_zero:
            rates = dict.fromkeys(f"{optimizer.param_groups[0]['lr']:.3g}" for optimizer in trainer.optimizers)
            log.info("the schedule goes on at step %d, with lr=%s", pl_module.batches_seen, " and ".join(rates))


def _split_of(trainer: Trainer | None) -> str | None:
    data = getattr(trainer, "datamodule", None)
    return data.split_digest() if isinstance(data, ImageDataModule) else None
