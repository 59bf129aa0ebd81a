"""The numbered samples of a model. A seed and a number mean one picture, however many are drawn."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.callbacks.sample_grid import VISIBLE_SIDE_PIXELS
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan.sampling import seeded
from lightning_decgan.utils.errors import UsageError

BATCH_SIZE = 256
"""So many samples have one seed for their latents."""

_MOST_BATCHES = 2**20
_MOST_PICTURE_PIXELS = 100_000_000  # of all frames together; drawing so many takes about 3 GB
# The generator always gets this many latents, so that neither its own noise nor its rounding depends on the count.
_AT_A_TIME = 32


def drawn_batches(
    model: DecentralizedGANModule,
    samples: int,
    seed: int = 0,
    *,
    ema: bool = True,
    labels: Tensor | int | None = None,
    truncation: float = 1.0,
) -> Iterator[Tensor]:
    """Yield the images of a model, at most 256 at a time.

    Args:
        model: a GAN.
        samples: images in all.
        seed: of the latent points.
        ema: draw from the averaged generator.
        labels: of a conditional GAN: the classes (samples,), or one class for all; None: all in turn.
        truncation: as for `truncated`.

    Yields:
        (n, C, H, W) with values in [-1, 1], on the model's device.
    """
    has_own_sampling = getattr(model.sample, "__func__", None) is not DecentralizedGANModule.sample
    has_own_sampling = has_own_sampling or not isinstance(latents_of(model, seed, batch=0), Tensor)
    if has_own_sampling and truncation != 1:
        raise UsageError(
            f"--truncation needs plain latents, found {type(model).__name__}, which samples in its own way"
        )
    labels = model.classes_in_turn(samples) if labels is None else labels
    for number, first in enumerate(range(0, samples, BATCH_SIZE)):
        count = min(BATCH_SIZE, samples - first)
        if has_own_sampling:
            wanted = _some(labels, first, BATCH_SIZE)
            yield model.sample(BATCH_SIZE, seed=seed * _MOST_BATCHES + number, ema=ema, labels=wanted)[:count]
            continue
        with seeded(seed * _MOST_BATCHES + number, model._sampling_device):
            latents = truncated(model, model.sample_latent(BATCH_SIZE), truncation)
            parts = [
                model.render(latents[at : at + _AT_A_TIME], labels=_some(labels, first + at, _AT_A_TIME), ema=ema)
                for at in range(0, count, _AT_A_TIME)
            ]
        yield torch.cat(parts)[:count]


def draw(model: DecentralizedGANModule, samples: int, **how: Any) -> Tensor:
    """Return all images of `drawn_batches`, on the CPU."""
    return torch.cat([batch.cpu() for batch in drawn_batches(model, samples, **how)])


def check_picture_size(model: DecentralizedGANModule, images: int, options: str) -> None:
    """Raise a UsageError if so many images are too large for one picture. `options` names what makes them fewer."""
    height, width = model.sample(1, seed=0, ema=True, labels=model.classes_in_turn(1)).shape[-2:]
    most = max(1, _MOST_PICTURE_PIXELS // max(height * width, VISIBLE_SIDE_PIXELS**2))
    if images > most:
        raise UsageError(
            f"a picture holds at most {most:,} images of {width} x {height} pixels, found {images:,}; lower {options}"
        )


def latents_of(model: DecentralizedGANModule, seed: int, batch: int) -> Tensor:
    """Return the latents of the 256 samples in one of the batches that `drawn_batches` yields."""
    with seeded(seed * _MOST_BATCHES + batch, model._sampling_device):
        return model.sample_latent(BATCH_SIZE)


def truncated(model: DecentralizedGANModule, latents: Tensor, psi: float) -> Tensor:
    """Move latents towards their mean: `mean + psi * (latent - mean)`. Below 1, samples get more typical and alike.

    Source: Karras et al. 2019, "A Style-Based Generator Architecture for Generative Adversarial Networks"
    (arXiv:1812.04948), appendix B. There it is applied after a mapping network, which these generators lack.
    """
    if psi == 1:
        return latents
    is_standard_normal = type(model).sample_latent is DecentralizedGANModule.sample_latent
    mean = 0.0 if is_standard_normal else latents_of(model, seed=0, batch=0).mean(0)
    return mean + psi * (latents - mean)


def _some(labels: Tensor | int | None, first: int, count: int) -> Tensor | int | None:
    """Return the classes of `count` samples from `first` on. Beyond the last sample, its class is repeated."""
    if not isinstance(labels, Tensor):
        return labels
    return labels[torch.arange(first, first + count, device="cpu").clamp_(max=len(labels) - 1)]
