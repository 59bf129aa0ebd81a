"""Averages a module's buffers in full precision, beside compressed weights. Rounding could make a variance negative.

A message that carries a part of the weights carries the same part of the buffers. So both ends know what it holds, a
large codebook fits a slow line, and each buffer is mixed as often as a weight.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.fragments import Span
from lightning_decgan.gossip.tensors.vector import FlatVector


class Piece(NamedTuple):
    """The buffers' elements of one dtype in a message: their positions, and this worker's values."""

    positions: Tensor
    values: Tensor


class ExactBuffers:
    """The snapshot and the increments of the buffers in `vector`, which may have none."""

    def __init__(self, vector: FlatVector) -> None:
        self.vector = vector
        self._snapshot = vector.new_buffer()
        self.increments = vector.new_buffer()

    def take_snapshot(self) -> None:
        """Copy the buffers. Call this on the training thread."""
        self.vector.write(self._snapshot)

    def begin_exchange(self) -> None:
        """Wait for the snapshot, and clear the increments."""
        self.vector.wait_until_written()
        self.increments.zero_()

    def select(self, span: Span, blocks: int) -> list[Piece]:
        """Return what to send beside a span of the weights, which have this many `blocks` in all."""
        pieces = []
        for snapshot, increments in zip(self._snapshot.sections, self.increments.sections, strict=True):
            start = len(snapshot) * span.first // blocks
            end = len(snapshot) * (span.first + span.blocks) // blocks
            positions = torch.arange(start, end, device="cpu") % len(snapshot)  # a span may wrap around
            pieces.append(Piece(positions, snapshot[positions] + increments[positions]))
        return pieces

    def mix(self, sent: list[Piece], received: Tensor, weight: float) -> None:
        """Add `weight * (s_j - s_i)` to the increments, where `received` holds the bytes of the neighbour's pieces."""
        for piece, increments in zip(sent, self.increments.sections, strict=True):
            size_bytes = piece.values.nbytes
            theirs = received[:size_bytes].clone().view(piece.values.dtype)  # the copy is aligned
            received = received[size_bytes:]
            difference = theirs - piece.values
            if difference.isfinite().all():
                increments[piece.positions] += weight * difference
