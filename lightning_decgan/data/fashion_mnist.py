"""Fashion-MNIST, read from its four files."""

from __future__ import annotations

import gzip
import os
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from lightning_decgan.data.base import ImageDataModule
from lightning_decgan.data.images import InMemoryImages

SYSTEM_FOLDER = Path("/usr/share/datasets/fashion-mnist")
"""Where Debian's package dataset-fashion-mnist has the files."""

_LARGEST_FILE_BYTES = 64 * 2**20


class FashionMNISTDataModule(ImageDataModule):
    """60,000 grey images of 28 x 28 pixels of ten kinds of clothes, and 10,000 test images.

    Args:
        root: The folder with the four ``*-ubyte`` files, plain or with ``.gz``; None: that of Debian's package
            dataset-fashion-mnist.
        batch_size, image_size, validation_fraction, **settings: See :class:`ImageDataModule`.

    Source: Xiao et al. 2017, arXiv:1708.07747. MIT licence.
    """

    name = "fashion_mnist"
    channels = 1
    num_classes = 10
    class_names = ("t_shirt", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "ankle_boot")

    def __init__(
        self,
        root: str | os.PathLike[str] | None = None,
        batch_size: int = 64,
        image_size: int = 28,
        validation_fraction: float = 1 / 12,
        **settings: Any,
    ) -> None:
        super().__init__(batch_size, image_size, validation_fraction, **settings)
        root = SYSTEM_FOLDER if root is None else Path(root).expanduser().absolute()
        # Found at once, so that a missing file is an error before any worker starts.
        self._train = _find(root, "train-images-idx3-ubyte"), _find(root, "train-labels-idx1-ubyte")
        self._test = _find(root, "t10k-images-idx3-ubyte"), _find(root, "t10k-labels-idx1-ubyte")

    def load(self) -> InMemoryImages:
        """Return the 60,000 images for training and validation."""
        return self._read(*self._train)

    def load_test(self) -> InMemoryImages:
        """Return the 10,000 test images."""
        return self._read(*self._test)

    def _read(self, image_path: Path, label_path: Path) -> InMemoryImages:
        images, labels = torch.from_numpy(read_idx(image_path)), torch.from_numpy(read_idx(label_path))
        if images.shape != (len(labels), 28, 28) or labels.max() > 9:
            raise ValueError(f"{image_path} and {label_path} do not hold images of 28 x 28 pixels and their classes")
        images = images.unsqueeze(1)
        if self.image_size != 28:
            images = functional.interpolate(images, (self.image_size, self.image_size), mode="bicubic", antialias=True)
        return InMemoryImages(images, labels.long())


def _find(root: Path, name: str) -> Path:
    for folder in (root, root / "FashionMNIST" / "raw"):  # the latter is torchvision's place
        for path in (folder / f"{name}.gz", folder / name):
            if path.is_file():
                return path
    raise FileNotFoundError(
        f"root must have the files of Fashion-MNIST, found no {name}[.gz] in {root}: install Debian's package"
        " dataset-fashion-mnist, or let torchvision download them: data=torchvision data.name=FashionMNIST channels=1"
        " data.root=FOLDER data.download=true"
    )


def read_idx(path: Path) -> np.ndarray:
    """Read an idx file of bytes: 0, 0, 8, the number of dimensions, their sizes in 4 bytes each, the values."""
    try:
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            content = file.read(_LARGEST_FILE_BYTES)
        start = 4 + 4 * content[3]
        shape = np.frombuffer(content[4:start], ">u4").tolist()
        if content[:3] != b"\0\0\x08":
            raise ValueError("it does not begin with 00 00 08")
        return np.frombuffer(bytearray(content), np.uint8, offset=start).reshape(shape)
    except (OSError, EOFError, zlib.error, IndexError, ValueError) as error:
        raise ValueError(f"{path} is not an undamaged idx file: {error}") from error
