"""Timing and waiting on a device that runs asynchronously, such as a GPU.

The host only queues work for such a device, so the host's clock says little about how long a batch takes. And a thread
that asks for a result too early keeps a core busy until the result is ready. So times are read from the device's
events, and threads sleep until the device has caught up.
"""

from __future__ import annotations

import statistics
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

CPU = torch.device("cpu")
LEAD_PART = 0.25
"""The host stops waiting for an exchange this fraction of a batch before its end, to queue the next batch in time."""

_ONE_THREAD_TYPES = {"mps"}  # using such a device from two threads can abort the process
_POLL_SECONDS = 0.0005
_TIMED_BATCHES = 9  # the duration of a batch is the median of this many
# The numbers in a bundle. On a device they limit its temporary memory; on the CPU they should stay in the cache.
_BUNDLE_NUMBERS, _CPU_BUNDLE_NUMBERS = 1 << 23, 1 << 18


def has_streams(device: torch.device) -> bool:
    """Whether a device queues its work on streams, so that the gossip thread can use it beside the training."""
    return device.type not in {"cpu", "meta", *_ONE_THREAD_TYPES}


def needs_training_thread(device: torch.device) -> bool:
    """Whether only the training thread may use a device."""
    return device.type in _ONE_THREAD_TYPES


class DeviceEvent:
    """The point in time at which a device finishes the work queued on its current stream so far, like a CUDA event.

    Example: on the CPU that point is reached at once.
        >>> DeviceEvent(CPU).has_come
        True
    """

    def __init__(self, device: torch.device) -> None:
        self._event: Any = None
        self._can_sleep = device.type == "cuda"  # its driver can wake a thread, so the thread need not keep asking
        if self._can_sleep:
            self._event = torch.cuda.Event(enable_timing=True, blocking=True)
            self._event.record(torch.cuda.current_stream(device))
        elif has_streams(device):
            self._event = torch.Event(device=device, enable_timing=True)
            self._event.record(torch.accelerator.current_stream(device))
        elif needs_training_thread(device):
            torch.accelerator.synchronize(device)
        self.host_time = time.perf_counter()

    @property
    def has_come(self) -> bool:
        """Whether the device has reached this point."""
        return self._event is None or self._event.query()

    def wait(self) -> None:
        """Sleep until the device has reached this point."""
        if self._can_sleep:
            self._event.synchronize()
        while not self.has_come:
            time.sleep(_POLL_SECONDS)

    def seconds_since(self, earlier: DeviceEvent) -> float:
        """Return the seconds from `earlier` to this point; the device must have reached both."""
        if self._event is None or earlier._event is None:
            return self.host_time - earlier.host_time
        return earlier._event.elapsed_time(self._event) / 1000  # from milliseconds


def move(tensor: Tensor, device: torch.device) -> Tensor:
    """Return `tensor.to(device)`, and let the thread sleep while the device finishes its earlier work."""
    if tensor.device != device:
        DeviceEvent(device if tensor.is_cpu else tensor.device).wait()
    return tensor.to(device)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Queue a copy from main memory to a device, without waiting. `tensor` must not change until it is done."""
    if device.type == "cuda":  # CUDA may wait for the stream before it copies from memory that is not pinned
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=True)


class Download:
    """A few numbers on their way from a device to main memory. Making it does not wait for the device."""

    def __init__(self, tensor: Tensor) -> None:
        self._on_host = tensor.to(CPU, non_blocking=has_streams(tensor.device))
        self._copied = DeviceEvent(tensor.device)

    def result(self) -> Tensor:
        """Sleep until the numbers have arrived, and return them."""
        self._copied.wait()
        return self._on_host


@contextmanager
def written_on(device: torch.device, target: Tensor) -> Iterator[Tensor]:
    """Yield a tensor on a device to write to. At the end, one copy after one wait takes it to `target` on the CPU."""
    if device == CPU:
        yield target
        return
    on_device = torch.empty_like(target, device=device)
    yield on_device
    copy_(target, on_device)


def bundles[Item](
    items: Iterable[Item],
    tensor_of: Callable[[Item], Tensor],
    key: Callable[[Item], Hashable] = lambda _: None,
    device_numbers: int = _BUNDLE_NUMBERS,
) -> list[list[Item]]:
    """Divide items into lists whose tensors one `torch._foreach_` call can process in a few launches.

    The items of a list have the same `key`, and their tensors the same device and dtype. Tensors that are not
    contiguous are kept apart, since a single one can make torch launch an operation for each tensor of its list.
    On a GPU, a list of several tensors has at most `device_numbers` numbers.

    Example:
        >>> bundles([torch.ones(1), torch.ones(1).int(), torch.zeros(1)], tensor_of=lambda tensor: tensor)
        [[tensor([1.]), tensor([0.])], [tensor([1], dtype=torch.int32)]]
    """
    found: list[list[Item]] = []
    latest: dict[Hashable, tuple[list[Item], int]] = {}  # each kind's last bundle, and the numbers that it has room for
    for item in items:
        tensor = tensor_of(item)
        kind = tensor.device, tensor.dtype, tensor.is_contiguous(), key(item)
        bundle, room = latest.get(kind, ([], -1))
        if tensor.numel() > room:
            bundle, room = [], _CPU_BUNDLE_NUMBERS if tensor.is_cpu else device_numbers
            found.append(bundle)
        bundle.append(item)
        latest[kind] = bundle, room - tensor.numel()
    return found


def empty_rows(rows: int, width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized matrix. Unlike torch, NumPy asks for huge pages, which cost far less to touch."""
    if device != CPU or not rows:
        return torch.empty(rows, width, dtype=dtype, device=device)
    return torch.from_numpy(np.empty((rows, width * dtype.itemsize), np.uint8)).view(dtype)


def copy_(target: Tensor, source: Tensor) -> None:
    """Copy `source` to `target` in main memory, and let the thread sleep until the device has computed `source`."""
    if not source.is_cpu:
        source = source.to(target.dtype)
        DeviceEvent(source.device).wait()
    target.copy_(source)


def copy_with_offsets(targets: Sequence[Tensor], sources: Sequence[Tensor], offsets: Sequence[Tensor | None]) -> None:
    """Set each target to its source plus its offset, if it has one. All are on one device, and gradients are off."""
    triples = zip(targets, sources, offsets, strict=True)
    moved = [(target, source, offset) for target, source, offset in triples if offset is not None]
    # A CPU needs few passes over the memory, and a GPU needs few kernels.
    if moved and len(moved) == len(targets) and targets[0].is_cpu:
        for target, source, offset in moved:
            # `expand_as` refuses a tensor that has grown: it would overwrite the next one.
            torch.add(source.expand_as(target), offset, out=target)
    else:
        copy_all(targets, sources)
        add_all([target for target, _, _ in moved], [offset for _, _, offset in moved])


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source to its target of the same shape, in few launches. All are on one device."""
    for its_targets, its_sources in _alike(targets, sources):
        torch._foreach_copy_(its_targets, its_sources)


def add_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Add each source to its target of the same shape, in few launches. All are on one device."""
    for its_targets, its_sources in _alike(targets, sources):
        if its_targets[0].is_cpu or its_targets[0].dtype == its_sources[0].dtype:
            torch._foreach_add_(its_targets, its_sources)
            continue
        # Only a copy may mix dtypes in one launch. So add in the wider dtype, and round once, as `add_` would.
        dtype = torch.promote_types(its_targets[0].dtype, its_sources[0].dtype)
        for bundle in bundles(zip(its_targets, its_sources, strict=True), itemgetter(0)):
            some_targets, some_sources = zip(*bundle, strict=True)
            sums = _in_dtype(some_targets, dtype, copy=True)
            torch._foreach_add_(sums, _in_dtype(some_sources, dtype))
            torch._foreach_copy_(some_targets, sums)


def _in_dtype(tensors: Sequence[Tensor], dtype: torch.dtype, copy: bool = False) -> list[Tensor]:
    """Do what `Tensor.to` does for each of some tensors of one dtype."""
    if tensors[0].dtype == dtype and not copy:
        return [*tensors]
    converted = [torch.empty_like(tensor, dtype=dtype) for tensor in tensors]
    torch._foreach_copy_(converted, [*tensors])
    return converted


def _alike(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Iterable[tuple[list[Tensor], list[Tensor]]]:
    """Divide pairs of tensors into lists that a GPU can process together.

    A single pair with other dtypes, or whose strides differ, would make torch launch a kernel for each pair of a list.
    """
    if targets and targets[0].is_cpu:
        return [([*targets], [*sources])]
    kinds: dict[Hashable, tuple[list[Tensor], list[Tensor]]] = defaultdict(lambda: ([], []))
    for target, source in zip(targets, sources, strict=True):
        its_targets, its_sources = kinds[target.dtype, source.dtype, target.stride() == source.stride()]
        its_targets.append(target)
        its_sources.append(source)
    return kinds.values()


@contextmanager
def on_stream(stream: torch.Stream) -> Iterator[None]:
    """Make a stream the current one within the block; before torch 2.7 a stream is not a context manager."""
    before = torch.accelerator.current_stream(stream.device)
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(before)


class ReadingStreams:
    """Lets other threads read the training's tensors without waiting for the batches that are queued later.

    A thread begins on the default stream, where each read would wait for all that training has queued by then.
    """

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.Stream] = {}  # kept, because torch caches memory for each stream

    def after_queued_work(self, devices: Iterable[torch.device]) -> AbstractContextManager[None]:
        """Return a context manager for another thread. Call this on the training thread.

        Entering it sleeps until the devices have done what is queued now. The thread must keep the tensors that it
        reads until it has the results, or training could reuse their memory.
        """
        queued = {device: DeviceEvent(device) for device in filter(has_streams, devices)}
        for device in queued.keys() - self._streams.keys():
            self._streams[device] = torch.Stream(device=device)
        return self._after(queued)

    @contextmanager
    def _after(self, queued: dict[torch.device, DeviceEvent]) -> Iterator[None]:
        with ExitStack() as stack:
            for device, event in queued.items():
                stack.enter_context(on_stream(self._streams[device]))
                event.wait()
            yield


class BatchTimer:
    """Times batches as their device runs them, and keeps the host at most one batch ahead of the device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._durations = deque[float](maxlen=_TIMED_BATCHES)  # in seconds
        self._host_durations = deque[float](maxlen=_TIMED_BATCHES)  # how long the host has taken to queue them
        self._began = self._ended = DeviceEvent(device)  # the beginning of this batch, and the end of the last
        # The beginning and end of each part of a batch that is not timed yet, and of the parts that the next one gets.
        self._running: list[tuple[DeviceEvent, DeviceEvent]] = []
        self._carried: list[tuple[DeviceEvent, DeviceEvent]] = []
        # The end of the batch before the last: as a `DeviceEvent`, and by the host's clock.
        self._previous_end = self._ended
        self._previous_end_time = time.perf_counter()

    @property
    def seconds(self) -> float:
        """The median duration of the last batches; 0 until one has been timed."""
        return statistics.median(self._durations or [0.0])

    @property
    def spare_seconds(self) -> float:
        """By how much the host has queued the last batches faster than the device has run them."""
        return max(self.seconds - statistics.median(self._host_durations or [0.0]), 0.0)

    def seconds_so_far(self) -> float:
        """Wait for the work that the current batch has queued so far, and return the time since the batch began."""
        now = DeviceEvent(self._device)
        now.wait()
        return now.seconds_since(self._running[-1][0] if self._running else self._began)

    def begin_batch(self) -> None:
        """Start timing a batch. Call this before the batch queues its work."""
        self._began = DeviceEvent(self._device)

    def carry_over(self) -> None:
        """Count the time since `begin_batch` as a part of the next batch. It is what a batch has done after its end."""
        self._carried = [(self._began, DeviceEvent(self._device))]

    def end_batch(self) -> None:
        """Note that a batch has queued all its work, and block until the device has finished the batch before it."""
        previous, self._ended = self._ended, DeviceEvent(self._device)
        parts, self._carried = [*self._carried, (self._began, self._ended)], []
        self._host_durations.append(sum(ended.host_time - began.host_time for began, ended in parts))
        had_come = previous.has_come
        previous.wait()
        end_time = time.perf_counter()
        if had_come:  # the host has not seen that batch end, so it takes the time from the device's events
            end_time = min(end_time, self._previous_end_time + previous.seconds_since(self._previous_end))
        self._previous_end, self._previous_end_time = previous, end_time
        self._count_running()
        self._running = parts
        if self._ended.has_come:
            self._count_running()

    def _count_running(self) -> None:
        if self._running:
            self._durations.append(sum(ended.seconds_since(began) for began, ended in self._running))
            self._running = []

    def wait_for_batch(self) -> None:
        """Sleep until the device has finished the batch for which `end_batch` was last called."""
        self._ended.wait()

    @property
    def is_computing(self) -> bool:
        """Whether the device is still busy with the batch for which `end_batch` was last called."""
        return not self._ended.has_come

    @property
    def is_waiting_free(self) -> bool:
        """Whether the host can wait a little longer, and still give the device its next batch in time."""
        return self.is_computing and time.perf_counter() < self._previous_end_time + (1 - LEAD_PART) * self.seconds
