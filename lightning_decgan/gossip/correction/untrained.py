"""Records and encodes which weights have never had a gradient, such as the vectors of words that do not occur.

Two workers differ in such weights only by the rounding of their messages. The correction (`correction.py`) would turn
that into a tiny gradient, and Adam would turn that into a full step. So a swap corrects no weight that both ends call
untrained. One end cannot decide this alone, because the corrections would no longer add up to zero.

The mask has one bit for each weight. Untrained weights mostly form whole rows or columns, so it compresses well.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import CPU
from lightning_decgan.gossip.tensors.spans import BLOCK, Table


class TrainedWeights:
    """Which real numbers of a vector's tensors have had a gradient other than zero. A tensor is known by its index.

    Args:
        tensors: the vector's tensors.
        bundles: divides their indices into lists. One call of `see` stays within one of them.

    Attributes:
        blocks: the mask, `(blocks, 256)`. It is true for the padding, and for tensors whose gradients were never seen.
    """

    @torch.inference_mode(False)
    def __init__(self, tensors: Sequence[Tensor], bundles: Sequence[Sequence[int]]) -> None:
        first_blocks, device = Table.of(tensors).first_blocks, tensors[0].device
        shapes = [(*tensor.shape, 2) if tensor.is_complex() else tensor.shape for tensor in tensors]
        sizes = [BLOCK * (end - first) for first, end in pairwise(first_blocks)]
        self.blocks = torch.ones(first_blocks[-1], BLOCK, dtype=torch.bool, device=device)
        self._seen = set[int]()
        # A logical or of lists is a maximum of bytes: torch has no other, and adding booleans is slow on the CPU.
        self._masks = _views(self.blocks.view(-1).view(torch.uint8), sizes, shapes)
        room = max(sum(sizes[index] for index in bundle) for bundle in bundles)
        scratch = torch.empty(room, dtype=torch.uint8, device=device)
        self._found: dict[int, tuple[Tensor, Tensor]] = {}  # each tensor's view of the scratch, as booleans and bytes
        for bundle in bundles:
            views = _views(scratch, [sizes[index] for index in bundle], [shapes[index] for index in bundle])
            self._found |= {index: (view.view(torch.bool), view) for index, view in zip(bundle, views, strict=True)}

    def see(self, indices: Sequence[int], gradients: Sequence[Tensor]) -> None:
        """Record the dense gradients of some tensors."""
        if new := [self._masks[index] for index in indices if index not in self._seen]:
            torch._foreach_zero_(new)
            self._seen.update(indices)
        reals = [torch.view_as_real(each.resolve_conj()) if each.is_complex() else each for each in gradients]
        booleans, as_bytes = zip(*(self._found[index] for index in indices), strict=True)
        torch._foreach_copy_(booleans, reals)
        torch._foreach_maximum_([self._masks[index] for index in indices], as_bytes)

    def save(self, index: int) -> Tensor | None:
        """Return a copy of one tensor's mask on the CPU, or None if its gradient was never seen."""
        return self._masks[index].to(CPU, copy=True).view(torch.bool) if index in self._seen else None

    def load(self, index: int, mask: Tensor | None) -> None:
        """Restore what `save` has returned."""
        if mask is None:
            self._masks[index].fill_(1)
            self._seen.discard(index)
        else:
            self._masks[index].copy_(mask.to(torch.uint8))
            self._seen.add(index)


def _views(flat: Tensor, sizes: Sequence[int], shapes: Sequence[Sequence[int]]) -> list[Tensor]:
    """Cut parts of these sizes from a flat tensor, and view the beginning of each in its shape."""
    parts = flat[: sum(sizes)].split([*sizes])
    return [part[: math.prod(shape)].view(shape) for part, shape in zip(parts, shapes, strict=True)]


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
