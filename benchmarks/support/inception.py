"""Scores images of CIFAR-10's kind with Inception v3 and torchvision's weights. It needs the package `timm`.

The published FID takes other weights, and 10,000 images or more on each side. So this Frechet distance is not FID.
Fewer images make it higher, and `real_images` are there to show by how much.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan import load_generator
from lightning_decgan.data.images import with_progress
from lightning_decgan.metrics import ScoreSettings, extract, score
from lightning_decgan.metrics.cache import cached, digest
from support.photo_gan import cifar10

SAMPLES, TEST_IMAGES = 2000, 3000
_WEIGHTS, _SIDE, _AT_A_TIME = "inception_v3.tv_in1k", 299, 8


class _Inception(nn.Module):
    """Maps images in [-1, 1] to 2,048 features, and `head` maps those to the logits of ImageNet's classes."""

    def __init__(self) -> None:
        import timm

        super().__init__()
        self.network = timm.create_model(_WEIGHTS, pretrained=True).to(memory_format=torch.channels_last)
        self.head = self.network.get_classifier()

    def forward(self, images: Tensor) -> Tensor:
        enlarged = functional.interpolate(images, _SIDE, mode="bilinear")
        return self.network.forward_features(enlarged.contiguous(memory_format=torch.channels_last)).mean((2, 3))


@cache
def network() -> nn.Module:
    """Return the network, whose weights come from the Hugging Face hub."""
    return _Inception().eval().requires_grad_(False)


def inception_scores(pixels: Tensor, root: Path) -> dict[str, float]:
    """Return the Frechet distance of uint8 images to test images of CIFAR-10, and their Inception Score."""
    found = score(
        _features(_shuffled(root)[:TEST_IMAGES]), _features(pixels), network(), ScoreSettings(inception_splits=1)
    )
    return {name: round(found[name], 2) for name in ("frechet_distance", "inception_score")}


def inception_score(pixels: Tensor) -> float:
    """Return the Inception Score alone, which saves the minutes that the test images take."""
    features = _features(pixels)
    return round(score(features, features, network(), ScoreSettings(inception_splits=1))["inception_score"], 2)


def samples(checkpoint: Path) -> Tensor:
    """Return the images that a checkpoint's averaged generator draws, as uint8."""
    generator = load_generator(checkpoint)
    latents = torch.randn(SAMPLES, generator.latent_dim, generator=torch.Generator().manual_seed(0))
    return torch.cat([*map(generator, latents.split(100))]).add(1).mul(127.5).round().byte()


def real_images(root: Path) -> Tensor:
    """Return test images that the scores do not compare with. They stand for a perfect generator."""
    return _shuffled(root)[-SAMPLES:]


def _shuffled(root: Path) -> Tensor:
    pixels, _ = cifar10(root, side=32, is_test=True)
    return pixels[torch.randperm(len(pixels), generator=torch.Generator().manual_seed(0))]


def _features(pixels: Tensor) -> Tensor:
    """Return the features of uint8 images. They take minutes, and are cached."""

    def compute() -> dict[str, Tensor]:
        batches = pixels.split(_AT_A_TIME)
        shown = with_progress(batches, len(batches), "batches through Inception")
        return {"features": torch.cat([extract(network(), batch / 127.5 - 1, real=False) for batch in shown])}

    return cached(f"inception-{digest(_WEIGHTS, {'pixels': pixels})[:16]}", compute)["features"]
