"""Fits a row of `presets.py` to a folder of images and a machine."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lightning_decgan.gan_trainer.options.presets import ADAM, SOAP, TRANSLATE, find_preset
from lightning_decgan.launch.invitation import is_open_run

MOST_GROUPS, LEAST_IMAGES_A_GROUP = 32, 100
AUGMENTED_PASSES = 40
"""A run that sees each image at least so often is augmented, or the discriminator would learn the images by heart."""

_TINY_PIXELS, _SMALL_PIXELS = 32, 64
# A command with an option that begins like one of these was written for the plain DCGAN, or for Adam.
_OF_THE_DCGAN = (
    "model.generator._target_",
    "model.discriminator=",
    "model.discriminator._target_",
    "model.discriminator.norm",
    "model.discriminator.spectral_norm",
    "model.joint",
    "model.loss",
    "model.penalty",
    "data.groups",
    "--config-path",
)
_OF_ADAM = "model.optimizer", "optim._target_", "optim.amsgrad", "optim.fused"
_IMAGES_SEEN_ON_GPUS = 2_000_000  # by all workers together, if the preset has no steps
_PATIENCE_ON_GPUS = 10  # validations


@dataclass(frozen=True)
class Folder:
    """What a recipe depends on.

    Args:
        images: how many are trained on or held back.
        side_pixels: the shorter side of a typical image.
        is_grey: whether no image has colours.
        classes: how many; None without classes.
    """

    images: int
    side_pixels: int
    is_grey: bool
    classes: int | None


def choose(
    folder: Folder,
    cores: int,
    gpus: int,
    image_size: int | None = None,
    workers: int | None = None,
    model: str = "",
    batch_size: int | None = None,
    steps: int | None = None,
    optim: str = "",
) -> dict[str, Any]:
    """Return the options for a folder and a machine with these `cores` and `gpus`, as the command line names them.

    The other arguments are options that the user has set, and on which further options depend.

    Example:
        >>> options = choose(Folder(images=1448, side_pixels=64, is_grey=False, classes=None), cores=2, gpus=0)
        >>> options["image_size"], options["model"], options["workers"], options["batch_size"]
        (64, 'projected', 2, 8)
    """
    device = "gpu" if gpus else "cpu"
    image_size = image_size or size_for(folder.side_pixels)
    workers = workers or gpus or min(cores, 4)
    channels = 1 if folder.is_grey else 3
    model = model or default_model(folder, gpus, image_size, {})
    preset = find_preset(model, device, image_size)
    optim = optim or preset.optim
    needs_groups = preset.optim != SOAP  # without classes, the networks that are meant for Adam learn little

    def at_this_size(value: Any) -> Any:
        return value(image_size) if callable(value) else value

    if not batch_size:
        wanted = max(1, at_this_size(preset.batch_size) // (workers if preset.is_shared else 1))
        if workers == 1 and not (gpus or preset.is_shared or is_open_run()):
            wanted *= 2  # the presets for CPUs were chosen for two workers, and one learns sooner with both batches
        batch_size = min(wanted, folder.images * 4 // 5 // workers)
    may_end_sooner = bool(gpus and not steps and not is_open_run())  # a run that others may join waits for them
    steps = steps or preset.steps or _IMAGES_SEEN_ON_GPUS // images_a_step(batch_size, workers)
    passes = steps * images_a_step(batch_size, workers) / folder.images
    generator_width, discriminator_width = map(at_this_size, preset.widths)
    return {
        "image_size": image_size,
        "channels": channels,
        "num_classes": folder.classes or (_groups_for(folder) if needs_groups else None),
        "model": model,
        "model.generator.width": generator_width,
        "model.discriminator.width": discriminator_width,
        "model.ema_decay": 0.998 if gpus else 0.995,
        "model.augment": TRANSLATE if passes >= AUGMENTED_PASSES else None,
        **{name: at_this_size(value) for name, value in preset.options.items()},
        "batch_size": batch_size,
        "steps": steps,
        **({"patience": _PATIENCE_ON_GPUS} if may_end_sooner else {}),
        **({"optim": SOAP} if optim == SOAP else {}),  # any other is typed, or the configuration's default
        "lr": preset.lr,
        "lr_schedule": preset.options.get("lr_schedule", "linear"),
        "data.num_workers": _loaders_for(folder.images * channels * image_size**2, cores // workers, gpus),
        "data.validation_fraction": 0.1 if folder.images < 100_000 else 0.01,  # each validation reads all of them
        "trainer": device,
        "workers": workers,
    }


def images_a_step(batch_size: int, workers: int) -> int:
    """Return how many images this machine trains on in a step. Under `decgan run`, that command starts the workers."""
    return max(batch_size * (int(os.environ.get("LOCAL_WORLD_SIZE", "1")) if is_open_run() else workers), 1)


def size_for(side_pixels: int) -> int:
    """Return the default `image_size` for images of this size."""
    return min(max(side_pixels, 8), _SMALL_PIXELS)


def default_model(folder: Folder, gpus: int, image_size: int, typed: Mapping[str, str]) -> str:
    """Return the networks that draw best after the same time, among those that the typed options go with.

    The optimizer has no say, so that runs with different optimizers can be compared.
    """
    if image_size > _SMALL_PIXELS:
        return "r3gan" if gpus else "r3gan_small"
    if image_size <= _TINY_PIXELS or typed.get("loss", "hinge") != "hinge" or _has_any(typed, _OF_THE_DCGAN):
        return "dcgan_resize"
    return model_without_download(gpus) if folder.is_grey else "projected"


def implied_optim(typed: Mapping[str, str]) -> dict[str, str]:
    """Return `optim` as if it were typed, if other typed options need Adam."""
    return {"optim": ADAM} if _has_any(typed, _OF_ADAM) else {}


def _has_any(typed: Mapping[str, str], beginnings: tuple[str, ...]) -> bool:
    return any(f"{name.lstrip('~')}=".startswith(beginnings) for name in typed)


def model_without_download(gpus: int) -> str:
    """Return the networks for images of 33 to 64 pixels that need no ResNet. Only narrow `patches` have been tried."""
    return "dcgan_resize" if gpus else "patches"


def _groups_for(folder: Folder) -> int | None:
    """Return how many groups of similar images can take the place of classes."""
    groups = min(MOST_GROUPS, folder.images // LEAST_IMAGES_A_GROUP)
    return groups if groups > 1 else None


def _loaders_for(prepared_bytes: int, cores_a_worker: int, gpus: int) -> int:
    """Return each worker's loader processes. Without them, a GPU would wait while photographs are decoded."""
    from lightning_decgan.data.folder.cache import MOST_PREPARED_BYTES

    if prepared_bytes <= MOST_PREPARED_BYTES:  # all pixels are kept
        return 0
    return max(2, min(cores_a_worker, 8)) if gpus else 2
