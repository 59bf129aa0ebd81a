"""Says where the elements of a vector's tensors lie in a span of blocks.

The elements of all tensors are divided into blocks of 256. Each tensor starts a new block, and its last block is padded
by repeating that block's elements. A span is a range of consecutive blocks, which wraps around from the last block to
the first.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import upload

BLOCK = 256
_KEPT_PLANS = 8  # a span is read, and added a step later, for each of a few links


class Span(NamedTuple):
    """A range of consecutive blocks: the index of the first one, and their number."""

    first: int
    blocks: int


@dataclass(frozen=True, eq=False)
class Table:
    """Each tensor's number of real elements and its first block, and its shape unless it is complex."""

    sizes: Sequence[int]
    first_blocks: Sequence[int]
    shapes: Sequence[torch.Size | None]

    @staticmethod
    def of(tensors: Sequence[Tensor]) -> Table:
        """Return the table of some tensors. `first_blocks` ends with the number of all blocks."""
        return _table_of(tuple((tensor.shape, tensor.is_complex()) for tensor in tensors))


@lru_cache(_KEPT_PLANS)
def _table_of(kinds: tuple[tuple[torch.Size, bool], ...]) -> Table:
    sizes = [shape.numel() * (2 if is_complex else 1) for shape, is_complex in kinds]
    first_blocks = [0, *itertools.accumulate(divide_up(size, BLOCK) for size in sizes)]
    return Table(sizes, first_blocks, [None if is_complex else shape for shape, is_complex in kinds])


class Piece(NamedTuple):
    """The part of one tensor that lies in a span.

    Attributes:
        index: of the tensor.
        elements: the slice of its real elements.
        rows: the slice of the span's blocks that holds them.
        shape, strides: those of a contiguous tensor like it, if the piece is a whole real tensor; else None and ().
    """

    index: int  # type: ignore[assignment]
    elements: slice
    rows: slice
    shape: torch.Size | None
    strides: tuple[int, ...]

    def numbers_in(self, values: Tensor) -> Tensor:
        """Return this piece's part of a span's values, flat and without padding."""
        return values[self.rows].view(-1)[: self.elements.stop - self.elements.start]


class Plan:
    """The pieces of one span."""

    def __init__(self, table: Table, span: Span) -> None:
        self.pieces: list[Piece] = []
        done = 0
        while done < span.blocks:
            block = (span.first + done) % table.first_blocks[-1]
            index = bisect.bisect_right(table.first_blocks, block) - 1
            blocks = min(table.first_blocks[index + 1] - block, span.blocks - done)
            start = block - table.first_blocks[index]  # counted in blocks, within the tensor
            elements = slice(start * BLOCK, min((start + blocks) * BLOCK, table.sizes[index]))
            shape = table.shapes[index] if elements == slice(0, table.sizes[index]) else None
            self.pieces.append(Piece(index, elements, slice(done, done + blocks), shape, _strides(shape or ())))
            done += blocks

    def divide(self, tensors: Sequence[Tensor | None], device: torch.device) -> tuple[list[Piece], list[Piece]]:
        """Return the pieces that are whole tensors on this device, which one call can process, and all others."""
        whole, rest = [], []
        for piece in self.pieces:
            tensor = tensors[piece.index]
            if tensor is not None and tensor.shape == piece.shape and tensor.device == device:
                whole.append(piece)
            else:
                rest.append(piece)
        return whole, rest

    def pad(self, values: Tensor) -> None:
        """Fill the rest of each tensor's last block by repeating that block's elements."""
        rows, columns = self._padding
        if len(rows):
            rows, columns = upload(rows, values.device), upload(columns, values.device)
            values.index_copy_(0, rows, values.index_select(0, rows).gather(1, columns))

    @cached_property
    def _padding(self) -> tuple[Tensor, Tensor]:
        """The blocks that are not full, and for each the columns from which its 256 values come."""
        unfilled = [piece for piece in self.pieces if piece.elements.stop % BLOCK]
        rows = torch.tensor([piece.rows.stop - 1 for piece in unfilled], dtype=torch.int64, device="cpu")
        lengths = torch.tensor([piece.elements.stop % BLOCK for piece in unfilled], dtype=torch.int64, device="cpu")
        return rows, torch.arange(BLOCK, device="cpu") % lengths[:, None]


@lru_cache(_KEPT_PLANS)
def plan_for(table: Table, span: Span) -> Plan:
    """Return the plan of a span."""
    return Plan(table, span)


def shaped_views(values: Tensor, pieces: Sequence[Piece], like: Sequence[Tensor] = ()) -> list[Tensor]:
    """Return views of a span's values in the shapes of these pieces, which must be whole tensors.

    A dimension of size 1 may have any stride. It gets that of the piece's tensor in `like`, as a GPU processes many
    pairs of tensors in one launch only if their strides are equal.
    """
    values = values.contiguous()
    view, first = values.as_strided, values.storage_offset()
    strides = [piece.strides for piece in pieces]
    if like and not values.is_cpu:
        strides = [its.stride() if its.is_contiguous() else usual for its, usual in zip(like, strides, strict=True)]
    pairs = zip(pieces, strides, strict=True)
    return [view(piece.shape, its, first + piece.rows.start * BLOCK) for piece, its in pairs]  # type: ignore[arg-type]


def divide_up(dividend: int, divisor: int) -> int:
    """Divide, and round up."""
    return -(-dividend // divisor)


@lru_cache(1024)
def _strides(shape: Sequence[int]) -> tuple[int, ...]:
    return tuple(math.prod(shape[dim + 1 :]) for dim in range(len(shape)))
