"""Whether a generator copies its training images: how near samples lie to them, compared with held-out real images."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class Memorization:
    """How near generated and held-out real images lie to the training images in feature space.

    Attributes:
        distances: Of each generated image to its k nearest training images, ``(n, k)``, ascending.
        neighbors: Which training images these are, ``(n, k)``.
        held_out_distances: The same for held-out images, ``(m, k)``.
        held_out_neighbors: ``(m, k)``.
        held_out_rows: Which held-out images were taken, ``(m,)``.
        training_images: How many there are.
    """

    distances: Tensor
    neighbors: Tensor
    held_out_distances: Tensor
    held_out_neighbors: Tensor
    held_out_rows: Tensor
    training_images: int

    @property
    def numbers(self) -> dict[str, float | int]:
        """The comparison in numbers.

        ``ratio`` is the median distance of samples over that of held-out images: about 1 for new images, towards 0 for
        copies. ``nearer`` is the probability that a sample is nearer to the training images than a held-out image is:
        about 0.5 for new images, 1 for copies. ``z`` is the same as the statistic of a rank-sum test, below -3 for
        copies. ``share_below_1_percent`` is the share of samples as near as the nearest 1 % of held-out images.
        """
        from scipy.stats import mannwhitneyu, ranksums

        own, held_out = self.distances[:, 0], self.held_out_distances[:, 0]
        median, held_out_median = float(own.median()), float(held_out.median())
        return {
            "samples": len(own),
            "held_out_images": len(held_out),
            "training_images": self.training_images,
            "median_distance": median,
            "held_out_median_distance": held_out_median,
            "ratio": median / held_out_median if held_out_median else float("nan"),
            "nearer": float(mannwhitneyu(held_out, own).statistic) / (len(own) * len(held_out)),
            "z": float(ranksums(own, held_out).statistic),
            "share_below_1_percent": float((own <= held_out.quantile(0.01)).double().mean()),
        }


def check_memorization(
    generated: Tensor, training: Tensor, held_out: Tensor, *, neighbors: int = 3, seed: int = 0
) -> Memorization:
    """Compare the distances of generated images to the training images with those of held-out real images.

    Args:
        generated: Finite features ``(n, d)`` of generated images.
        training: Those of the training images.
        held_out: Those of real images that were not trained on.
        neighbors: How many nearest training images to find for each.
        seed: Chooses the held-out images, if there are more than generated ones.

    Example:
        >>> generator = torch.Generator().manual_seed(0)
        >>> training, held_out = torch.randn(200, 4, generator=generator), torch.randn(50, 4, generator=generator)
        >>> copies = check_memorization(training[:50], training, held_out).numbers
        >>> round(copies["ratio"], 6), copies["nearer"], copies["z"] < -8
        (0.0, 1.0, True)

    Source: Meehan et al., AISTATS 2020, section 3, here over the whole feature space.
    """
    from sklearn.neighbors import NearestNeighbors

    search = NearestNeighbors(n_neighbors=neighbors).fit(training)
    order = torch.randperm(len(held_out), generator=torch.Generator().manual_seed(seed), device="cpu")
    rows = order[: len(generated)].sort().values
    distances, nearest = map(torch.from_numpy, search.kneighbors(generated))
    held_out_distances, held_out_nearest = map(torch.from_numpy, search.kneighbors(held_out[rows]))
    return Memorization(distances, nearest, held_out_distances, held_out_nearest, rows, len(training))
