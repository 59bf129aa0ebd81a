"""A class-conditional DCGAN with 1.2 M weights for Fashion-MNIST (Xiao, Rasul and Vollgraf, arXiv:1708.07747)."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from lightning_decgan.data import FashionMNISTDataModule
from lightning_decgan.gan.networks.layers import (
    ConditionalBatchNorm2d,
    LabelledSequential,
    ProjectionHead,
    normalize_spectra,
)
from lightning_decgan.metrics import extract, real_features, score, train_classifier_features
from support.homes import ConditionalGAN

LATENT, CLASSES = 128, 10


class Generator(nn.Module):
    """Draws an image of a given class. Its maps have 4, 7, 14 and 28 pixels on a side."""

    latent_dim, num_classes = LATENT, CLASSES

    def __init__(self) -> None:
        super().__init__()

        def activation(channels: int) -> list[nn.Module]:
            return [ConditionalBatchNorm2d(channels, CLASSES), nn.ReLU()]

        self.layers = LabelledSequential(
            nn.Linear(LATENT, 320 * 4 * 4, bias=False), nn.Unflatten(1, (320, 4, 4)), *activation(320),
            nn.ConvTranspose2d(320, 64, 3, 2, 1, bias=False), *activation(64),
            nn.ConvTranspose2d(64, 32, 4, 2, 1, bias=False), *activation(32),
            nn.ConvTranspose2d(32, 1, 4, 2, 1), nn.Tanh(),
        )  # fmt: skip

    def forward(self, latents: Tensor, labels: Tensor) -> Tensor:
        return self.layers(latents, labels)


class Discriminator(nn.Module):
    """The generator's mirror image, with spectral normalization."""

    num_classes = CLASSES

    def __init__(self) -> None:
        super().__init__()
        self.layers = LabelledSequential(
            nn.Conv2d(1, 32, 4, 2, 1), nn.LeakyReLU(0.2),
            nn.Conv2d(32, 64, 4, 2, 1), nn.LeakyReLU(0.2),
            nn.Conv2d(64, 320, 3, 2, 1), nn.LeakyReLU(0.2),
            nn.Flatten(), ProjectionHead(320 * 4 * 4, CLASSES),
        )  # fmt: skip
        normalize_spectra(self)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        return self.layers(images, labels)


@cache
def _judge() -> tuple[nn.Module, Tensor]:
    """Return the feature network, and the features of the test images."""
    data = FashionMNISTDataModule()
    network = train_classifier_features(data)
    return network, real_features(data, network, "test")


class Clothes(ConditionalGAN):
    """The task. Its score is the Frechet distance of 5,000 images, on the features of a classifier of clothes."""

    def networks(self) -> tuple[nn.Module, nn.Module]:
        return Generator(), Discriminator()

    def images(self) -> Dataset:
        return FashionMNISTDataModule().load()

    @torch.no_grad()
    def draw(self, generator: nn.Module, count: int, seed: int = 0) -> Tensor:
        latents = torch.randn(count, LATENT, generator=torch.Generator().manual_seed(seed))
        labels = torch.arange(count) % CLASSES
        return torch.cat([*map(generator.eval(), latents.split(50), labels.split(50))])

    def score(self, generator: nn.Module, seed: int = 0) -> float:
        network, real = _judge()
        batches = self.draw(generator, 5000, seed).split(250)
        fake = torch.cat([extract(network, batch, real=False) for batch in batches])
        return round(score(real, fake, network)["frechet_distance"], 3)
