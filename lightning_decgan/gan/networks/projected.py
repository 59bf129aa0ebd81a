"""A discriminator that judges the features of a frozen, pretrained ResNet, and the pixels as well.

Source: Sauer, Chitta, Müller & Geiger 2021, "Projected GANs Converge Faster" (arXiv:2111.01007), section 3. The paper
enlarges images for an EfficientNet, and has no judge of the pixels. Here a ResNet-18 sees them at their own size, which
a processor can afford.
"""

from __future__ import annotations

from typing import override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_decgan.gan.networks.dcgan import DCGANDiscriminator
from lightning_decgan.gan.networks.layers import LabelledSequential, ProjectionHead, normalize_spectra
from lightning_decgan.gan.networks.memory_format import may_put_channels_last
from lightning_decgan.gan.networks.patches import PatchDiscriminator
from lightning_decgan.gan.networks.pretrained import MIXED_WIDTH, WIDTHS, digest_weights, feature_maps, mix
from lightning_decgan.utils.checks import check_choice, check_integer

_LEAST_SIZE = 64  # smaller images are enlarged: the last maps are a 16th of it


class ProjectedDiscriminator(nn.Module):
    """Images to logits ``(n, 4)``: one for the pixels, and three for the features of a frozen ResNet-18.

    The ResNet is neither sent nor saved, and sampling does not need it. Workers whose ResNets differ are refused.

    Args:
        channels, image_size, num_classes: As for ``DCGANGenerator``, with 1 or 3 channels.
        width: That of the DCGAN that judges the pixels. The features' judges are twice as wide.
        weights: A ``.safetensors`` file with a ResNet-18 in timm's or torchvision's names. None downloads
            ``timm/resnet18.a1_in1k``.
        patches: Judge patches, as the paper does, with logits ``(n, 4, places)``. With classes, give ``pixel_width``.
        pixel_width: Judge the pixels by a :class:`PatchDiscriminator` of this width, which keeps the generator from
            dropping rare colours. An image's logits are then in one row.

    Example:
        >>> ProjectedDiscriminator(channels=3, image_size=64)(torch.randn(2, 3, 64, 64)).shape  # doctest: +SKIP
        torch.Size([2, 4])
    """

    shared_attributes = ("same_for_all",)

    def __init__(
        self,
        channels: int = 3,
        image_size: int = 64,
        width: int = 16,
        num_classes: int | None = None,
        weights: str | None = None,
        patches: bool = False,
        pixel_width: int | None = None,
    ) -> None:
        super().__init__()
        check_choice("channels", check_integer("channels", channels, 1), (1, 3))
        self.pixels: nn.Module
        if pixel_width is None:
            self.pixels = DCGANDiscriminator(channels, image_size, width, spectral_norm=True, num_classes=num_classes)
        else:
            check_integer("width", width, 1)
            check_integer("pixel_width", pixel_width, 1)
            self.pixels = PatchDiscriminator(channels, image_size, pixel_width, num_classes)
        self.channels, self.image_size, self.num_classes, self.weights = channels, image_size, num_classes, weights
        self.patches = patches
        self._size = max(_LEAST_SIZE, image_size - image_size % 16)
        judged_classes = num_classes if pixel_width is None else None
        self.judges = nn.ModuleList(
            _judge(
                MIXED_WIDTH if patches else features, self._size // 2 ** (stage + 2), 2 * width, judged_classes, patches
            )
            for stage, features in enumerate(WIDTHS)
        )
        normalize_spectra(self.judges)

    @property
    def same_for_all(self) -> str:
        """What the gossip strategy compares between workers: their judges must see the same features."""
        return f"discriminator.weights: the ResNet-18 with the hash {digest_weights(self.weights)}"

    @override
    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        of_pixels = self.pixels(images, labels)
        if self._size != self.image_size:
            images = F.interpolate(images, self._size, mode="bilinear")
        maps = feature_maps(images.expand(-1, 3, -1, -1), self.weights)
        maps = mix(maps) if self.patches else maps
        if not may_put_channels_last(self, images):
            maps = [each.contiguous() for each in maps]  # the ResNet's maps have their channels last
        of_features = [judge(each, labels) for judge, each in zip(self.judges, maps, strict=True)]
        if isinstance(self.pixels, PatchDiscriminator):
            return torch.cat([logits.reshape(len(images), -1) for logits in (of_pixels, *of_features)], 1)
        if self.patches:  # in a mean of all logits, the pixels count as much as each stage
            of_pixels = of_pixels.unsqueeze(1).expand_as(of_features[0])
        return torch.stack([of_pixels, *of_features], 1)


class _PatchHead(ProjectionHead):
    """Feature maps ``(n, C, H, W)`` to a logit for each place, ``(n, H W)``."""

    @override
    def forward(self, features: Tensor, labels: Tensor | None = None) -> Tensor:
        places = features.flatten(2).mT
        labels = None if labels is None else labels.unsqueeze(1).expand(places.shape[:2]).flatten()
        return super().forward(places.flatten(0, 1), labels).view(places.shape[:2])


def _judge(features: int, size: int, width: int, num_classes: int | None, patches: bool) -> nn.Module:
    """Feature maps to logits: at least one convolution, and as many as halve them to 4 to 7 places a side."""
    layers: list[nn.Module] = []
    while size >= 8 or not layers:
        halves = size >= 8
        layers += [nn.Conv2d(features, width, 3 + halves, 1 + halves, 1), nn.BatchNorm2d(width), nn.LeakyReLU(0.2)]
        features, size = width, size // (1 + halves)
    if patches:
        return LabelledSequential(*layers, _PatchHead(width, num_classes))
    return LabelledSequential(*layers, nn.Flatten(), ProjectionHead(width * size**2, num_classes))
