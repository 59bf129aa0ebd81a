"""The table of settings from which `decgan train FOLDER` takes one row. `recipe.py` fits it to folder and machine."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

SOAP, ADAM = "osoap", "oadam"
TRANSLATE = "translation"

BySize = int | Callable[[int], int]
"""A number, or a function of the images' size in pixels."""


@dataclass(frozen=True)
class Preset:
    """The settings for some networks, on one kind of device, for images of up to some size.

    Attributes:
        model: a pattern for options of the group `model`.
        device: `"cpu"` or `"gpu"`.
        most_pixels: the largest `image_size`.
        optim: an option of the group `optim`.
        lr: the learning rate of both players.
        widths: of the generator and of the discriminator.
        batch_size: of each worker.
        steps: the length of the run; None for two million images, on all workers together.
        options: all others, as the command line names them.
        is_shared: whether `batch_size` is that of all workers together instead.
    """

    model: str
    device: str
    most_pixels: float
    optim: str
    lr: float
    widths: tuple[BySize, BySize]
    batch_size: BySize
    steps: int | None
    options: Mapping[str, Any] = field(default_factory=dict)
    is_shared: bool = False


def _over_size(total: int, unit: int = 1) -> Callable[[int], int]:
    """Return a number that halves when the images' size doubles, in multiples of `unit`."""
    return lambda size: unit * max(1, total // size)


_HINGE = {"loss": "hinge"}
_NARROW = _HINGE | {"model.augment": TRANSLATE}  # without it, narrow networks draw smears
# DiffAugment's changes of colour and its cutout are left out: a short run on flowers scored worse with them.
_PROJECTED = _NARROW | {
    "model.generator.modulate": True,
    "model.discriminator.patches": True,
    "model.discriminator.pixel_width": 8,
}
# Its pictures get worse again when the rate nears zero.
_SHORT_PROJECTED = _PROJECTED | {"lr_schedule": "linear_part", "validate_every_steps": 250}
_R1 = {"loss": "r1", "model.penalty_every_steps": 4}
_R3GAN = {
    "loss": "relativistic_pairing",
    "model.penalty_weight": lambda size: round(size**2 / 2048),  # the squared slope falls with the number of pixels
    "model.penalty_every_steps": 4,
}
# The depth and the rate of this R3GAN are the published ones. Its large feature maps are narrower, to fit into 8 GB.
_FULL_R3GAN = _R3GAN | {"model.ema_decay": 0.9995, "validate_every_steps": 5000}
_FULL_WIDTHS = _over_size(1024, unit=8), _over_size(1024, unit=8)
_ANY = math.inf

# fmt: off
PRESETS = (
    #      model           device pixels optim lr      widths        batch             steps   options
    Preset("projected",    "cpu", _ANY,  SOAP, 2.5e-3, (24, 32),     8,                1900,   _SHORT_PROJECTED),
    Preset("projected",    "gpu", _ANY,  SOAP, 1e-3,   (64, 32),     32,               20_000, _PROJECTED),
    Preset("patches",      "cpu", _ANY,  SOAP, 2.5e-3, (8, 8),       8,                8000,   _NARROW),
    Preset("patches",      "gpu", _ANY,  SOAP, 2.5e-3, (8, 8),       16,               20_000, _NARROW),
    Preset("dcgan_resize", "cpu", 32,    ADAM, 1e-3,   (16, 16),     8,                10_000, _HINGE),
    Preset("dcgan_resize", "cpu", 64,    ADAM, 2e-3,   (8, 8),       8,                10_000, _NARROW),
    Preset("dcgan_resize", "cpu", _ANY,  ADAM, 1e-3,   (8, 8),       8,                10_000, _HINGE),
    Preset("dcgan_resize", "gpu", 64,    ADAM, 1e-3,   (64, 64),     64,               20_000, _HINGE),
    Preset("dcgan_resize", "gpu", _ANY,  ADAM, 1e-3,   (32, 32),     64,               20_000, _HINGE),
    Preset("*",            "cpu", 64,    ADAM, 5e-4,   (16, 16),     64,               4000,   _R1, is_shared=True),
    Preset("*",            "gpu", 64,    ADAM, 5e-4,   (64, 64),     64,               20_000, _R1),
    Preset("r3gan*",       "cpu", _ANY,  ADAM, 1e-3,   (8, 8),       _over_size(2048), 4000,   _R3GAN, is_shared=True),
    Preset("r3gan",        "gpu", _ANY,  ADAM, 2e-4,   _FULL_WIDTHS, _over_size(1024), None,   _FULL_R3GAN),
    Preset("r3gan*",       "gpu", _ANY,  ADAM, 1e-3,   (32, 32),     _over_size(2048), 20_000, _R3GAN),
    Preset("*",            "cpu", _ANY,  ADAM, 5e-4,   (8, 8),       64,               4000,   _R1, is_shared=True),
    Preset("*",            "gpu", _ANY,  ADAM, 5e-4,   (32, 32),     64,               20_000, _R1),
)
"""The first row that fits counts."""
# fmt: on


def find_preset(model: str, device: str, image_size: int) -> Preset:
    """Return the first preset that fits."""
    fitting = (each for each in PRESETS if each.device == device and image_size <= each.most_pixels)
    return next(each for each in fitting if fnmatchcase(model, each.model))
