"""Packs many tensors into one flat buffer, so that a gossip round takes one message per neighbour.

On slow networks the number of messages costs more than their bytes. So all parameters, whatever their dtypes, travel as
the bytes of one `FlatBuffer`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.buffer import FlatBuffer
from lightning_decgan.gossip.tensors.device import copy_with_offsets, has_streams
from lightning_decgan.gossip.tensors.pending import Pending
from lightning_decgan.gossip.tensors.pinned import HostMemory
from lightning_decgan.gossip.tensors.staging import Staging, StreamStaging

if TYPE_CHECKING:
    from lightning_decgan.gossip.tensors.codebooks import Codebook

_ALIGNMENT_BYTES = 64

type Targets = Sequence[Sequence[Tensor | None]]
"""Where increments are added. Each row has an entry for each tensor of a vector, which is None to leave it out."""


def describe_tensors(named_tensors: Iterable[tuple[str, Tensor]], kind: str) -> list[str]:
    """Return one line per tensor with its name, shape and dtype.

    Example:
        >>> describe_tensors([("weight", torch.zeros(2, 3))], "parameter")
        ['parameter weight: shape (2, 3), float32']
    """
    return [
        f"{kind} {name}: shape {tuple(tensor.shape)}, {str(tensor.dtype).removeprefix('torch.')}"
        for name, tensor in named_tensors
    ]


class FlatVector:
    """A list of tensors that can be copied to one flat buffer and incremented from one, always in place.

    Args:
        named_tensors: names and floating-point or complex tensors on one device, in the same order on every worker.
        anchor_offset: what to add to a tensor to get the point that is exchanged; `None`: the tensor itself is.
            Optimistic optimizers take gradients at `Z = X - u` and gossip `X`: for their parameters this returns `u`.
        pending: the pending increments of the vector that this one replaces.

    Example:
        >>> weight, bias = torch.ones(2, 2), torch.zeros(3, dtype=torch.float64)
        >>> vector = FlatVector([("weight", weight), ("bias", bias)])
        >>> buffer = vector.write(vector.new_buffer())
        >>> [tuple(section.shape) for section in buffer.sections]
        [(4,), (3,)]
        >>> vector.add_(buffer)
        >>> weight
        tensor([[2., 2.],
                [2., 2.]])
    """

    def __init__(
        self,
        named_tensors: Iterable[tuple[str, Tensor]],
        anchor_offset: Callable[[Tensor], Tensor | None] | None = None,
        pending: Pending | None = None,
    ) -> None:
        named = list(named_tensors)
        self.tensors: tuple[Tensor, ...] = tuple(tensor for _, tensor in named)
        self.names = tuple(name for name, _ in named)
        self.copies: Sequence[Mapping[Tensor, Tensor]] = ()  # optimizers' copies of tensors, which get increments too
        self.pending = pending or Pending()
        self.codebooks: Mapping[str, Codebook] = {}  # the codebooks whose rows are among the tensors
        self.exact: FlatVector | None = None  # further tensors that gossip, and are never compressed
        self.layout = tuple(describe_tensors(named, "tensor"))
        self.device = torch.device("cpu")
        if self.tensors:
            self.device = self.tensors[0].device
        self._anchor_offset = anchor_offset
        self._shapes = tuple((tensor.dtype, tensor.shape) for tensor in self.tensors)
        self._sections, self.size_bytes = _plan(self.tensors)
        self.host_memory = HostMemory(self.device)
        self._staging: Staging | None = None
        if has_streams(self.device):
            self._staging = StreamStaging(self.new_buffer_on_device, self.device)
        elif self.device.type != "cpu":
            self._staging = Staging(self.new_buffer_on_device)

    @property
    def tag(self) -> int:
        """A number below 2^31 made from names, shapes, dtypes and order: only vectors that share it may be swapped."""
        lines = self.layout
        if self.exact is not None:
            lines += self.exact.layout
        return int.from_bytes(hashlib.sha256("\n".join(lines).encode()).digest()[:4]) >> 1

    def all_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name, followed by the `exact` ones."""
        named = dict(zip(self.names, self.tensors, strict=True))
        if self.exact is not None:
            named |= self.exact.all_tensors()
        return named

    def rebind(self, tensors: Iterable[Tensor], anchor_offset: Callable[[Tensor], Tensor | None] | None = None) -> None:
        """Replace the tensors with others of the same names, shapes and dtypes."""
        self.tensors = tuple(tensors)
        self._anchor_offset = anchor_offset

    def new_buffer(self) -> FlatBuffer:
        """Return a buffer of zeros in host memory, pinned if the tensors are on a GPU."""
        return self.over(self.host_memory.zeros(self.size_bytes))

    def new_buffer_on_device(self) -> FlatBuffer:
        """Return a buffer of zeros on the tensors' device."""
        return self.over(torch.zeros(self.size_bytes, dtype=torch.uint8, device=self.device))

    def staging_buffer(self) -> FlatBuffer:
        """Return the buffer on the device through which all copies to and from main memory pass, for other use."""
        assert self._staging is not None
        return self._staging.lend()

    def outline(self) -> FlatBuffer:
        """Return a buffer on the meta device, which has sizes and dtypes but no memory."""
        return self.over(torch.empty(self.size_bytes, dtype=torch.uint8, device="meta"))

    def offsets(self) -> list[Tensor | None]:
        """Return what to add to each tensor to get the point that is exchanged."""
        offsets: list[Tensor | None] = [None] * len(self.tensors)
        if self._anchor_offset is not None:
            offsets = [self._anchor_offset(tensor) for tensor in self.tensors]
        if self.pending.values:
            return self.pending.added_to(offsets, self.names, self.device)
        return offsets

    def targets(self, names: Collection[str] | None = None) -> list[list[Tensor | None]]:
        """Return the `Targets` of the tensors with these names, by default of all: the tensors, and their copies."""
        pairs = zip(self.names, self.tensors, strict=True)
        chosen = [tensor if names is None or name in names else None for name, tensor in pairs]
        copies = ([None if each is None else its.get(each) for each in chosen] for its in self.copies if its)
        return [chosen, *copies]

    def beside_training(self) -> AbstractContextManager[None]:
        """Return a context manager for another thread's GPU work.

        That work starts after what training has queued so far, and overlaps with what training queues later.
        """
        if self._staging is None:
            return nullcontext()
        return self._staging.beside_training()

    @torch.no_grad()
    def write(self, buffer: FlatBuffer) -> FlatBuffer:
        """Copy the tensors, with their offsets added, to a buffer and return it.

        From a GPU to main memory the copy goes on in the background; `wait_until_written` returns when it is done.
        """
        offsets = self.offsets()
        if self._staging is not None and buffer.bytes.is_cpu:
            self._staging.send(self.tensors, offsets, buffer)
        else:
            copy_with_offsets(buffer.views, self.tensors, offsets)
        return buffer

    def wait_until_written(self) -> None:
        """Wait for the last `write`, and for a `prefetch` that still goes on."""
        if self._staging is not None:
            self._staging.wait()

    def prefetch(self, buffer: FlatBuffer) -> None:
        """Start to copy a buffer to the GPU for the `add_` that follows, unless it is there already."""
        if self._staging is not None and buffer.bytes.is_cpu:
            self._staging.prefetch(buffer)

    @torch.no_grad()
    def add_(self, buffer: FlatBuffer, unless: Tensor | None = None, targets: Targets | None = None) -> None:
        """Add a buffer to the tensors, or to `targets`, in place, `unless` that boolean on their device is true."""
        on_device: AbstractContextManager[FlatBuffer] = nullcontext(buffer)
        if self._staging is not None and buffer.bytes.is_cpu:
            on_device = self._staging.fetched(buffer)
        with on_device as source:
            if unless is not None:
                for section in source.sections:
                    section.masked_fill_(unless, 0)
            for row in self.targets() if targets is None else targets:
                pairs = [(target, view) for target, view in zip(row, source.views, strict=True) if target is not None]
                if pairs:
                    views = [view.to(target.device) for target, view in pairs]
                    torch._foreach_add_([target for target, _ in pairs], views)

    def free_device_memory(self) -> None:
        """Free the staging buffer on the device; the next `write` allocates a new one."""
        if self._staging is not None:
            self._staging.free()

    def leave_device(self) -> None:
        """Free the memory on the device for good, and unpin all buffers: the tensors are about to move to the host."""
        self.free_device_memory()
        self._staging = None
        self.host_memory.unpin()
        if self.exact is not None:
            self.exact.leave_device()

    def over(self, memory: Tensor) -> FlatBuffer:
        """View `size_bytes` bytes of existing memory, such as a neighbour's message, as a buffer."""
        sections = tuple(memory[start:end].view(dtype) for dtype, start, end in self._sections)
        return FlatBuffer(memory, sections, self._shapes)


def _plan(tensors: Sequence[Tensor]) -> tuple[list[tuple[torch.dtype, int, int]], int]:
    """Return each section's dtype, start byte and end byte, and the total size in bytes."""
    sections = []
    end = 0
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
        start = -(-end // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES  # `end`, rounded up
        end = start + sum(tensor.nbytes for tensor in tensors if tensor.dtype == dtype)
        sections.append((dtype, start, end))
    return sections, end
