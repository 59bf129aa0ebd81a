"""Lets data that the user's code splits by rank go on where it was, after the ranks have changed.

Such a loader can only be begun anew. So each worker reads past its part of what all have trained on. That is exact if
the ranks take samples in turn, and close if they take files in turn. A worker whose new data begins like its old data
has the same samples as before, and reads past what it has trained on itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from lightning_decgan.utils.checksum import checksum

_COMPARED_LEAVES = 4  # how many tensors or texts of a batch are compared
_DEPTH, _SEARCHED_PARTS = 4, 16  # how far into a batch, and into each of its containers, a tensor is looked for


class StreamPosition:
    """How far the workers have come in one pass through their data.

    Attributes:
        of_all: the samples that all workers with this data have drawn, if the others draw as many as this one.
        is_behind: whether this worker must `catch_up` before its next batch.
    """

    def __init__(self) -> None:
        self.of_all = 0
        self._batches = self._samples = 0  # what this worker has drawn from its present iterator
        self._digests: dict[int, str] = {}  # of the batches 1, 2, 4, 8, ... of that iterator
        self._before: tuple[int, dict[int, str]] = 0, {}  # the batches and the digests of its last iterator
        self.is_behind = False

    def count(self, batch: Any, samples: int, workers: int) -> None:
        """Count a batch that this worker will train on, while so many `workers` split the data."""
        self._see(batch, samples)
        self.of_all += samples * workers

    def note_new_iterator(self) -> None:
        """Record that this worker's data begins anew, for other ranks."""
        if self._batches:
            self._before = self._batches, self._digests
        self._batches, self._samples, self._digests = 0, 0, {}
        self.is_behind = self.of_all > 0

    def take_over(self, of_all: int) -> None:
        """Go to the position of the run that this worker joins."""
        self.of_all, self.is_behind = of_all, of_all > 0

    def catch_up(self, draw: Callable[[], tuple[Any, int] | None], workers: int) -> None:
        """Read past what has been trained on. `draw` returns a batch and its samples, or None if the data ends."""
        (batches_before, digests_before), self._before = self._before, (0, {})
        self.is_behind, is_as_before = False, any(digests_before.values())
        while self._batches < batches_before if is_as_before else self._samples * workers < self.of_all:
            if (drawn := draw()) is None:
                return
            self._see(*drawn)
            is_as_before &= self._digests.get(self._batches) == digests_before.get(self._batches)

    def _see(self, batch: Any, samples: int) -> None:
        self._batches += 1
        self._samples += samples
        if self._batches.bit_count() == 1:
            self._digests[self._batches] = digest_batch(batch)


def digest_batch(batch: Any) -> str:
    """Return a text that differs between batches with other samples."""
    leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    texts = [str(hash(leaf)) for leaf in leaves if isinstance(leaf, str | int | float)]
    return digest_tensors(leaves) or "".join(texts[:_COMPARED_LEAVES])


def digest_tensors(batch: Any) -> str:
    """Return the checksums of a batch's first dense tensors, which are the same in every process."""
    tensors = (leaf for leaf in tree_leaves(batch) if isinstance(leaf, torch.Tensor))
    dense = [each for each in tensors if each.layout == torch.strided and not (each.is_nested or each.is_quantized)]
    return "".join(map(checksum, dense[:_COMPARED_LEAVES]))


def count_samples(batch: Any) -> int:
    """Return the length of a batch's first tensor or array, or 1 if there is none. This consumes no iterator."""
    return next(_lengths(batch, _DEPTH), 1)


def _lengths(value: Any, depth: int) -> Iterator[int]:
    if isinstance(value, torch.Tensor):
        yield value.size(0) if value.ndim else 1
    elif isinstance(value, np.ndarray):
        yield len(value) if value.ndim else 1
    elif depth:
        if is_dataclass(value):
            value = [getattr(value, field.name, None) for field in fields(value)]
        named = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for part in islice(value if isinstance(value, list | tuple) else named.values(), _SEARCHED_PARTS):
            yield from _lengths(part, depth - 1)
