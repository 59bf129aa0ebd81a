"""Chooses the networks and the training that suit a folder of images and a machine."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from lightning_decgan.launch.invitation import is_open_run

MOST_GROUPS, LEAST_IMAGES_A_GROUP = 32, 100
AUGMENTED_PASSES = 40
"""A run that sees each image at least so often is augmented, or the discriminator would learn the images by heart."""

PATCHES = "model.discriminator.patches"

_TINY_PIXELS, _SMALL_PIXELS = 32, 64
_IMAGES_SEEN_ON_GPUS = 2_000_000  # by all workers together, if the images are large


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
) -> dict[str, Any]:
    """Return the options for a folder and a machine with these `cores` and `gpus`, as the command line names them.

    The other arguments are options that the user has set, and on which further options depend.

    Example:
        >>> options = choose(Folder(images=1448, side_pixels=64, is_grey=False, classes=None), cores=2, gpus=0)
        >>> options["image_size"], options["model"], options["workers"], options["batch_size"]
        (64, 'dcgan_resize', 2, 8)
    """
    from lightning_decgan.data.folder.cache import MOST_PREPARED_BYTES

    image_size = image_size or size_for(folder.side_pixels)
    workers = workers or gpus or min(cores, 4)
    channels = 1 if folder.is_grey else 3
    groups = 0 if model == "projected" else min(MOST_GROUPS, folder.images // LEAST_IMAGES_A_GROUP)
    loaders = 0
    if folder.images * channels * image_size**2 > MOST_PREPARED_BYTES:  # a GPU would wait while photographs are decoded
        loaders = max(2, min(cores // workers, 8)) if gpus else 2
    all_workers = workers
    if is_open_run():  # `decgan run` starts this machine's other workers
        all_workers = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))

    options = {
        "image_size": image_size,
        "channels": channels,
        "num_classes": folder.classes or (groups if groups > 1 else None),
        **_training(model or _model_for(image_size, gpus), image_size, workers, bool(gpus)),
        "lr_scale": 1,  # the rates here were chosen with gossip
        "lr_schedule": "linear",
        "data.num_workers": loaders,
        "data.validation_fraction": 0.1 if folder.images < 100_000 else 0.01,  # each validation reads all of them
        "trainer": "gpu" if gpus else "cpu",
        "workers": workers,
    }
    options["batch_size"] = batch_size or min(options["batch_size"], folder.images * 4 // 5 // workers)
    images_a_step = max(options["batch_size"] * all_workers, 1)
    options["steps"] = steps or options["steps"] or _IMAGES_SEEN_ON_GPUS // images_a_step
    passes = options["steps"] * images_a_step / folder.images
    options.setdefault("model.augment", "translation" if passes >= AUGMENTED_PASSES else None)
    return options


def size_for(side_pixels: int) -> int:
    """Return the default `image_size` for images of this size."""
    return min(max(side_pixels, 8), _SMALL_PIXELS)


def _model_for(image_size: int, gpus: int) -> str:
    """Return the default networks. On large images R3GAN draws better than the DCGAN after the same time."""
    if image_size <= _SMALL_PIXELS:
        return "dcgan_resize"
    return "r3gan" if gpus else "r3gan_small"


def _training(model: str, image_size: int, workers: int, has_gpus: bool) -> dict[str, Any]:
    """Return the options that belong to a choice of networks. `steps` is None if it depends on the batch size."""
    is_large = image_size > _SMALL_PIXELS
    sharing = 1 if has_gpus else workers  # the workers of a CPU share one batch
    width = (64 if has_gpus else 16) // (2 if is_large else 1)
    options: dict[str, Any] = {
        "model.ema_decay": 0.998 if has_gpus else 0.995,
        "batch_size": max(1, 64 // sharing),
        "steps": 20_000 if has_gpus else 4000,
    }
    if model in ("dcgan_resize", "projected"):  # many small steps with the hinge loss get furthest in the same time
        options |= {"loss": "hinge", "lr": 1e-3}
        if not has_gpus:
            options |= {"batch_size": 8, "steps": 10_000}
        if not has_gpus and _TINY_PIXELS < image_size <= _SMALL_PIXELS:
            width = 8
            options |= {"lr": 2e-3, "model.augment": "translation"}  # without it, these narrow networks draw smears
        if model == "projected":  # it learns from far fewer images, which cost more and need a wider generator
            options |= {PATCHES: True, "model.augment": ["color", "translation", "cutout"]}
            if not has_gpus:
                options |= {"steps": 2500, "validate_every_steps": 250, "model.generator.width": 16}
    elif model.startswith("r3gan") and is_large:
        options |= {
            "loss": "relativistic_pairing",
            "model.penalty_weight": round(image_size**2 / 2048),  # the squared slope falls with the number of pixels
            "model.penalty_every_steps": 4,
            "lr": 1e-3,
            "batch_size": max(1, 2048 // image_size // sharing),
        }
        if model == "r3gan" and has_gpus:
            # The depth and the rate are the published ones. The large feature maps are narrower, to fit into 8 GB.
            width = 8 * max(1, 1024 // image_size)
            options |= {
                "lr": 2e-4,
                "model.ema_decay": 0.9995,
                "batch_size": max(1, 1024 // image_size),
                "steps": None,
                "validate_every_steps": 5000,
            }
    else:
        options |= {"loss": "r1", "model.penalty_every_steps": 4, "lr": 5e-4}
    return {"model": model, "model.generator.width": width, "model.discriminator.width": width} | options
