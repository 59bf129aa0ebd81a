"""A discriminator that judges an image as a whole, and in patches of three sizes.

Each patch has a loss of its own, so a real image teaches much more than through one logit.

Source: patches: Isola et al. 2017, "Image-to-Image Translation with Conditional Adversarial Networks"
(arXiv:1611.07004), section 3.2.2.
"""

from __future__ import annotations

import itertools
from typing import override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_decgan.gan.networks.base import ImageDiscriminator, halved_sizes
from lightning_decgan.gan.networks.dcgan import initialize, stage_widths
from lightning_decgan.gan.networks.layers import ProjectionHead, normalize_spectra
from lightning_decgan.gan.networks.memory_format import channels_last, may_put_channels_last

_JUDGED_STAGES = 3
# With every layer's spectral norm at 1, the logits could hardly reach the hinge loss's margin. The means over patches
# differ still less between images.
_GAIN, _PATCH_GAIN = 4.0, 16.0


class PatchDiscriminator(ImageDiscriminator):
    """Images to logits ``(n, heads, positions)`` by convolutions with spectral normalization, for the hinge loss.

    The first head judges the whole image and its class, and the others judge patches.

    Args:
        channels, image_size, num_classes: As for ``DCGANGenerator``.
        width: The convolutions have 2 to 16 times this many channels.

    Example:
        >>> PatchDiscriminator(channels=3, image_size=64)(torch.randn(2, 3, 64, 64)).shape
        torch.Size([2, 4, 16])
    """

    def __init__(self, channels: int = 3, image_size: int = 64, width: int = 8, num_classes: int | None = None) -> None:
        sizes = halved_sizes(image_size)
        widths = stage_widths(width, len(sizes))[1:]
        super().__init__(channels, image_size, num_classes)
        pairs = itertools.pairwise([channels, *widths])
        self.layers = nn.Sequential(*(nn.Sequential(nn.Conv2d(*pair, 4, 2, 1), nn.LeakyReLU(0.2)) for pair in pairs))
        self.head = ProjectionHead(widths[-1] * sizes[-1] ** 2, num_classes)
        self.patch_heads = nn.ModuleList(nn.Conv2d(features, 1, 1) for features in widths[::-1][:_JUDGED_STAGES])
        self.apply(initialize)
        normalize_spectra(self)

    @override
    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        self._check_input(images, labels)
        stages = [channels_last(images) if may_put_channels_last(self, images) else images]
        for layer in self.layers:
            stages.append(layer(stages[-1]))
        whole = _GAIN * self.head(stages[-1].flatten(1), labels)
        patches = []
        for halvings, (head, maps) in enumerate(zip(self.patch_heads, reversed(stages), strict=False)):
            logits = F.avg_pool2d(head(maps), 2**halvings).flatten(1)
            patches.append(_PATCH_GAIN * logits.to(whole.dtype))
        return torch.stack([whole.unsqueeze(1).expand_as(patches[0]), *patches], 1)
