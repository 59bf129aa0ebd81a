"""What the networks of this package have in common. A subclass says which layers it has."""

from __future__ import annotations

from collections.abc import Callable
from typing import override

import torch
from torch import Tensor, nn

from lightning_decgan.gan.networks.layers import LabelledModule, LabelledSequential, ProjectionHead
from lightning_decgan.gan.networks.memory_format import channels_last, may_put_channels_last
from lightning_decgan.utils.checks import check_integer


class _ImageNetwork(nn.Module):
    _channels_last_on_a_cpu = False

    def __init__(self, channels: int, image_size: int, num_classes: int | None) -> None:
        super().__init__()
        self.channels = check_integer("channels", channels, 1)
        self.image_size = check_integer("image_size", image_size, 1)
        self.num_classes = None if num_classes is None else check_integer("num_classes", num_classes, 1)

    def _check_labels(self, labels: Tensor | None) -> None:
        if (labels is None) != (self.num_classes is None):
            found = "none" if labels is None else "some"
            raise ValueError(
                f"{type(self).__name__} with num_classes={self.num_classes} was called with {found} labels"
            )


class ImageGenerator(_ImageNetwork):
    """Latents ``(n, latent_dim)`` and classes ``(n,)`` to images ``(n, channels, image_size, image_size)`` in [-1, 1].

    A subclass sets ``layers``. Without ``num_classes`` it is called without classes.

    Example:
        >>> class Flat(ImageGenerator):
        ...     def __init__(self):
        ...         super().__init__(latent_dim=2, channels=1, image_size=4, num_classes=None)
        ...         self.layers = LabelledSequential(nn.Linear(2, 16), nn.Unflatten(1, (1, 4, 4)), nn.Tanh())
        >>> Flat()(torch.zeros(3, 2)).shape
        torch.Size([3, 1, 4, 4])
    """

    layers: LabelledSequential

    def __init__(self, latent_dim: int, channels: int, image_size: int, num_classes: int | None) -> None:
        super().__init__(channels, image_size, num_classes)
        self.latent_dim = check_integer("latent_dim", latent_dim, 1)

    @override
    def forward(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        self._check_labels(labels)
        return self._draw(latent, labels)

    def _draw(self, latent: Tensor, conditions: Tensor | None) -> Tensor:
        """Run the layers. Where it pays, the first feature maps get their channels last, and the others follow."""
        if not may_put_channels_last(self, latent, self._channels_last_on_a_cpu):
            return self.layers(latent, conditions).contiguous()
        maps = latent
        for layer in self.layers:
            was_flat = maps.ndim != 4
            maps = layer(maps, conditions) if isinstance(layer, LabelledModule) else layer(maps)
            if was_flat and maps.ndim == 4:
                maps = maps.contiguous(memory_format=torch.channels_last)
        return maps.contiguous()


class ImageDiscriminator(_ImageNetwork):
    """Images ``(n, channels, image_size, image_size)`` and classes ``(n,)`` to logits ``(n,)``; above 0 means real.

    A subclass sets ``layers``, from images to feature vectors, and ``head``, from these to logits.
    """

    layers: nn.Sequential
    head: ProjectionHead

    @override
    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        self._check_input(images, labels)
        if may_put_channels_last(self, images, self._channels_last_on_a_cpu):
            images = channels_last(images)
        return self.head(self.layers(images), labels)

    def _check_input(self, images: Tensor, labels: Tensor | None) -> None:
        self._check_labels(labels)
        if images.shape[1:] != (self.channels, self.image_size, self.image_size):  # pooling would take any size
            valid = f"(n, {self.channels}, {self.image_size}, {self.image_size})"
            raise ValueError(f"images must be {valid}, found {tuple(images.shape)}")


def draw_weights(layer: nn.Module, draw: Callable[[Tensor], Tensor]) -> None:
    """Fill a layer's weight, or a head's embedding of the classes, by ``draw``; a bias becomes 0."""
    if isinstance(layer, nn.Linear | nn.Conv2d | nn.ConvTranspose2d):
        draw(layer.weight)
        if layer.bias is not None:
            nn.init.zeros_(layer.bias)
    elif isinstance(layer, ProjectionHead) and layer.embedding is not None:
        draw(layer.embedding.weight)


def halved_sizes(image_size: int) -> list[int]:
    """The sizes of the feature maps: that of the image, halved, rounded down, until 4 to 7 pixels are left.

    Example:
        >>> halved_sizes(28)
        [28, 14, 7]
    """
    sizes = [check_integer("image_size", image_size, 8)]
    while sizes[-1] >= 8:
        sizes.append(sizes[-1] // 2)
    return sizes
