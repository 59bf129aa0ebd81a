"""The residual GAN of WGAN-GP and of spectral normalisation, for 32, 48 and 64 pixels.

Source: Gulrajani et al. 2017, "Improved Training of Wasserstein GANs" (arXiv:1704.00028), appendix (32 pixels); Miyato
et al. 2018, "Spectral Normalization for Generative Adversarial Networks" (arXiv:1802.05957), appendix B.4 (32 and 48
pixels); for 64 pixels the code of Miyato & Koyama 2018, "cGANs with Projection Discriminator" (arXiv:1802.05637).
"""

from __future__ import annotations

import itertools
import math
from typing import override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_decgan.gan.networks.base import ImageDiscriminator, ImageGenerator, draw_weights
from lightning_decgan.gan.networks.layers import (
    LabelledModule,
    LabelledSequential,
    ProjectionHead,
    SelfAttention,
    batch_norm,
    normalize_spectra,
)
from lightning_decgan.utils.checks import check_choice, check_integer

WIDTHS = {32: 128, 48: 64, 64: 64}
"""The published widths by image size; 128 at 32 pixels is WGAN-GP's."""

GENERATORS = {
    32: (4, (1, 1, 1, 1)),
    48: (6, (8, 4, 2, 1)),
    64: (4, (16, 8, 4, 2, 1)),
    128: (4, (16, 16, 8, 4, 2, 1)),
}
"""By image size: the size of the first feature map, and the channels from there to the image, in widths."""

DISCRIMINATORS = {
    32: (2, (1, 1, 1, 1)),
    48: (4, (1, 2, 4, 8, 16)),
    64: (5, (1, 2, 4, 8, 16)),
    128: (5, (1, 2, 4, 8, 16, 16)),
}
"""By image size: how many blocks halve the map, and the channels after each block, in widths."""


class ResNetGenerator(ImageGenerator):
    """Latents to images of 32, 48 or 64 pixels, by residual blocks with batch normalisation.

    Args:
        latent_dim, channels, num_classes: As for ``DCGANGenerator``.
        width: Channels at full size. None: as published, 128 at 32 pixels (256 with spectral normalisation), otherwise
            64.

    Example:
        >>> ResNetGenerator(image_size=48, width=2, num_classes=10)(torch.randn(2, 128), torch.tensor([3, 7])).shape
        torch.Size([2, 3, 48, 48])
    """

    def __init__(
        self,
        latent_dim: int = 128,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        num_classes: int | None = None,
    ) -> None:
        check_choice("image_size", image_size, WIDTHS)
        super().__init__(latent_dim, channels, image_size, num_classes)
        self.layers = generator_layers(self, WIDTHS[image_size] if width is None else width)
        initialize(self, math.sqrt(2))


class ResNetDiscriminator(ImageDiscriminator):
    """Images of 32, 48 or 64 pixels to logits, by residual blocks.

    Args:
        channels, num_classes: As for ``DCGANGenerator``.
        width: Channels of the first feature maps. None: 128 at 32 pixels, otherwise 64.
        norm: None, ``"layer"`` (as in WGAN-GP) or ``"spectral"``.
        pooling: ``"sum"``, as for spectral normalisation, or ``"mean"``, as in WGAN-GP.

    Example:
        >>> ResNetDiscriminator(image_size=48, width=2, norm="spectral")(torch.randn(2, 3, 48, 48)).shape
        torch.Size([2])
    """

    def __init__(
        self,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        norm: str | None = None,
        pooling: str = "sum",
        num_classes: int | None = None,
    ) -> None:
        check_choice("image_size", image_size, WIDTHS)
        check_choice("norm", norm, (None, "layer", "spectral"))
        check_choice("pooling", pooling, ("sum", "mean"))
        super().__init__(channels, image_size, num_classes)
        width = WIDTHS[image_size] if width is None else width
        self.layers, self.head = discriminator_layers(self, width, layer_norm=norm == "layer", mean=pooling == "mean")
        initialize(self, math.sqrt(2))
        if norm == "spectral":
            normalize_spectra(self)


class UpBlock(LabelledModule):
    """A residual block that doubles height and width: ``up(conv(x)) + conv(relu(norm(conv(up(relu(norm(x)))))))``.

    No convolution has a bias: the next normalisation takes every constant of a channel away again.
    """

    def __init__(self, in_features: int, out_features: int, num_classes: int | None = None) -> None:
        super().__init__()
        self.residual = LabelledSequential(
            batch_norm(in_features, num_classes),
            nn.ReLU(),
            nn.Upsample(scale_factor=2),
            nn.Conv2d(in_features, out_features, 3, padding=1, bias=False),
            batch_norm(out_features, num_classes),
            nn.ReLU(),
            nn.Conv2d(out_features, out_features, 3, padding=1, bias=False),
        )
        self.shortcut = nn.Conv2d(in_features, out_features, 1, bias=False)

    @override
    def forward(self, maps: Tensor, labels: Tensor | None = None) -> Tensor:
        # A 1x1 convolution commutes with the repetition of pixels and takes a quarter of the time before it.
        return self.residual(maps, labels) + _repeat_pixels(self.shortcut(maps))


def _repeat_pixels(maps: Tensor) -> Tensor:
    if not torch.compiler.is_compiling():
        return F.interpolate(maps, scale_factor=2)
    # torch 2.13 on a CPU: compiled with autocast to bfloat16, the gradient of interpolate here is zero.
    return maps[:, :, :, None, :, None].expand(-1, -1, -1, 2, -1, 2).flatten(4).flatten(2, 3)


class DownBlock(nn.Module):
    """A residual block: ``conv(pool(x)) + pool(conv(relu(norm(conv(relu(norm(x)))))))``, with or without ``pool``.

    The first one reads images: it has no normalisation, and nothing before its first convolution.
    """

    def __init__(
        self,
        in_features: int,
        hidden: int,
        out_features: int,
        *,
        halve: bool,
        layer_norm: bool = False,
        first: bool = False,
    ) -> None:
        super().__init__()
        pool = [nn.AvgPool2d(2)] if halve else []

        def norm(features: int) -> list[nn.Module]:  # one group: over channels, height and width of a sample
            return [nn.GroupNorm(1, features)] if layer_norm and not first else []

        self.residual = nn.Sequential(
            *([] if first else [*norm(in_features), nn.ReLU()]),
            nn.Conv2d(in_features, hidden, 3, padding=1),
            *norm(hidden),
            nn.ReLU(),
            nn.Conv2d(hidden, out_features, 3, padding=1),
            *pool,
        )
        changed = halve or in_features != out_features
        self.shortcut = nn.Sequential(*pool, *([nn.Conv2d(in_features, out_features, 1)] if changed else []))

    @override
    def forward(self, maps: Tensor) -> Tensor:
        return self.residual(maps) + self.shortcut(maps)


class GlobalPool(nn.Module):
    """The sum or the mean over all places of a feature map."""

    def __init__(self, mean: bool) -> None:
        super().__init__()
        self.mean = mean

    @override
    def forward(self, maps: Tensor) -> Tensor:
        return maps.mean((2, 3)) if self.mean else maps.sum((2, 3))


def generator_layers(generator: ImageGenerator, width: int, attention_size: int | None = None) -> LabelledSequential:
    """The layers from latents to images; with self-attention after the feature maps of ``attention_size``."""
    size, multiples = GENERATORS[generator.image_size]
    widths = [check_integer("width", width, 1) * multiple for multiple in multiples]
    if attention_size is not None:
        check_choice("attention_size", attention_size, [size << k for k in range(1, len(widths))])
    layers: list[nn.Module] = [
        nn.Linear(generator.latent_dim, widths[0] * size**2),
        nn.Unflatten(1, (widths[0], size, size)),
    ]
    for before, after in itertools.pairwise(widths):
        layers.append(UpBlock(before, after, generator.num_classes))
        size *= 2
        if size == attention_size:
            layers.append(SelfAttention(after))
    image = nn.Conv2d(width, generator.channels, 3, padding=1)
    return LabelledSequential(*layers, nn.BatchNorm2d(width), nn.ReLU(), image, nn.Tanh())


def discriminator_layers(
    discriminator: ImageDiscriminator,
    width: int,
    *,
    layer_norm: bool = False,
    mean: bool = False,
    wide: bool = False,
    attention_size: int | None = None,
) -> tuple[nn.Sequential, ProjectionHead]:
    """The layers from images to feature vectors, and the head. ``wide`` blocks widen in their first convolution."""
    size, (halvings, multiples) = discriminator.image_size, DISCRIMINATORS[discriminator.image_size]
    widths = [check_integer("width", width, 1) * multiple for multiple in multiples]
    if attention_size is not None:
        sizes = [size >> k for k in range(1, halvings + 1)]
        check_choice("attention_size", attention_size, [each for each in sizes if each % 2 == 0])
    layers: list[nn.Module] = []
    for index, (before, after) in enumerate(itertools.pairwise([discriminator.channels, *widths])):
        first, halve = index == 0, index < halvings
        hidden = after if first or wide else before
        layers.append(DownBlock(before, hidden, after, halve=halve, layer_norm=layer_norm, first=first))
        size = size // 2 if halve else size
        if halve and size == attention_size:
            layers.append(SelfAttention(after))
    head = ProjectionHead(widths[-1], discriminator.num_classes)
    return nn.Sequential(*layers, nn.ReLU(), GlobalPool(mean)), head


@torch.no_grad()
def initialize(network: nn.Module, residual_gain: float) -> None:
    """Weights from Glorot's uniform distribution, times ``residual_gain`` in the residual branches; biases at 0.

    Source: Glorot & Bengio 2010, "Understanding the difficulty of training deep feedforward neural networks",
    equation 16.
    """
    for layer in network.modules():
        draw_weights(layer, nn.init.xavier_uniform_)
    for block in network.modules():
        if isinstance(block, UpBlock | DownBlock):
            for layer in block.residual:
                if isinstance(layer, nn.Conv2d):
                    layer.weight.mul_(residual_gain)
