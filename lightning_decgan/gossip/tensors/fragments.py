"""Fragments of a vector, kept on its device, so that an exchange's cost scales with its message and not the model.

A fragment holds the values of a span of blocks; `spans.py` says which elements these are.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import (
    CPU,
    Download,
    add_all,
    copy_all,
    copy_with_offsets,
    empty_rows,
    has_streams,
    move,
)
from lightning_decgan.gossip.tensors.spans import BLOCK as BLOCK
from lightning_decgan.gossip.tensors.spans import Piece, Table, divide_up, plan_for, shaped_views
from lightning_decgan.gossip.tensors.spans import Span as Span
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector, Targets
from lightning_decgan.gossip.tensors.views import as_real

# Blocks per chunk: to fit the CPU's cache, or to need few kernels and little memory on a device.
_CPU_BLOCKS, _DEVICE_BLOCKS = 1024, 1 << 15
_SPARE_FACTOR = 1.25  # memory for a fragment is this much larger than needed, because the next one may have grown


class Copy(NamedTuple):
    """Some `elements` of a `tensor` on their way to a fragment. The flat `source` may be its `target` already."""

    tensor: Tensor
    elements: slice
    source: Tensor
    target: Tensor


Change = Callable[[Sequence[Copy]], Sequence[Copy]]
"""A function that writes changed values to the targets of some copies, and returns the other copies."""


def chunk_blocks(device: torch.device) -> int:
    """Return how many blocks to process at a time on a device."""
    return _CPU_BLOCKS if device.type == "cpu" else _DEVICE_BLOCKS


class Recycler:
    """Makes the values of fragments, and reuses the main memory of the last one that was freed.

    The system clears new memory when it is first touched, which takes as long as a pass over the fragment, or longer.

    Example:
        >>> recycler = Recycler()
        >>> address = recycler.empty(8, torch.float32, CPU).data_ptr()
        >>> (values := recycler.empty(9, torch.float32, CPU)).data_ptr() == address
        True
        >>> recycler.empty(9, torch.float32, CPU).data_ptr() == address  # `values` still uses it
        False
    """

    def __init__(self) -> None:
        self._spare = deque[np.ndarray](maxlen=1)

    def empty(self, blocks: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return an uninitialized tensor of shape (blocks, 256)."""
        if device != CPU or not blocks:
            return empty_rows(blocks, BLOCK, dtype, device)
        size_bytes = blocks * BLOCK * dtype.itemsize
        memory = self._spare.pop() if self._spare else None
        if memory is None or not size_bytes <= len(memory) <= 2 * size_bytes:
            memory = np.empty(int(_SPARE_FACTOR * size_bytes), np.uint8)
        used = memory[:size_bytes]  # it lives as long as any view of the tensor does
        weakref.finalize(used, self._spare.append, memory)
        return torch.from_numpy(used).view(dtype).view(blocks, BLOCK)

    def clear(self) -> None:
        """Free the spare memory, and also that of the tensors in use once they are freed."""
        self._spare.clear()
        self._spare = deque(maxlen=1)


class Blocks:
    """Reads and increments spans of tensors that have the layout of a vector.

    Attributes:
        count: the total number of blocks.
        dtype: the dtype of a fragment: float64 if any tensor has double precision, else float32.

    Example:
        >>> tensors = [torch.arange(300.0), torch.tensor([7.0, 8.0])]
        >>> Blocks(FlatVector(zip("ab", tensors))).read(tensors, Span(2, 2))[:, :4]
        tensor([[7., 8., 7., 8.],
                [0., 1., 2., 3.]])
    """

    def __init__(self, vector: FlatVector, recycler: Recycler | None = None) -> None:
        self._recycler = recycler
        self._table = Table.of(vector.tensors)
        self.count = self._table.first_blocks[-1]
        is_double = any(tensor.dtype in (torch.float64, torch.complex128) for tensor in vector.tensors)
        self.dtype = torch.float64 if is_double else torch.float32

    def overlap(self, span: Span, other: Span) -> float:
        """Return the fraction of `span` that also lies in `other`."""
        ahead = (other.first - span.first) % max(self.count, 1)
        before_wrap = min(span.blocks - ahead, other.blocks)
        after_wrap = min(ahead + other.blocks - self.count, span.blocks)  # `other` may wrap around into `span`
        return (max(before_wrap, 0) + max(after_wrap, 0)) / span.blocks if span.blocks else 1.0

    def empty(self, span: Span, device: torch.device) -> Tensor:
        """Return an uninitialized (blocks, 256) tensor for a span."""
        if self._recycler is None:
            return empty_rows(span.blocks, BLOCK, self.dtype, device)
        return self._recycler.empty(span.blocks, self.dtype, device)

    @torch.no_grad()
    def read(
        self, tensors: Sequence[Tensor], span: Span, offsets: Sequence[Tensor | None] = (), change: Change | None = None
    ) -> Tensor:
        """Copy a span to a (blocks, 256) tensor on the same device, with the tensors' offsets and `change` applied."""
        values = self.empty(span, tensors[0].device if tensors else CPU)
        plan = plan_for(self._table, span)
        if not change and self._is_small_model(tensors, span, values):
            rows, views = self._staging
            copy_with_offsets(views, tensors, offsets or [None] * len(views))
            plan.pad(torch.cat([rows[span.first :], rows[: span.first]], out=values))
            return values
        # A change works on flat pieces, so it leaves no tensor to be copied in its own shape.
        whole, rest = ([], plan.pieces) if change else plan.divide(tensors, values.device)
        if whole:
            sources = [tensors[piece.index] for piece in whole]
            its_offsets = [offsets[piece.index] if offsets else None for piece in whole]
            copy_with_offsets(shaped_views(values, whole, like=sources), sources, its_offsets)
        copies: Sequence[Copy] = [_copy_of(piece, tensors, offsets, values) for piece in rest]
        if change:
            copies = change(copies)
        copies = [copy for copy in copies if copy.source is not copy.target]
        copy_all([copy.target for copy in copies], [copy.source for copy in copies])
        plan.pad(values)
        return values

    @torch.no_grad()
    def add_(self, tensors: Sequence[Tensor | None], span: Span, values: Tensor) -> None:
        """Add a fragment to the tensors in place."""
        if self._is_small_model(tensors, span, values):
            rows, views = self._staging
            wrap = self.count - span.first
            torch.cat([values[wrap:], values[:wrap]], out=rows)
            torch._foreach_add_(cast(list[Tensor], [*tensors]), views)
            return
        whole, rest = plan_for(self._table, span).divide(tensors, values.device)
        if whole:
            targets = cast(list[Tensor], [tensors[piece.index] for piece in whole])
            add_all(targets, shaped_views(values, whole, like=targets))
        for piece in rest:
            if (tensor := tensors[piece.index]) is not None:
                _add_elements(tensor, piece.elements, piece.numbers_in(values).to(tensor.device))

    def _is_small_model(self, tensors: Sequence[Tensor | None], span: Span, values: Tensor) -> bool:
        """Whether the span is a whole model in the CPU's cache. Copying it then costs less than making its views."""
        is_whole = span.blocks == self.count and all(self._table.sizes)
        if not is_whole or self.count > _CPU_BLOCKS or (values.device, values.dtype) != (CPU, self.dtype):
            return False
        shapes = [each is not None and each.is_cpu and each.shape for each in tensors]
        return bool(shapes) and shapes == self._table.shapes

    @cached_property
    def _staging(self) -> tuple[Tensor, list[Tensor]]:
        """Memory for the whole model, and its views in the shapes of the tensors."""
        rows = empty_rows(self.count, BLOCK, self.dtype, CPU)
        return rows, shaped_views(rows, plan_for(self._table, Span(0, self.count)).pieces)

    def indices_in(self, span: Span) -> set[int]:
        """Return the indices of the tensors that have elements in a span."""
        return {piece.index for piece in plan_for(self._table, span).pieces}

    def elements_in(self, span: Span, index: int) -> list[slice]:
        """Return the elements of one tensor that lie in a span."""
        return [piece.elements for piece in plan_for(self._table, span).pieces if piece.index == index]

    def pieces(self, span: Span, values: Tensor) -> Iterator[tuple[int, slice, Tensor]]:
        """For each tensor in a span, yield its index, the slice of its elements, and its blocks of `values`, flat."""
        for piece in plan_for(self._table, span).pieces:
            yield piece.index, piece.elements, values[piece.rows].view(-1)


class Fragments:
    """Some spans of a vector with their values, used instead of a whole `FlatBuffer` as a snapshot or increments.

    Attributes:
        parts: each span with its values. Spans may overlap.
        device: where the values are: on the vector's device if the gossip thread may use it, else on the CPU.
    """

    def __init__(self, vector: FlatVector, recycler: Recycler | None = None) -> None:
        self._vector, self.blocks = vector, Blocks(vector, recycler)
        self.device = vector.device if has_streams(vector.device) else CPU
        self.parts: list[tuple[Span, Tensor]] = []
        self._norms: Download | None = None  # of the parts that `take` has copied on a GPU

    @property
    def sections(self) -> tuple[Tensor, ...]:
        """The values of each part, as flat tensors."""
        return tuple(values.view(-1) for _, values in self.parts)

    def take(self, spans: Iterable[Span], changes: Mapping[Span, Change] | None = None) -> None:
        """Replace the parts with copies of these spans of the vector, each with its change if it has one."""
        offsets = self._vector.offsets()
        self.parts = []
        for span in {*spans}:
            values = self.blocks.read(self._vector.tensors, span, offsets, changes.get(span) if changes else None)
            self.parts.append((span, values.to(self.device)))
        self._norms = None
        if self.parts and has_streams(self.device):  # they arrive with the snapshot, so nobody need wait for them
            self._norms = Download(_norms(self.sections))

    def add_to(self, targets: Targets) -> None:
        """Add all parts to some of the vector's tensors, or to others of their shapes."""
        for span, values in self.parts:
            values = values.to(self._vector.device)
            for row in targets:
                self.blocks.add_(row, span, values)

    def add_to_vector(self, targets: Targets | None = None) -> None:
        """Add all parts to the vector's tensors and their copies, or to `targets`. Then release the parts."""
        self.add_to(self._vector.targets() if targets is None else targets)
        self.parts = []

    def zero_(self) -> None:
        """Drop all parts, which makes the value zero."""
        self.parts = []
        self._norms = None

    def save(self) -> list[tuple[int, Tensor]]:
        """Return each part's first block and values for a checkpoint, without copying them."""
        return [(span.first, values) for span, values in self.parts]

    def load(self, saved: Tensor | Sequence[tuple[int, Tensor]]) -> Fragments:
        """Load the result of `save`, or of `FlatBuffer.save`."""
        if isinstance(saved, Tensor):
            saved = [(0, self.blocks.read(self._vector.over(saved).views, Span(0, self.blocks.count)))]
        self.parts = [(Span(first, len(values)), values.to(self.device)) for first, values in saved]
        return self

    def whole(self) -> FlatBuffer:
        """Return the sum of all parts, in a buffer of the whole vector."""
        buffer = self._vector.new_buffer()
        for span, values in self.parts:
            self.blocks.add_(buffer.views, span, values)
        return buffer

    def add_(self, other: Fragments) -> None:
        """Add `other` by appending its parts."""
        self.parts += other.parts

    def norm(self) -> float:
        """Return the Euclidean norm of what `take` has copied, which is NaN or infinite if an element is."""
        if self._norms is not None:
            return math.hypot(*self._norms.result().tolist())
        return sum(_squared_norms(self.sections)) ** 0.5

    def squared_norms(self) -> list[float]:
        """Return the squared norm of each of the vector's tensors, over the elements that the parts hold."""
        norms = [0.0] * len(self._vector.tensors)
        pieces = [piece for span, values in self.parts for piece in self.blocks.pieces(span, values)]
        for (index, _, _), squared in zip(pieces, _squared_norms([piece for _, _, piece in pieces]), strict=True):
            norms[index] += squared
        return norms


Buffer = FlatBuffer | Fragments


def _norms(tensors: Sequence[Tensor]) -> Tensor:
    return torch.stack([*map(torch.linalg.vector_norm, tensors)])


def _squared_norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the squared norm of each tensor, with one read from their device."""
    norms = move(_norms(tensors), CPU).tolist() if tensors else []
    return [norm * norm for norm in norms]


def _copy_of(piece: Piece, tensors: Sequence[Tensor], offsets: Sequence[Tensor | None], values: Tensor) -> Copy:
    """Return the copy of a piece to a fragment. Values that had to be computed are at their target already."""
    tensor, offset = tensors[piece.index], offsets[piece.index] if offsets else None
    source, out = read_elements(tensor, piece.elements), piece.numbers_in(values)
    if offset is not None:
        source = torch.add(source, read_elements(offset, piece.elements), out=out)
    elif not tensor.is_contiguous():  # `source` is a temporary copy, which should not be kept
        source = out.copy_(source)
    return Copy(tensor, piece.elements, source, out)


def _add_elements(tensor: Tensor, elements: slice, change: Tensor) -> None:
    if tensor.is_contiguous():
        read_elements(tensor, elements).add_(change)
    else:  # such as a channels-last weight
        rows, inside = _rows(tensor, elements)
        flat = rows.clone(memory_format=torch.contiguous_format).view(-1)
        flat[inside].add_(change)
        rows.copy_(flat.view_as(rows))


def _rows(tensor: Tensor, elements: slice) -> tuple[Tensor, slice]:
    """Return the rows of a tensor that contain these elements, and the elements' slice within the flattened rows.

    Elements are indexed as in a contiguous tensor, since workers may keep the same weights in different memory formats.
    """
    real = torch.atleast_1d(as_real(tensor))
    width = real.numel() // len(real)
    first_row, end_row = elements.start // width, divide_up(elements.stop, width)
    skipped = first_row * width
    return real[first_row:end_row], slice(elements.start - skipped, elements.stop - skipped)


def read_elements(tensor: Tensor, elements: slice) -> Tensor:
    """Return these elements of a tensor, flat. A complex number counts as two."""
    if tensor.is_contiguous():
        flat = as_real(tensor).view(-1)
        return flat if elements.stop - elements.start == flat.numel() else flat[elements]
    rows, inside = _rows(tensor, elements)
    return rows.reshape(-1)[inside]
