"""Images as the DataModules hand them out: tensors in [-1, 1]."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.utils.data import Dataset


class InMemoryImages(Dataset[tuple[Tensor, Tensor]]):
    """Images and labels in memory.

    Args:
        images: ``(n, c, h, w)``: ``float32`` in [-1, 1], or ``uint8``, scaled when it is read.
        labels: ``(n,)`` ``int64``.

    Example:
        >>> images = InMemoryImages(torch.full((1, 1, 8, 8), 255, dtype=torch.uint8), torch.tensor([3]))
        >>> images[0][0].max()
        tensor(1.)
    """

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images = images
        self.labels = labels

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int | list[int] | Tensor) -> tuple[Tensor, Tensor]:
        images = self.images[index]
        return images / 127.5 - 1 if images.dtype == torch.uint8 else images, self.labels[index]

    def __getitems__(self, indices: list[int]) -> list[tuple[Tensor, Tensor]]:
        """Read a batch at once: a DataLoader asks for this where it exists."""
        return list(zip(*self[indices], strict=True))


@contextmanager
def one_thread() -> Iterator[None]:
    """Let torch compute in one thread: in each thread of a pool it would start as many more as there are cores."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
