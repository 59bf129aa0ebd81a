"""The package's class-conditional DCGAN on CIFAR-10, and its judge.

The data is that of Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009. The networks are those
that `decgan train FOLDER` takes for small images (`model=dcgan_resize`), here with 0.56 M weights.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from lightning_decgan.data import InMemoryImages
from lightning_decgan.data.cifar import CIFAR10
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator
from lightning_decgan.gan.networks.pretrained import feature_maps
from lightning_decgan.metrics.cache import cached, digest
from support.homes import ConditionalGAN

CLASSES, SCORED_IMAGES = 10, 2000


@dataclass(kw_only=True)
class Photos(ConditionalGAN):
    """The task. Its score is the Frechet distance between 2,000 samples and the 10,000 test images.

    The features are the means of the third stage of a ResNet-18 that has learnt ImageNet, for images that are enlarged
    to twice their side.
    """

    root: Path
    side: int = 32
    width: int = 16
    latent: int = 128

    def networks(self) -> tuple[nn.Module, nn.Module]:
        sizes = {"channels": 3, "image_size": self.side, "width": self.width, "num_classes": CLASSES}
        return DCGANGenerator(self.latent, resize=True, **sizes), DCGANDiscriminator(spectral_norm=True, **sizes)

    def images(self) -> Dataset:
        return InMemoryImages(*cifar10(self.root, self.side))

    @torch.no_grad()
    def draw(self, generator: nn.Module, count: int, seed: int = 0) -> Tensor:
        """Draw with BatchNorm statistics that a copy of the generator measures anew, so that only its weights count."""
        random, generator = torch.Generator().manual_seed(seed), copy.deepcopy(generator).train()
        for layer in generator.modules():
            if isinstance(layer, nn.BatchNorm2d):
                layer.momentum = 1.0
        generator(torch.randn(500, self.latent, generator=random), torch.arange(500) % CLASSES)
        latents, labels = torch.randn(count, self.latent, generator=random), torch.arange(count) % CLASSES
        return torch.cat([*map(generator.eval(), latents.split(100), labels.split(100))])

    def score(self, generator: nn.Module, seed: int = 0) -> float:
        return self.distance(self.draw(generator, SCORED_IMAGES, seed))

    def distance(self, images: Tensor) -> float:
        """Return the score of images in [-1, 1]."""
        real, fake = _test_features(self.root, self.side).double().T, _features(images).double().T
        shared = torch.linalg.eigvals(real.cov() @ fake.cov()).sqrt().real.sum()
        spreads = real.var(1).sum() + fake.var(1).sum() - 2 * shared
        return round(float(real.mean(1).dist(fake.mean(1)) ** 2 + spreads), 2)


@cache
def cifar10(root: Path, side: int, is_test: bool = False) -> tuple[Tensor, Tensor]:
    """Return the images as uint8, shrunk to this side, and their labels.

    They are cached in one file. Workers would otherwise look through the folder in turn, and the first one's clock
    would run while it waits for the last.
    """

    def read() -> dict[str, Tensor]:
        data = CIFAR10(str(root), train=not is_test)
        parts = torch.tensor(data.pixels).split(1000)
        pixels = torch.cat([functional.avg_pool2d(part.float(), 32 // side).round().byte() for part in parts])
        return {"pixels": pixels, "labels": torch.tensor(data.targets)}

    found = cached(f"cifar10-{digest(str(root.resolve()), side, is_test)[:16]}", read)
    return found["pixels"], found["labels"]


@cache
def _test_features(root: Path, side: int) -> Tensor:
    pixels, _ = cifar10(root, side, is_test=True)
    name = f"cifar10-resnet18-{digest(side, int(pixels.sum()))[:16]}"
    return cached(name, lambda: {"features": _features(pixels / 127.5 - 1)}, None)["features"]


@torch.no_grad()
def _features(images: Tensor) -> Tensor:
    batches = (functional.interpolate(batch, scale_factor=2, mode="bilinear") for batch in images.split(100))
    return torch.cat([feature_maps(batch, None)[-1].mean((2, 3)) for batch in batches])
