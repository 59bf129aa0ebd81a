"""Groups of similar images, as classes for a GAN whose images have no labels."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.data import default_collate

from lightning_decgan.data.images import one_thread
from lightning_decgan.utils.terminal import with_progress

_SAMPLE = 8192
_THUMBNAIL = 14
_PASSES, _CORRECTIONS = 60, 10


class Grouping:
    r"""Tells to which group of similar images an image belongs.

    The groups are those of k-means, among thumbnails x of one brightness, but of nearly equal size, so that a GAN can
    draw them equally often. A group that is too large gets a handicap h:

    .. math::
        g(x) = \arg\min_k \; \|x - c_k\|^2 + h_k, \qquad c_k = \text{mean of group } k

    Workers that have the same images find the same groups by themselves.

    Example:
        >>> images = torch.eye(4).repeat(2, 1).view(8, 1, 2, 2)
        >>> Grouping(images, 4)(images).bincount()
        tensor([2, 2, 2, 2])

    Source: the idea of Liu et al. 2020, "Diverse Image Generation via Self-Conditioned GANs" (arXiv:2006.10728), who
    group images by the discriminator's features, again and again while it trains.
    """

    def __init__(self, images: Tensor, groups: int) -> None:
        points = _thumbnails(images)
        self._centers = points[torch.linspace(0, len(points) - 1, groups, device="cpu").long()]
        self._handicaps = torch.zeros(groups, dtype=points.dtype, device="cpu")
        for _ in range(_PASSES):
            distances = self._distances(points)
            step = 0.1 * distances.amin(1).mean()
            for _ in range(_CORRECTIONS):
                members = functional.one_hot((distances + self._handicaps).argmin(1), groups).to(points.dtype)
                sizes = members.sum(0)
                self._handicaps += step * (sizes * groups / len(points) - 1).clamp(max=1)
            means = members.T @ points / sizes.clamp(min=1).unsqueeze(1)
            self._centers = torch.where(sizes.unsqueeze(1) > 0, means, self._centers)
        for tensor in vars(self).values():
            tensor.share_memory_()  # with loader processes, for when the groups of others are taken over

    def __call__(self, images: Tensor) -> Tensor:
        """The groups of images, ``(n,)`` ``int64``."""
        return (self._distances(_thumbnails(images)) + self._handicaps.to(images.device)).argmin(1)

    @property
    def version(self) -> int:
        """A number that grows whenever other groups are loaded."""
        return self._centers._version + self._handicaps._version

    def collate(self, samples: list[Any]) -> tuple[Tensor, Tensor]:
        """A batch for a DataLoader, with the groups of the images in the place of their labels."""
        images, *_ = default_collate(samples)
        return images, self(images)

    def _distances(self, points: Tensor) -> Tensor:
        return torch.cdist(points, self._centers.to(points.device)).square()


def _thumbnails(images: Tensor) -> Tensor:
    # In double precision, or machines that round differently would find different groups.
    small = functional.adaptive_avg_pool2d(images.double() + 1, _THUMBNAIL)
    return functional.normalize(small.flatten(1))


def learn_groups(images: Any, groups: int) -> Grouping:
    """The groups of a data set, learned from up to 8,192 images that are spread evenly over it."""
    rows = np.linspace(0, len(images) - 1, min(len(images), _SAMPLE)).astype(int).tolist()

    def shrink(row: int) -> Tensor:  # one after another: all of them in full size may be gigabytes
        return functional.adaptive_avg_pool2d(images[row][0].double(), _THUMBNAIL)

    images[rows[0]]  # opens the files of a data set once, and not once in each thread
    with one_thread(), ThreadPoolExecutor() as pool:  # large pictures take minutes to read
        small = list(with_progress(pool.map(shrink, rows), len(rows), "grouping images"))
    return Grouping(torch.stack(small), groups)
