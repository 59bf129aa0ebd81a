"""Encodes which weights of a message have never had a gradient, such as the vectors of words that do not occur.

Two workers differ in such weights only by the rounding of their messages. The correction (`correction.py`) would turn
that into a tiny gradient, and Adam would turn that into a full step. So a swap corrects no weight that both ends call
untrained. One end cannot decide this alone, because the corrections would no longer add up to zero.

The mask has one bit for each weight. Untrained weights mostly form whole rows or columns, so it compresses well.
"""

from __future__ import annotations

import zlib

import numpy as np
import torch
from torch import Tensor


def encode(mask: Tensor) -> Tensor:
    """Return the bytes for a boolean mask on the CPU; there are none if all weights are trained."""
    bits = np.packbits(mask.numpy())
    return torch.from_numpy(np.frombuffer(zlib.compress(bits.data, 1) if bits.any() else b"", np.uint8).copy())


def at_both_ends(own: Tensor, received: Tensor) -> Tensor | None:
    """Return where this end's mask and the neighbour's encoded one are both true, or None if that is nowhere.

    Raises:
        ValueError: the bytes are not a mask of the same size.

    Example:
        >>> at_both_ends(torch.arange(8) < 3, encode(torch.arange(8) > 0)).nonzero().flatten()
        tensor([1, 2])
    """
    if not len(received):
        return None
    try:
        bits = zlib.decompressobj().decompress(received.numpy().data, own.numel() // 8)
    except zlib.error as error:
        raise ValueError(f"the mask of untrained weights is damaged: {error}") from error
    both = np.unpackbits(np.frombuffer(bits, np.uint8)).view(bool).reshape(own.shape) & own.numpy()
    return torch.from_numpy(both) if both.any() else None
