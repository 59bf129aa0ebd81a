"""Keeps a GAN from forgetting the classes or sites whose real images are gone."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from lightning_decgan.gan.ema import averaged_copy
from lightning_decgan.gan.sampling import Sampling

_MOST_SHARE = 0.5  # of a batch, so that the remaining images keep being learnt


class Replay:
    """Replaces some images of each batch by those that a frozen copy of the generator draws of the absent classes.

    A GAN without a `class_table` cannot be asked for those, so it is told of absent sites instead. Its copy draws from
    all that it has learned, so only a part of these images looks like the absent ones.

    Attributes:
        shares: the absent classes, each with its share of all samples.
    """

    def __init__(self) -> None:
        self.shares: dict[int, float] = {}
        self._generators: dict[int, nn.Module] = {}  # for each absent class, the generator from when it went missing

    def follow(self, gan: Sampling, shares: Mapping[int, float]) -> None:
        """Set the absent classes, and freeze a copy of the generator if any of them is new."""
        generators = {label: self._generators[label] for label in shares if label in self._generators}
        if new := [label for label in shares if label not in generators]:
            frozen = averaged_copy(gan.generator if gan.ema_generator is None else gan.ema_generator).eval()
            generators |= dict.fromkeys(new, frozen)
        self.shares, self._generators = dict(shares), generators

    @torch.no_grad()
    def mix(self, gan: Sampling, images: Tensor, labels: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return a batch of the same size in which the absent classes have their share, but at most half."""
        if not self.shares:
            return images, labels
        count = int(len(images) * min(sum(self.shares.values()), _MOST_SHARE) + torch.rand((), device="cpu"))
        classes, chances = [*self.shares], torch.tensor([*self.shares.values()], device="cpu")
        drawn = [classes[index] for index in chances.multinomial(count, replacement=True).tolist()] if count else []
        is_in_range = images.abs().max() <= 1  # samples other than pictures may have any values
        images, start = images.clone(), 0
        labels = None if labels is None else labels.clone()
        for generator in dict.fromkeys(self._generators[label] for label in drawn):
            own = [label for label in drawn if self._generators[label] is generator]
            rows = slice(start, start + len(own))
            start = rows.stop
            if labels is not None and gan.class_table is not None:
                labels[rows] = labels.new_tensor(own)
            elif labels is not None and labels.ndim == 1 and gan.num_classes:  # this site may lack some classes
                labels[rows] = torch.randint_like(labels[rows], gan.num_classes)
            conditions = None if labels is None else labels[rows]
            arguments = gan._arguments_for(generator, gan.sample_latent(len(own)), conditions)
            drawn_images = generator(*arguments)
            images[rows] = torch.where(is_in_range, drawn_images.clamp(-1, 1), drawn_images)
        return images, labels
