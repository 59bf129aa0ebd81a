"""Puts a run's score beside that of blurred real images. A fall from 800 to 6 alone makes blots look finished."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, Subset

from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.compat.lightning_api import Trainer
from lightning_decgan.data import ImageDataModule, ImageFolderDataModule
from lightning_decgan.metrics import ScoreSettings, extract, score
from lightning_decgan.utils.terminal import with_progress

SHRINK = 2
"""By this factor the real images are shrunk before they are enlarged again. With 4, some blots scored better."""


def judge_run(summary: dict[str, Any], trainer: Trainer, data: Any) -> str | None:
    """Return the verdict on a run of a folder that has scores; None where sites score their own images."""
    scores, distance = find_callback(trainer, FidelityCallback), (summary["scores"] or {}).get("frechet_distance")
    if scores is None or scores._is_mean_of_sites or distance is None or not isinstance(data, ImageFolderDataModule):
        return None
    return verdict(distance, blurred_distance(data, scores.fidelity.network.cpu(), scores.samples), data.image_size)


def blurred_distance(data: ImageDataModule, network: nn.Module, count: int) -> float:
    """Return the Frechet distance between up to `count` real images and their blurred copies."""
    data.setup("fit")
    images = data.part("all")
    count = min(count, len(images))
    spread = Subset(images, [row * len(images) // count for row in range(count)])
    sharp, blurred = [], []
    batches = DataLoader(spread, 64, generator=torch.Generator())
    for batch, *_ in with_progress(batches, len(batches), "scoring blurred real images"):
        sharp.append(extract(network, batch, real=True))
        blurred.append(extract(network, _blur(batch), real=False))
    settings = ScoreSettings(kernel_subsets=1, kernel_subset_size=2)  # the kernel distance is not used
    return score(torch.cat(sharp), torch.cat(blurred), network, settings)["frechet_distance"]


def _blur(images: Tensor) -> Tensor:
    small = functional.interpolate(images, images.shape[-1] // SHRINK, mode="bicubic", antialias=True)
    return functional.interpolate(small, images.shape[-1], mode="bicubic")


def verdict(distance: float, blurred: float, image_size: int) -> str:
    """Return a line for the user about a run's last distance.

    Example:
        >>> verdict(5.8, 3.0, 64)
        'the samples score worse than real images that are blurred to 32 pixels (3); judge them by eye too'
    """
    order = "better" if distance < blurred else "worse"
    yardstick = f"real images that are blurred to {image_size // SHRINK} pixels ({blurred:.3g})"
    return f"the samples score {order} than {yardstick}; judge them by eye too"
