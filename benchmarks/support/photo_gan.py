"""A class-conditional DCGAN for CIFAR-10, and its judge.

The data is that of Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan.data.cifar import CIFAR10
from lightning_decgan.gan.networks.layers import (
    ConditionalBatchNorm2d,
    LabelledSequential,
    ProjectionHead,
    normalize_spectra,
)
from lightning_decgan.gan.networks.pretrained import feature_maps
from lightning_decgan.metrics.cache import cached, digest

CLASSES = 10


class Size(NamedTuple):
    """The side of an image in pixels, the length of a latent, and the channels of three maps from the smallest on."""

    side: int
    latent: int
    widths: Sequence[int]


TINY = Size(16, 64, (64, 32, 16))


class Generator(nn.Module):
    """Draws an image of a given class. Each of three layers doubles the side."""

    num_classes = CLASSES

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.latent_dim, first = size.latent, (size.widths[0], size.side // 8, size.side // 8)
        layers = [nn.Linear(size.latent, torch.Size(first).numel(), bias=False), nn.Unflatten(1, first)]
        for before, after in itertools.pairwise([*size.widths, 3]):
            layers += [ConditionalBatchNorm2d(before, CLASSES), nn.ReLU()]
            layers += [nn.ConvTranspose2d(before, after, 4, 2, 1, bias=after == 3)]
        self.layers = LabelledSequential(*layers, nn.Tanh())

    def forward(self, latents: Tensor, labels: Tensor) -> Tensor:
        return self.layers(latents, labels)


class Discriminator(nn.Module):
    """The generator's mirror image, with spectral normalization."""

    num_classes = CLASSES

    def __init__(self, size: Size) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for before, after in itertools.pairwise([3, *reversed(size.widths)]):
            layers += [nn.Conv2d(before, after, 4, 2, 1), nn.LeakyReLU(0.2)]
        head = ProjectionHead(size.widths[0] * (size.side // 8) ** 2, CLASSES)
        self.layers = LabelledSequential(*layers, nn.Flatten(), head)
        normalize_spectra(self)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        return self.layers(images, labels)


@cache
def cifar10(root: Path, side: int, is_test: bool = False) -> tuple[Tensor, Tensor]:
    """Return the images, in [-1, 1] and shrunk to this side, and their labels."""
    data = CIFAR10(str(root), train=not is_test)
    images = functional.avg_pool2d(torch.tensor(data.pixels) / 127.5 - 1, 32 // side)
    return images, torch.tensor(data.targets)


@torch.no_grad()
def draw(generator: Generator, count: int, seed: int = 0) -> Tensor:
    """Return images of all classes in turn, from a copy of the generator with BatchNorm statistics of its own."""
    random, generator = torch.Generator().manual_seed(seed), copy.deepcopy(generator).train()
    latents, labels = torch.randn(count + 500, generator.latent_dim, generator=random), torch.arange(count) % CLASSES
    for layer in generator.modules():
        if isinstance(layer, nn.BatchNorm2d):
            layer.momentum = 1.0
    generator(latents[:500], torch.arange(500) % CLASSES)
    return torch.cat([*map(generator.eval(), latents[500:].split(100), labels.split(100))])


class Judge:
    """Gives the Frechet distance of images to the 10,000 test images; lower is better.

    The features are the means of the third stage of a ResNet-18 that has learnt ImageNet, for images that are enlarged
    to twice their side. It needs the extra `[hub]`.
    """

    def __init__(self, root: Path, side: int) -> None:
        images, _ = cifar10(root, side, is_test=True)
        name = f"cifar10-judge-{digest(side, float(images.double().sum()))[:16]}"
        self._real = cached(name, lambda: {"features": _features(images)}, None)["features"].double().T

    def __call__(self, images: Tensor) -> float:
        real, fake = self._real, _features(images).double().T
        shared = torch.linalg.eigvals(real.cov() @ fake.cov()).sqrt().real.sum()
        return round(
            float(real.mean(1).dist(fake.mean(1)) ** 2 + real.var(1).sum() + fake.var(1).sum() - 2 * shared), 2
        )


@torch.no_grad()
def _features(images: Tensor) -> Tensor:
    batches = (functional.interpolate(batch, scale_factor=2, mode="bilinear") for batch in images.split(100))
    return torch.cat([feature_maps(batch, None)[-1].mean((2, 3)) for batch in batches])
