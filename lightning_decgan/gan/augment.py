"""Differentiable augmentation, against discriminators that learn a small data set by heart.

Real and generated images are changed alike, each image by random numbers of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor


def brightness(images: Tensor) -> Tensor:
    """``x_i + u_i``, ``u_i ~ U[-1/2, 1/2]``: a number added to each image (Zhao et al. 2020)."""
    return images + _uniform(images, -0.5, 0.5)


def saturation(images: Tensor) -> Tensor:
    """``m + u_i (x_i - m)``, ``u_i ~ U[0, 2]``, with ``m`` each pixel's mean over its channels (Zhao et al. 2020)."""
    grey = images.mean(1, keepdim=True)
    return grey + (images - grey) * _uniform(images, 0.0, 2.0)


def contrast(images: Tensor) -> Tensor:
    """``m_i + u_i (x_i - m_i)``, ``u_i ~ U[1/2, 3/2]``, with ``m_i`` the mean of the image (Zhao et al. 2020)."""
    mean = images.mean((1, 2, 3), keepdim=True)
    return mean + (images - mean) * _uniform(images, 0.5, 1.5)


def color(images: Tensor) -> Tensor:
    """``contrast(saturation(brightness(x)))`` (Zhao et al. 2020)."""
    return contrast(saturation(brightness(images)))


def translation(images: Tensor) -> Tensor:
    """``x_i[r - s, c - t]``, ``s, t`` uniform on the whole pixels up to an eighth of the size either way.

    What is uncovered is zero (Zhao et al. 2020).
    """
    (rows, columns), (height, width) = _positions(images), images.shape[2:]
    down, right = (_integers(images, -int(size / 8 + 0.5), int(size / 8 + 0.5)) for size in (height, width))
    rows, columns = (rows - down + 1).clamp(0, height + 1), (columns - right + 1).clamp(0, width + 1)
    samples = torch.arange(len(images), device=images.device).view(-1, 1, 1)
    padded = F.pad(images, (1, 1, 1, 1)).permute(0, 2, 3, 1)  # the border is what comes in
    return padded[samples, rows, columns].permute(0, 3, 1, 2)


def cutout(images: Tensor) -> Tensor:
    """``x_i (1 - M_i)``, with ``M_i`` one on a rectangle of half the height and width, uniformly placed.

    It may lie partly outside of the image (DeVries & Taylor 2017, arXiv:1708.04552; half the size: Zhao et al. 2020).
    """
    rows, columns = _positions(images)
    inside = []
    for positions, size in zip((rows, columns), images.shape[2:], strict=True):
        length = int(size / 2 + 0.5)
        start = _integers(images, 0, size - 1 + (1 - length % 2)) - length // 2
        inside.append((positions >= start) & (positions < start + length))
    return images * ~(inside[0] & inside[1]).unsqueeze(1)


def mirror_half(images: Tensor) -> Tensor:
    """Flip each image from left to right with probability 1/2. This is for real images alone: it enlarges the data."""
    if images.ndim != 4:
        raise ValueError(f"mirror needs images (n, C, H, W), found the shape {tuple(images.shape)}")
    return torch.where(_uniform(images, 0.0, 1.0) < 0.5, images.flip(3), images)


AUGMENTATIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "color": color,
    "translation": translation,
    "cutout": cutout,
    "brightness": brightness,
    "saturation": saturation,
    "contrast": contrast,
}
"""By name; ``color`` is the last three."""


class DiffAugment:
    """Changes real and generated images at random before the discriminator sees them. Gradients pass through it.

    Args:
        policy: Names of :data:`AUGMENTATIONS` in the order of application, separated by commas or in a list.

    Source: Zhao et al. 2020, arXiv:2006.10738, with the ranges of its section 4.

    Example:
        >>> DiffAugment("translation,cutout")(torch.zeros(2, 1, 8, 8)).shape
        torch.Size([2, 1, 8, 8])
    """

    def __init__(self, policy: str | Sequence[str] = "color,translation,cutout") -> None:
        names = [name.strip() for name in (policy.split(",") if isinstance(policy, str) else policy)]
        if not names or not set(names) <= AUGMENTATIONS.keys():
            raise ValueError(f"augment must be names of {', '.join(AUGMENTATIONS)}, found {policy!r}")
        self.policy = ",".join(names)

    def __call__(self, images: Tensor) -> Tensor:
        """Change images ``(n, C, H, W)``."""
        for name in self.policy.split(","):
            images = AUGMENTATIONS[name](images)
        return images


def _uniform(images: Tensor, low: float, high: float) -> Tensor:
    """One number an image, shaped to multiply it."""
    return low + (high - low) * torch.rand(len(images), 1, 1, 1, device=images.device, dtype=images.dtype)


def _integers(images: Tensor, lowest: int, highest: int) -> Tensor:
    """One random integer for each image, both ends included, shaped ``(n, 1, 1)``."""
    return torch.randint(lowest, highest + 1, (len(images), 1, 1), device=images.device)


def _positions(images: Tensor) -> tuple[Tensor, Tensor]:
    """The rows ``(1, H, 1)`` and columns ``(1, 1, W)`` of an image."""
    height, width = images.shape[2:]
    rows = torch.arange(height, device=images.device).view(1, height, 1)
    return rows, torch.arange(width, device=images.device).view(1, 1, width)
