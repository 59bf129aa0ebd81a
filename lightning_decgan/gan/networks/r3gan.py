r"""R3GAN, for images of 8 pixels and more: plain residual networks without normalisation.

Sizes are halved, rounded down, until 4 to 7 pixels are left (256, 128, ..., 4; 28, 14, 7). At each size there are
residual blocks of three convolutions: 1x1 to twice the channels, 3x3 in groups of 16 channels, 1x1 back.

Nothing normalises, so the weights must begin small enough for the depth. A weight of a block is drawn from

.. math::
    N(0, g^2 / n), \qquad g^2 = \frac{2}{1 + 0.2^2} \, L^{-1/2}

with n inputs and L blocks in the network, and a block's last convolution begins at zero, so that every block begins as
the identity.

Source: Huang, Gokaslan, Kuleshov & Tompkin 2024, "The GAN is dead; long live the GAN! A Modern GAN Baseline"
(arXiv:2501.05441), section 3; widths and the discriminator's filter are those of its code.
Initialisation: Zhang, Dauphin & Ma 2019, "Fixup Initialization" (arXiv:1901.09321), section 3. The generator ends with
a tanh here, as all generators of this package do.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_decgan.gan.networks.base import ImageDiscriminator, ImageGenerator, draw_weights, halved_sizes
from lightning_decgan.gan.networks.layers import LabelledModule, LabelledSequential, ProjectionHead
from lightning_decgan.utils.checks import check_integer

SLOPE = 0.2
"""Of the leaky rectifiers."""

GAIN = math.sqrt(2 / (1 + SLOPE**2))
"""Keeps the variance through one of them."""


class R3GANGenerator(ImageGenerator):
    """R3GAN's residual generator.

    Args:
        latent_dim, channels, image_size, num_classes: As for ``DCGANGenerator``.
        width: Channels of the feature maps at full size; they double with each halving of the size, up to
            ``max_width``. None: as published, ``max_width`` up to 32 pixels, half of it at 64, a quarter at 128.
        blocks: Residual blocks at each size.

    Example:
        >>> R3GANGenerator(image_size=64, width=8, num_classes=10)(torch.randn(2, 64), torch.tensor([3, 7])).shape
        torch.Size([2, 3, 64, 64])
    """

    def __init__(
        self,
        latent_dim: int = 64,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        max_width: int = 768,
        blocks: int = 2,
        num_classes: int | None = None,
    ) -> None:
        super().__init__(latent_dim, channels, image_size, num_classes)
        sizes = halved_sizes(image_size)[::-1]
        widths = _widths(sizes, width, max_width)
        inputs = latent_dim if num_classes is None else 2 * latent_dim
        layers: list[nn.Module] = [] if num_classes is None else [AppendClass(num_classes, latent_dim)]
        layers += [nn.Linear(inputs, widths[0], bias=False), LearnedMap(widths[0], sizes[0])]
        layers += _blocks(widths[0], blocks)
        for size, (before, after) in zip(sizes[1:], itertools.pairwise(widths), strict=True):
            if after != before:
                layers.append(nn.Conv2d(before, after, 1, bias=False))
            layers += [nn.Upsample(size, mode="bilinear"), *_blocks(after, blocks)]
        self.layers = LabelledSequential(*layers, nn.Conv2d(widths[-1], channels, 1, bias=False), nn.Tanh())
        initialize(self)


class R3GANDiscriminator(ImageDiscriminator):
    """R3GAN's discriminator, with the arguments of :class:`R3GANGenerator`.

    Example:
        >>> R3GANDiscriminator(image_size=64, width=8)(torch.randn(2, 3, 64, 64)).shape
        torch.Size([2])
    """

    def __init__(
        self,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        max_width: int = 768,
        blocks: int = 2,
        num_classes: int | None = None,
    ) -> None:
        super().__init__(channels, image_size, num_classes)
        sizes = halved_sizes(image_size)
        widths = _widths(sizes, width, max_width)
        layers: list[nn.Module] = [nn.Conv2d(channels, widths[0], 1, bias=False), *_blocks(widths[0], blocks)]
        for before, after in itertools.pairwise(widths):
            layers.append(Halve())
            if after != before:
                layers.append(nn.Conv2d(before, after, 1, bias=False))
            layers += _blocks(after, blocks)
        last = WeightedSum(widths[-1], sizes[-1])
        self.layers = nn.Sequential(*layers, last, nn.Flatten())
        self.head = ProjectionHead(widths[-1], num_classes)
        initialize(self)

    @override
    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        halve_as_in(state_dict, self, prefix)
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)


def halve_as_in(weights: Mapping[str, Any], network: nn.Module, prefix: str = "") -> None:
    """Let each `R3GANDiscriminator` in a network halve its maps in the way that these weights were trained with.

    Version 0.2.0 halved them by bilinear resizing, so its weights come without the kernel of `Halve`.
    """
    for name, module in list(network.named_modules()):
        layers = f"{prefix}{name}.layers" if name else f"{prefix}layers"
        if not isinstance(module, R3GANDiscriminator) or f"{layers}.0.weight" not in weights:
            continue
        places = [place for place, layer in enumerate(module.layers) if isinstance(layer, Halve | nn.Upsample)]
        for place, size in zip(places, halved_sizes(module.image_size)[1:], strict=False):
            if f"{layers}.{place}.kernel" not in weights:
                module.layers[place] = nn.Upsample(size, mode="bilinear")
            elif not isinstance(module.layers[place], Halve):
                module.layers[place] = Halve().to(next(module.parameters()))


class AppendClass(LabelledModule):
    """Latents ``(n, d)`` with the embedding of their class behind them, ``(n, 2 d)``."""

    def __init__(self, num_classes: int, latent_dim: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(num_classes, latent_dim)

    @override
    def forward(self, latent: Tensor, labels: Tensor) -> Tensor:
        return torch.cat([latent, self.embedding(labels).to(latent.dtype)], 1)


class LearnedMap(nn.Module):
    """Numbers ``(n, c)`` to feature maps ``(n, c, size, size)``: each number times a learned map."""

    def __init__(self, features: int, size: int) -> None:
        super().__init__()
        self.maps = nn.Parameter(torch.randn(features, size, size))

    @override
    def forward(self, values: Tensor) -> Tensor:
        return values[:, :, None, None] * self.maps


class Halve(nn.Module):
    """Every second pixel of maps that are padded with zeros and filtered with [1, 3, 3, 1] / 8 in both directions."""

    kernel: Tensor
    shared_attributes = ("kernel",)

    def __init__(self) -> None:
        super().__init__()
        taps = torch.tensor([1.0, 3.0, 3.0, 1.0]) / 8
        self.register_buffer("kernel", torch.outer(taps, taps))

    @override
    def forward(self, maps: Tensor) -> Tensor:
        # The channels count as samples, because torch differentiates a grouped convolution twice group by group.
        halved = F.conv2d(maps.flatten(0, 1).unsqueeze(1), self.kernel[None, None], stride=2, padding=1)
        return halved.view(*maps.shape[:2], *halved.shape[2:])


class WeightedSum(nn.Conv2d):
    """Each channel's weighted sum over a whole map: a depthwise convolution, computed without groups as in `Halve`."""

    def __init__(self, features: int, size: int) -> None:
        super().__init__(features, features, size, groups=features, bias=False)

    @override
    def forward(self, input: Tensor) -> Tensor:
        return (input * self.weight[:, 0]).sum((2, 3), keepdim=True)


class ResidualBlock(nn.Module):
    """``x + conv3(lrelu(conv2(lrelu(conv1(x)))))``, with convolutions of 1x1, 3x3 and 1x1."""

    def __init__(self, features: int) -> None:
        super().__init__()
        inner = 2 * features
        self.conv1 = nn.Conv2d(features, inner, 1)
        self.conv2 = nn.Conv2d(inner, inner, 3, padding=1, groups=inner // math.gcd(inner, 16))
        self.conv3 = nn.Conv2d(inner, features, 1, bias=False)

    @override
    def forward(self, maps: Tensor) -> Tensor:
        inner = F.leaky_relu(self.conv1(maps), SLOPE)
        return maps + self.conv3(F.leaky_relu(self.conv2(inner), SLOPE))


def _widths(sizes: list[int], width: int | None, max_width: int) -> list[int]:
    """The channels of the feature maps of these sizes."""
    check_integer("max_width", max_width, 1)
    full = max(1, 32 * max_width // max(*sizes, 32)) if width is None else check_integer("width", width, 1)
    return [min(max_width, full * 2 ** round(math.log2(max(sizes) / size))) for size in sizes]


def _blocks(features: int, blocks: int) -> list[nn.Module]:
    return [ResidualBlock(features) for _ in range(check_integer("blocks", blocks, 1))]


@torch.no_grad()
def initialize(network: nn.Module) -> None:
    """Draw all weights as the head of this file says; biases are 0."""
    for layer in network.modules():
        draw_weights(layer, lambda weight: nn.init.normal_(weight, 0.0, 1 / math.sqrt(weight[0].numel())))
    blocks = [module for module in network.modules() if isinstance(module, ResidualBlock)]
    for block in blocks:
        torch._foreach_mul_([block.conv1.weight, block.conv2.weight], GAIN * len(blocks) ** -0.25)
        nn.init.zeros_(block.conv3.weight)
