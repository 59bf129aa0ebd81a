"""The memory of one flat vector (`vector.py`), and the arithmetic that an exchange does on it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import CPU, DeviceEvent, move
from lightning_decgan.peers.protocols.all_reduce import wide_norm

# Elements worked on at a time, so that several operations in a row find them in the core's cache.
_PIECE_ELEMENTS = 262_144

DEVICE_PIECE_BYTES = 1 << 29
"""The most bytes of a neighbour's message that are on a device at a time. A device is fastest with few large pieces."""


@dataclass(frozen=True)
class FlatBuffer:
    """The memory of one flat vector, viewed as bytes, as one section per dtype, or as the original tensors.

    Attributes:
        bytes: the whole buffer as `uint8`, which is what is sent without compression.
        sections: one flat tensor per dtype, for arithmetic.
        shapes: dtype and shape of each gossiped tensor.
    """

    bytes: Tensor
    sections: tuple[Tensor, ...]
    shapes: tuple[tuple[torch.dtype, torch.Size], ...]

    @cached_property
    def views(self) -> tuple[Tensor, ...]:
        """One view per gossiped tensor, in its shape. Views are made lazily, as a received message needs none."""
        pieces = {}
        for section in self.sections:
            counts = [shape.numel() for dtype, shape in self.shapes if dtype == section.dtype]
            pieces[section.dtype] = iter(section.split(counts))
        return tuple(next(pieces[dtype]).view(shape) for dtype, shape in self.shapes)

    def copy_(self, other: FlatBuffer) -> FlatBuffer:
        """Copy `other` into this buffer."""
        self.bytes.copy_(other.bytes)
        return self

    def copy_to_host(self, target: FlatBuffer) -> FlatBuffer:
        """Copy this buffer to one in main memory, and return that. The thread sleeps while a device copies."""
        target.bytes.copy_(self.bytes, non_blocking=True)
        DeviceEvent(self.bytes.device).wait()
        return target

    def zero_(self) -> FlatBuffer:
        """Fill this buffer with zeros."""
        self.bytes.zero_()
        return self

    def save(self) -> Tensor:
        """Return the buffer's bytes for a checkpoint. They are copied only if they are not in main memory."""
        return move(self.bytes, CPU)

    def load(self, saved: Tensor) -> None:
        """Copy the result of `save` into this buffer."""
        self.bytes.copy_(saved)

    def add_(self, other: FlatBuffer, alpha: float = 1.0) -> FlatBuffer:
        """Add `alpha * other` to this buffer in place."""
        for mine, theirs in zip(self.sections, other.sections, strict=True):
            mine.add_(theirs, alpha=alpha)
        return self

    def norm(self) -> float:
        """Return the Euclidean norm, which is NaN or infinite if an element is.

        Example:
            >>> from lightning_decgan.gossip import FlatVector
            >>> vector = FlatVector([("x", torch.tensor([3.0])), ("y", torch.tensor([4.0], dtype=torch.float64))])
            >>> vector.write(vector.new_buffer()).norm()
            5.0
        """
        return sum(_squares(map(wide_norm, self.sections))) ** 0.5

    def squared_norms(self) -> list[float]:
        """Return the squared norm of each gossiped tensor."""
        return _squares(map(wide_norm, self.views))

    def set_difference_(self, theirs: FlatBuffer, mine: FlatBuffer, weight: float) -> float:
        """Set this buffer, which may be `mine`, to `weight * (theirs - mine)`; returns `|theirs - mine|`.

        The two ends of an edge get exactly opposite results, because floating-point subtraction and multiplication are
        odd functions. If this buffer is on a device, the others may be in main memory, and have been read on return.

        Example:
            >>> from lightning_decgan.gossip import FlatVector
            >>> vector = FlatVector([("x", torch.tensor([3.0, 5.0]))])
            >>> mine, theirs = vector.write(vector.new_buffer()), vector.write(vector.new_buffer())
            >>> theirs.sections[0].add_(torch.tensor([3.0, -4.0])).tolist()
            [6.0, 1.0]
            >>> mine.set_difference_(theirs, mine, weight=0.5), mine.sections[0].tolist()
            (5.0, [1.5, -2.0])
        """
        norms = []
        for result, their_piece, my_piece in _pieces(self, theirs, mine):
            own = my_piece
            if own.device != result.device:
                own = result.copy_(my_piece, non_blocking=True)
            torch.sub(their_piece.to(result.device, non_blocking=True), own, out=result)
            norms.append(wide_norm(result))
            result.mul_(weight)
        return _total(norms)

    def weigh_(self, weight: float) -> float:
        """Multiply this buffer by `weight` in place; returns the norm before the multiplication."""
        norms = []
        for (piece,) in _pieces(self):
            norms.append(wide_norm(piece))
            piece.mul_(weight)
        return _total(norms)


def _squares(norms: Iterable[Tensor]) -> list[float]:
    """Return the squares of some norms, with one read from their device."""
    on_device = [*norms]
    values = move(torch.stack(on_device), CPU).tolist() if on_device else []
    return [value * value for value in values]  # `value ** 2` raises an OverflowError where this is infinite


def _total(norms: Iterable[Tensor]) -> float:
    """Return the norm of a vector from the norms of its pieces."""
    total = 0.0
    for square in _squares(norms):  # `sum` rounds differently, which would change seeded runs
        total += square
    return total**0.5


def _pieces(*buffers: FlatBuffer) -> Iterator[tuple[Tensor, ...]]:
    """Yield corresponding slices of several buffers, in the size that suits the first buffer's device."""
    for sections in zip(*(buffer.sections for buffer in buffers), strict=True):
        elements = _PIECE_ELEMENTS if sections[0].is_cpu else DEVICE_PIECE_BYTES // sections[0].itemsize
        yield from zip(*(section.split(elements) for section in sections), strict=True)
