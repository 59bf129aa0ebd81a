"""Copies a whole vector between its device and main memory, through one staging buffer on the device.

The many small copies stay on the device, and one large copy is made in each direction. A snapshot has left the buffer
before its increments arrive, so both use the same buffer. It takes as much memory as DDP's gradient buckets.
Exact swaps on a GPU work in that buffer itself, so their increments never leave the device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from typing import override

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.buffer import FlatBuffer
from lightning_decgan.gossip.tensors.device import DeviceEvent, copy_with_offsets, on_stream

_URGENT = -1  # with this priority, an exchange's kernels do not queue behind the rest of a large kernel of the batch


class Staging:
    """Copies between a device and main memory synchronously, on the training thread.

    Args:
        new_buffer: makes the buffer on the device, when it is first needed.
    """

    def __init__(self, new_buffer: Callable[[], FlatBuffer]) -> None:
        self._new_buffer = new_buffer

    @cached_property
    def _buffer(self) -> FlatBuffer:
        return self._new_buffer()

    def lend(self) -> FlatBuffer:
        """Return the buffer on the device, for the training thread to write to."""
        return self._buffer

    def send(self, tensors: Sequence[Tensor], offsets: Sequence[Tensor | None], target: FlatBuffer) -> None:
        """Copy tensors to a buffer in main memory, adding each tensor's offset if it has one."""
        copy_with_offsets(self._buffer.views, tensors, offsets)
        target.copy_(self._buffer)

    def prefetch(self, source: FlatBuffer) -> None:
        """Start the copy that `fetched` will need. This class does nothing, as only the training thread may copy."""

    def fetched(self, source: FlatBuffer) -> AbstractContextManager[FlatBuffer]:
        """Return a context manager that yields a copy of `source`, a buffer in main memory, on the device."""
        return nullcontext(self._buffer.copy_(source))

    def wait(self) -> None:
        """Wait for the copies that have begun."""

    def beside_training(self) -> AbstractContextManager[None]:
        """Return a context manager in which another thread's device work runs after what training has queued so far."""
        return nullcontext()

    def free(self) -> None:
        """Free the buffer on the device; it is allocated again when it is needed."""
        self.wait()
        vars(self).pop("_buffer", None)


class StreamStaging(Staging):
    """Copies on a separate stream, so that the transfers overlap with the next batch."""

    def __init__(self, new_buffer: Callable[[], FlatBuffer], device: torch.device) -> None:
        super().__init__(new_buffer)
        self._device, self._stream = device, torch.Stream(device=device, priority=_URGENT)
        self._used = torch.Event(device=device)  # recorded when the training stream has read the fetched buffer
        self._prefetched: FlatBuffer | None = None

    @property
    def _training_stream(self) -> torch.Stream:
        return torch.accelerator.current_stream(self._device)

    @override
    def lend(self) -> FlatBuffer:
        self._training_stream.wait_stream(self._stream)
        self._prefetched = None
        return self._buffer

    @override
    def send(self, tensors: Sequence[Tensor], offsets: Sequence[Tensor | None], target: FlatBuffer) -> None:
        copy_with_offsets(self.lend().views, tensors, offsets)
        self._stream.wait_stream(self._training_stream)
        with on_stream(self._stream):
            target.bytes.copy_(self._buffer.bytes, non_blocking=True)

    @override
    def prefetch(self, source: FlatBuffer) -> None:
        self._stream.wait_event(self._used)
        with on_stream(self._stream):
            self._buffer.bytes.copy_(source.bytes, non_blocking=True)
        self._prefetched = source

    @override
    @contextmanager
    def fetched(self, source: FlatBuffer) -> Iterator[FlatBuffer]:
        self._training_stream.wait_stream(self._stream)
        if self._prefetched is not source:  # nothing was prefetched, as for increments restored from a checkpoint
            self._buffer.copy_(source)
            self._prefetched = None
        yield self._buffer  # a prefetched copy stays, because each optimizer's step takes its own part of it
        self._used.record(self._training_stream)

    @override
    def wait(self) -> None:
        with on_stream(self._stream):
            copied = DeviceEvent(self._device)
        copied.wait()

    @override
    def beside_training(self) -> AbstractContextManager[None]:
        self._stream.wait_stream(self._training_stream)
        return self._on_own_stream_until_done()

    @contextmanager
    def _on_own_stream_until_done(self) -> Iterator[None]:
        with on_stream(self._stream):
            yield
        self.wait()

    @override
    def free(self) -> None:
        self._prefetched = None
        super().free()
