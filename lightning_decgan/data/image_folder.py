"""A folder of images."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lightning_decgan.compat.lightning_api import rank_zero_warn
from lightning_decgan.data.base import ImageDataModule, check_channels, check_partition_labels
from lightning_decgan.data.folder.contents import Contents
from lightning_decgan.data.folder.sources import open_source
from lightning_decgan.data.images import InMemoryImages

MOST_UNREADABLE = 100
"""Files in a row that are passed over, if they have gone or were damaged while the run trains."""


class FolderImages(Dataset[tuple[Tensor, int]]):
    """The images of a folder, read when they are asked for."""

    is_random = False
    """So a resumed run need not read again what it has trained on."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self.paths, self.labels = contents.paths, contents.labels.tolist()

    def __len__(self) -> int:
        return len(self.paths)

    def _read(self, index: int) -> Tensor:
        pixels = torch.frombuffer(bytearray(self._contents.read(index)), dtype=torch.uint8)
        return pixels.view(self._contents.channels, self._contents.image_size, -1) / 127.5 - 1

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        """An image and its label; those of the next file where this one cannot be read."""
        if not -len(self) <= index < len(self):
            raise IndexError(index)
        for other in range(index, index + MOST_UNREADABLE):
            other %= len(self)
            try:
                return self._read(other), self.labels[other]
            except ValueError as error:
                warnings.warn(f"{error}; the next one takes its place", stacklevel=2)
        raise ValueError(f"{MOST_UNREADABLE} images one after another cannot be read, from {self.paths[index]} on")


class ImageFolderDataModule(ImageDataModule):
    """The images in a folder, or in a zip or tar of one, center-cropped and resized.

    It warns of images that it leaves out and of what it has guessed; :meth:`describe` lists all of that.

    Args:
        root: The folder or the archive.
        channels: 1 for grey, 3 for RGB.
        labels: True finds classes in sub-folders or in a table, and False gives none. ``"folders"`` takes the
            sub-folders, whatever their names. ``"breed"``, ``"train.csv"`` or ``"train.csv:breed"`` names a column, a
            table or both, and ``"cat+dog"`` one-hot columns.
        name: What the data is called; None: the folder's name.
        value_range: The numbers that are black and white in all files of more than 8 bits, such as ``(0, 4095)``;
            None: chosen from their values.
        background: The colour under transparent pixels; None: white, or black if most images would vanish on white.
        encoding: The code page of tables that are not UTF-8 or UTF-16, such as ``"cp1250"``; None: it is guessed.
        ignore_case: Whether "Cat" and "cat" are one class; None: in a table they are, but single letters are not.
        class_order: The classes are sorted by name; ``[1, 0]`` puts the second of them first.
        **settings: See :class:`ImageDataModule`.

    Raises:
        FileNotFoundError: If there is no image.
        ValueError: If no image can be read, the folder is past a limit, ``labels`` names what gives no classes, or many
            images lie beside the folders of the classes.

    Example:
        >>> ImageFolderDataModule("photos", image_size=32).class_names  # doctest: +SKIP
        ('cats', 'dogs')
    """

    def __init__(
        self,
        root: str | os.PathLike[str],
        *,
        channels: int = 3,
        labels: bool | str = True,
        name: str | None = None,
        value_range: Sequence[float] | None = None,
        background: str | None = None,
        encoding: str | None = None,
        ignore_case: bool | None = None,
        class_order: Sequence[int] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        self.channels = check_channels(channels)
        self.root = Path(root).expanduser().absolute()
        self.name = re.sub(r"\W+", "_", name or self.root.name).lower()
        source = open_source(self.root)
        self._contents = Contents(
            source, self.image_size, self.channels, labels, value_range, background, encoding, ignore_case
        )
        if self._contents.beside:
            raise ValueError(
                f"root has images both in sub-folders and beside them, found {self._contents.beside} beside them in"
                f" {self.root}: put every image into the folder of its class, or set labels=False, or"
                ' labels="folders" to leave those out'
            )
        if class_order is not None:
            self._contents.order_classes(class_order)
        self.class_names = self._contents.class_names
        self.num_classes = None if self.class_names is None else len(self.class_names)
        for warning in self._contents.warnings:
            rank_zero_warn(warning)
        check_partition_labels(self)

    def describe(self) -> list[str]:
        """What is in the folder, how it is read, and which files are left out and why: lines for a terminal."""
        return self._contents.describe()

    def load(self) -> InMemoryImages | FolderImages:
        """Return all images in the order of their sorted ``paths``."""
        contents = self._contents
        pixels, twins = contents.pixels(), contents.twins()
        labels = torch.from_numpy(contents.labels)
        images = FolderImages(contents) if pixels is None else InMemoryImages(torch.from_numpy(pixels), labels)
        vars(images).update(paths=contents.paths, twins=twins if (twins != np.arange(len(twins))).any() else None)
        return images

    def prepare_data(self) -> None:
        """Read the images; Lightning calls this on one worker of each machine, before the others want them."""
        self.load()

    @property
    def same_for_all(self) -> list[str]:
        """The classes, and the range of values: machines with different files may find different ones."""
        value_range = self._contents.look.value_range
        scaled = ["data.value_range=[{:g},{:g}]".format(*value_range)] if value_range else []
        return [] if self._may_differ else super().same_for_all + scaled
