"""Keeps a number for each element of many tensors in one flat tensor, so that a single operation reaches them all.

Each tensor's view of that memory has the tensor's own memory format, and begins a new block. So `torch._foreach_`
operations between the tensors and their views stay on their fast path, also with channels last.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.spans import BLOCK, divide_up


def padded_size(tensors: Iterable[Tensor]) -> int:
    """Return the length of a flat tensor that has room for these tensors."""
    return BLOCK * sum(divide_up(tensor.numel(), BLOCK) for tensor in tensors)


def padded_views(flat: Tensor, tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return a view of `flat` for each tensor, with the shape and strides that `torch.empty_like` would give it.

    Example:
        >>> tensors = [torch.ones(2, 3).T, torch.ones(1)]
        >>> [(view.stride(), view.storage_offset()) for view in padded_views(torch.ones(padded_size(tensors)), tensors)]
        [((1, 3), 0), ((1,), 256)]
    """
    views, offset = [], int(flat.storage_offset())
    for tensor in tensors:
        dense = tensor if tensor.is_contiguous() else torch.empty_like(tensor, device="meta")
        views.append(flat.as_strided(tensor.shape, dense.stride(), offset))
        offset += BLOCK * divide_up(tensor.numel(), BLOCK)
    return views
