"""Scikit-learn's handwritten digits, which are installed with this package."""

from __future__ import annotations

from typing import Any

import torch
from torch.nn import functional

from lightning_decgan.data.base import ImageDataModule
from lightning_decgan.data.images import InMemoryImages


class DigitsDataModule(ImageDataModule):
    """1,797 grey images of 8 x 8 pixels in ten classes; a larger ``image_size`` enlarges them.

    Args:
        batch_size, image_size, validation_fraction, **settings: See :class:`ImageDataModule`.

    Example:
        >>> digits = DigitsDataModule(batch_size=32)
        >>> digits.setup()
        >>> images, labels = next(iter(digits.train_dataloader()))
        >>> images.shape, images.min().item(), images.max().item(), labels.dtype
        (torch.Size([32, 1, 8, 8]), -1.0, 1.0, torch.int64)

    Source:
        E. Alpaydin and C. Kaynak, "Optical Recognition of Handwritten Digits", UCI Machine Learning Repository, 1998.
    """

    name = "digits"
    channels = 1
    num_classes = 10
    class_names = tuple("0123456789")

    def __init__(
        self, batch_size: int = 64, image_size: int = 8, validation_fraction: float = 0.2, **settings: Any
    ) -> None:
        super().__init__(batch_size, image_size, validation_fraction, **settings)

    def load(self) -> InMemoryImages:
        """Return all digits."""
        from sklearn.datasets import load_digits  # takes half a second to import

        digits = load_digits()
        images = torch.from_numpy(digits.images).float().unsqueeze(1) / 8 - 1  # ink is counted from 0 to 16
        if self.image_size != 8:
            images = functional.interpolate(images, (self.image_size, self.image_size), mode="bicubic", antialias=True)
        return InMemoryImages(images.clamp(-1, 1), torch.from_numpy(digits.target).long())
