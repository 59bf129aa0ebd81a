"""`decgan evaluate --memorization`: does a generator copy training images?"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from lightning_decgan.gan_trainer.drawing.pictures import Rows, draw_rows
from lightning_decgan.gan_trainer.drawn import drawn_batches
from lightning_decgan.metrics import check_memorization, real_features

if TYPE_CHECKING:
    from lightning_decgan.data import ImageDataModule
    from lightning_decgan.gan import DecentralizedGANModule

PICTURED, NEIGHBORS = 8, 3
"""Images in each half of the picture, and training images beside each."""


def find_copies(
    model: DecentralizedGANModule,
    data: ImageDataModule,
    network: Any,
    real: Tensor,
    fake: Tensor,
    path: Path,
    part: str = "validation",
    seed: int = 0,
    labels: Tensor | None = None,
    mirror: bool = False,
) -> dict[str, Any] | None:
    """Compares samples with the training images nearest to them, and draws the nearest of all.

    Held-out real images are drawn beside them: how near they come is what "near" has to be compared with.

    Args:
        model: as it was when `fake` was made.
        data: whose training images are searched.
        network: the feature network.
        real: features of the held-out images, in the order of the data set.
        fake: features of the samples, of `features_of_samples` with the same `seed` and `labels`.
        path: of the picture.
        part: which images are held out, "validation" or "test".
        seed: of the latent points, and of which held-out images are taken.
        labels: the samples' classes.
        mirror: search the mirror images of the training images too. They are numbered after the originals, as in
            `real_features`, from which `real` then comes with `mirror=True`.

    Returns:
        The numbers of `lightning_decgan.metrics.Memorization`, the picture's path, and the samples that it shows; None
        if images are not finite, the generator having diverged.
    """
    if not torch.isfinite(fake).all():
        return None
    training = real_features(data, network, "train", mirror=mirror)
    found = check_memorization(fake, training, real, neighbors=NEIGHBORS, seed=seed)
    numbers, train_images, held_out = found.numbers, data.train_dataset, data.part(part)

    def rows(title: str, images: list[Tensor], nearest: Tensor, distances: Tensor) -> Rows:
        beside = [
            torch.stack([image, *(_image(train_images, int(row)) for row in rows)])
            for image, rows in zip(images, nearest, strict=True)
        ]
        labels = [f"{distance:.3g}" for distance in distances[:, 0]]
        return Rows(torch.stack(beside), labels, ["image", "nearest", "2nd", "3rd"], title)

    own, others = (each[:, 0].argsort()[:PICTURED] for each in (found.distances, found.held_out_distances))
    samples: dict[int, Tensor] = {}
    first = 0
    for batch in drawn_batches(model, len(fake), seed, labels=labels):
        samples |= {row: batch[row - first].cpu() for row in own.tolist() if first <= row < first + len(batch)}
        first += len(batch)
    picture = _draw(
        path,
        f"{numbers['ratio']:.2f} x as far from training images as held-out images (median), z = {numbers['z']:.1f}",
        rows(
            f"the nearest of {len(fake)} samples",
            [samples[row] for row in own.tolist()],
            found.neighbors[own],
            found.distances[own],
        ),
        rows(
            f"the nearest of {len(found.held_out_rows)} held-out images",
            [_image(held_out, int(found.held_out_rows[row])) for row in others],
            found.held_out_neighbors[others],
            found.held_out_distances[others],
        ),
        footing=f"{data.name}, {found.training_images} training images; distances in features of {network.name}",
    )
    pairs = zip(own.tolist(), found.neighbors[own].tolist(), found.distances[own].tolist(), strict=True)
    nearest = [{"sample": row, "training_images": images, "distances": distances} for row, images, distances in pairs]
    return {"features": network.name, **numbers, "picture": picture, "nearest": nearest}


def _image(images: Any, row: int) -> Tensor:
    """The image of a row of features; the rows after the last image are the mirror images."""
    image = images[row % len(images)][0]
    return image if row < len(images) else image.flip(-1)


def _draw(path: Path, *rows: Any, **settings: Any) -> str | None:
    """Draws rows; where that cannot be written the numbers stay, which have taken minutes."""
    try:
        draw_rows(path, *rows, **settings)
    except OSError as error:
        warnings.warn(f"{path} cannot be written ({error.strerror}); --picture says where to draw", stacklevel=2)
        return None
    return str(path)
