"""Reads a recipe back from the options of an earlier run, which an earlier release may have chosen in another way."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.options.conf_folder import config_dir
from lightning_decgan.cli.run_folder.runs import leaves

_TUNED = "model.augment", "model.generator.width", "model.discriminator.width"
_OFF_UNLESS_STORED = {
    "model.generator.modulate": False,
    "model.discriminator.patches": False,
    "model.discriminator.pixel_width": None,
}


def stored_recipe(checkpoint: str) -> dict[str, Any]:
    """Return the options that a checkpoint was trained with.

    Only plain values and names of this package's options are returned, so the checkpoint cannot name code to run.
    `num_classes` is there only if the classes were groups of similar images, or there were none.
    """
    from lightning_decgan.cli.callbacks.sites import TABLE_KEY
    from lightning_decgan.cli.options.embedded import read_checkpoint

    try:
        content, config = read_checkpoint(Path(os.path.expanduser(checkpoint)), trust_targets=True)
    except UsageError:  # a file that cannot be resumed is refused later, with the reason
        return {}
    stored = dict(leaves(config))
    found = {name: stored[name] for name in _TUNED if name in stored}
    found |= {name: stored.get(name, off) for name, off in _OFF_UNLESS_STORED.items()}
    found["optim"] = optim_option(stored.get("model.optimizer._target_"))
    if (model := similar_model(config["model"])) in ("projected", "patches"):  # any other is typed, or Adam's default
        found["model"] = model
    if (rate := stored.get("model.generator_lr")) is not None and rate == stored.get("model.discriminator_lr"):
        found["lr"] = rate
    if isinstance(steps := stored.get("model.lr_scheduler.total_iters"), int):
        found["steps"] = steps
        found["lr_schedule"] = "linear_part" if stored.get("model.lr_scheduler.end_factor") else "linear"
    if isinstance(augment := config["model"].get("augment"), list) and all(isinstance(each, str) for each in augment):
        found["model.augment"] = augment
    if TABLE_KEY in content:
        found["class_slots"] = stored.get("model.generator.num_classes")
    if "data.groups" in stored and not stored.get("data.labels"):
        found["num_classes"] = stored["data.groups"]
    return found


def similar_model(networks: Mapping[str, Any]) -> str:
    """Return the option of the group `model` whose loss and learning rate suit a generator and a discriminator."""
    options = dict(leaves(dict(networks)))
    if str(options.get("generator._target_")).endswith("R3GANGenerator"):
        return "r3gan_small" if options.get("generator.blocks") == 1 else "r3gan"
    if str(options.get("discriminator._target_")).endswith("ProjectedDiscriminator"):
        return "projected"
    if str(options.get("discriminator._target_")).endswith("PatchDiscriminator"):
        return "patches"
    return "dcgan_resize" if options.get("generator.resize") else "dcgan_spectral"


def optim_option(target: Any) -> str:
    """Return the option of the group `optim` that makes this class; `oadam` if there is none."""
    files = sorted((config_dir() / "optim").glob("*.yaml"))
    return next((file.stem for file in files if OmegaConf.select(OmegaConf.load(file), "_target_") == target), "oadam")
