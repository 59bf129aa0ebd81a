"""Keeps the training images on the GPU, where a batch is one gather. Only its indices travel in each step.

The loader keeps its sampler and its data set, so the order of the images and all that reads them stay as on a CPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Subset, default_collate, get_worker_info

from lightning_decgan.data.groups import Grouping
from lightning_decgan.data.images import InMemoryImages

MOST_OF_FREE_MEMORY = 0.1
_GROUPED_AT_ONCE = 256


def fits_on(device: torch.device, images: Any) -> bool:
    """Whether these are a part of plain images in memory, for which a GPU has room to spare."""
    if device.type != "cuda" or type(images) is not Subset or type(images.dataset) is not InMemoryImages:
        return False
    free_bytes, _ = torch.cuda.mem_get_info(device)
    return images.dataset.images.nbytes <= MOST_OF_FREE_MEMORY * free_bytes


class _Samples(Sequence[Any]):
    """The samples of a batch, which are read only if somebody looks at them."""

    def __init__(self, images: Any, rows: list[int]) -> None:
        self._images = images
        self.rows = rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, place: Any) -> Any:
        return self._images[self.rows[place]]


class LazySubset(Subset[Any]):
    """A part of the images that tells `DeviceBatches` which rows a batch has. It serves any other loader too."""

    def __getitems__(self, indices: list[int]) -> Any:
        return _Samples(self.dataset, [self.indices[index] for index in indices])


class DeviceBatches:
    """A loader's `collate_fn` that takes the batches of a `LazySubset` from a copy of the images on a device.

    Args:
        images: all images. They are copied at the first batch, and again if they have been changed since.
        device: where the batches are needed.
        grouping: gives the labels, if groups take their place.
    """

    def __init__(self, images: InMemoryImages, device: torch.device, grouping: Grouping | None) -> None:
        self._images = images
        self._device = device
        self._grouping = grouping
        self._copy: InMemoryImages | None = None
        self._copied_version: tuple[int, ...] = ()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._images, self._device, self._grouping)

    def __call__(self, samples: Any) -> Sequence[Tensor]:
        """Return images and labels. Samples of another data set or in a loader process are collated on the CPU."""
        if not isinstance(samples, _Samples) or get_worker_info() is not None:
            return default_collate(samples) if self._grouping is None else self._grouping.collate(samples)
        # From pinned memory the host does not wait for the steps that the device has yet to run.
        rows = torch.tensor(samples.rows, device="cpu", pin_memory=self._device.type == "cuda")
        batch = self._on_device()[rows.to(self._device, non_blocking=True)]
        return [*batch] if self._grouping is None else batch  # the types that the two other ways give

    def _on_device(self) -> InMemoryImages:
        pixels, labels = self._images.images, self._images.labels
        version = id(pixels), pixels._version, id(labels), labels._version, getattr(self._grouping, "version", 0)
        if self._copy is None or version != self._copied_version:
            self._copy = None  # frees the former copy first
            copy = InMemoryImages(pixels.to(self._device), labels.to(self._device))
            if self._grouping is not None:
                parts = torch.arange(len(copy), device=self._device).split(_GROUPED_AT_ONCE)
                copy.labels = torch.cat([self._grouping(copy[rows][0]) for rows in parts])
            self._copy, self._copied_version = copy, version
        return self._copy
