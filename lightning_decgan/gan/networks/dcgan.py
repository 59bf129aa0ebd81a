"""A DCGAN for square images of any size from 8 pixels on.

Sizes are halved, rounded down, until 4 to 7 pixels are left (28, 14, 7), and channels double with each of the first
four halvings. A 3x3 convolution at full size is added at the image's end of both networks, because 8 pixels leave a
single stage otherwise.

Source: Radford, Metz & Chintala 2016, "Unsupervised Representation Learning with Deep Convolutional Generative
Adversarial Networks" (arXiv:1511.06434), sections 3 and 4.
"""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from lightning_decgan.gan.networks.base import ImageDiscriminator, ImageGenerator, draw_weights, halved_sizes
from lightning_decgan.gan.networks.layers import (
    LabelledSequential,
    Modulation,
    ProjectionHead,
    ResizeConv2d,
    Styles,
    batch_norm,
    normalize_spectra,
)
from lightning_decgan.utils.checks import check_integer

_STYLE_FEATURES = 64


class DCGANGenerator(ImageGenerator):
    """Latents to images by convolutions that double the size.

    Args:
        latent_dim: Length of a latent vector.
        channels: Channels of an image.
        image_size: Height and width of an image, 8 or more.
        num_classes: The number of classes; with None, the network is called without labels.
        width: Channels of the feature maps at full size; they double with each halving of the size, up to 16 times.
        norm: Batch normalisation after each layer but the last.
        resize: Double the size by repeating pixels, which draws no checkerboard pattern.
        modulate: Let the latent and the class scale and shift the channels (arXiv:1810.01365). Colours then vary more.

    Example:
        >>> DCGANGenerator(latent_dim=16, channels=3, image_size=28)(torch.randn(2, 16)).shape
        torch.Size([2, 3, 28, 28])
    """

    _channels_last_on_a_cpu = True

    def __init__(
        self,
        latent_dim: int = 64,
        channels: int = 1,
        image_size: int = 8,
        width: int = 32,
        norm: bool = True,
        num_classes: int | None = None,
        resize: bool = False,
        modulate: bool = False,
    ) -> None:
        sizes = halved_sizes(image_size)[::-1]
        super().__init__(latent_dim, channels, image_size, num_classes)
        if num_classes is not None and not (norm or modulate):
            raise ValueError("norm must be True with num_classes: the normalisation is where the classes come in")

        def activation(features: int) -> list[nn.Module]:
            layers = [batch_norm(features, None if modulate else num_classes)] if norm else []
            if modulate:
                layers.append(Modulation(features, _STYLE_FEATURES))
            return [*layers, nn.ReLU()]

        double: Any = ResizeConv2d if resize else partial(nn.ConvTranspose2d, kernel_size=4, stride=2, padding=1)
        widths = stage_widths(width, len(sizes))[::-1]
        layers = [
            nn.Linear(latent_dim, widths[0] * sizes[0] ** 2, bias=not norm),
            nn.Unflatten(1, (widths[0], sizes[0], sizes[0])),
            *activation(widths[0]),
        ]
        for size, (before, after) in zip(sizes[1:], itertools.pairwise(widths), strict=True):
            layers += [double(before, after, output_padding=size % 2, bias=not norm), *activation(after)]
        self.layers = LabelledSequential(*layers, nn.Conv2d(widths[-1], channels, 3, padding=1), nn.Tanh())
        self.apply(initialize)
        self.styles = Styles(latent_dim, _STYLE_FEATURES, num_classes) if modulate else None

    @override
    def forward(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        self._check_labels(labels)
        styles = getattr(self, "styles", None)  # a generator that an earlier release has pickled lacks it
        return self._draw(latent, labels if styles is None else styles(latent, labels))


class DCGANDiscriminator(ImageDiscriminator):
    """Images to logits by strided convolutions.

    Args:
        channels, image_size, width, num_classes: As for :class:`DCGANGenerator`.
        norm: Use batch normalisation. Do not combine it with a gradient penalty.
        spectral_norm: Use spectral normalization (arXiv:1802.05957).

    Example:
        >>> DCGANDiscriminator(channels=3, image_size=28)(torch.randn(2, 3, 28, 28)).shape
        torch.Size([2])
    """

    _channels_last_on_a_cpu = True

    def __init__(
        self,
        channels: int = 1,
        image_size: int = 8,
        width: int = 32,
        norm: bool = False,
        spectral_norm: bool = False,
        num_classes: int | None = None,
    ) -> None:
        sizes = halved_sizes(image_size)
        widths = stage_widths(width, len(sizes))
        super().__init__(channels, image_size, num_classes)
        layers: list[nn.Module] = [nn.Conv2d(channels, widths[0], 3, padding=1), nn.LeakyReLU(0.2)]
        for before, after in itertools.pairwise(widths):
            down = nn.Conv2d(before, after, 4, 2, 1, bias=not norm)
            layers += [down, *([nn.BatchNorm2d(after)] if norm else []), nn.LeakyReLU(0.2)]
        self.layers = nn.Sequential(*layers, nn.Flatten())
        self.head = ProjectionHead(widths[-1] * sizes[-1] ** 2, num_classes)
        self.apply(initialize)
        if spectral_norm:
            normalize_spectra(self)


_ToMaps = nn.Unflatten  # generators that 0.9.0 has pickled name this class


def stage_widths(width: int, stages: int) -> list[int]:
    """The channels of the feature maps, from the largest on."""
    width = check_integer("width", width, 1)
    return [width * min(2**stage, 16) for stage in range(stages)]


@torch.no_grad()
def initialize(layer: nn.Module) -> None:
    """Weights from N(0, 0.02^2), as in the paper (section 4); biases at 0."""
    draw_weights(layer, lambda weight: nn.init.normal_(weight, 0.0, 0.02))
