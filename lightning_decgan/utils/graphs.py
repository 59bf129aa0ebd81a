"""Records the kernels of a function once as a CUDA graph, and replays them without running its Python code again.

A small network's kernels take less time than Python needs to launch them. A replay launches them all in one call.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.utils.random_state import RandomState

WARM_UP_CALLS = 2
"""The ordinary calls before a capture. In them, libraries choose their kernels and allocate what they keep."""

MOST_GRAPHS = 32
"""Calls of further kinds run as ordinary code, so that batches of ever new shapes cannot fill the memory."""

ROOM = 3
"""A capture needs this many times the warm-up's memory to be free. Graphs keep theirs, which other work then lacks."""

_log = logging.getLogger("lightning_decgan")
_failed_graphs: list[torch.cuda.CUDAGraph] = []  # torch's allocators may still point to them


@dataclass
class _Kind:
    """The calls that launch the same kernels, and their graph once it has been captured."""

    addresses: list[int]
    tensors: list[Tensor]  # kept alive, so that no other tensor can get one of the addresses
    calls: int = 0
    replay: Callable[[], None] | None = None
    inputs: list[Tensor | None] = field(default_factory=list)
    result: Any = None


def can_capture(device: torch.device) -> bool:
    """Whether `Graphs` would capture on this device now."""
    return Recorder.serves(device)


class Graphs:
    """Runs functions on a GPU from CUDA graphs, with one graph for each kind of call.

    A replay repeats the function's kernels on the same memory, and nothing else. So the function must not wait for the
    device or change Python objects, and must keep its lasting results in tensors that existed before the call. It may
    draw from the GPU's default generator, and gets the numbers that an ordinary call would get. Other threads may use
    other streams meanwhile.

    Args:
        subject: what the functions compute, for the log.

    Attributes:
        replays: the number of calls that a graph has served.
        obstacle: why the functions run as ordinary code; empty as long as nothing has prevented a capture.

    Example:
        >>> total = torch.zeros(2)
        >>> Graphs("a sum").run("add", total.add_, torch.ones(2), device=total.device, uses=[total])
        tensor([1., 1.])
    """

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self.replays = 0
        self.obstacle = ""
        self._kinds: dict[Hashable, _Kind] = {}
        self._recorder: Recorder | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.subject,)  # a copy has other tensors, and captures its own graphs

    def run[Result](
        self,
        key: Hashable,
        function: Callable[..., Result],
        *inputs: Tensor | None,
        device: torch.device,
        uses: Iterable[Tensor],
    ) -> Result:
        """Do what `function(*inputs)` does, exactly once. On other devices than CUDA's, this just calls it.

        Args:
            key: all Python values that decide which kernels the function launches, and with which numbers. The shapes
                and dtypes of the inputs and the state of autocast are added to it.
            function: is called for the warm-up and for the capture only.
            inputs: tensors on the device that are new in each call. They are copied, and must not be written into.
            device: where the function computes.
            uses: the other tensors that it reads or writes. If one has been replaced, all graphs are captured anew.

        Returns:
            The function's result. Its tensors may be overwritten by this object's next call, of whatever kind.
        """
        if self.obstacle or not can_capture(device):
            return function(*inputs)
        autocast = torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type)
        layouts = [None if each is None else (each.shape, each.stride(), each.dtype) for each in inputs]
        kind = self._kind((key, device, autocast, *layouts), [*uses])
        if kind is None:
            return function(*inputs)
        if self._recorder is None:
            self._recorder = Recorder(device)
        kind.calls += 1
        if kind.calls <= WARM_UP_CALLS:
            with self._recorder.warming_up():
                return function(*inputs)
        if kind.replay is None:
            self._capture(self._recorder, kind, function, inputs)
        if kind.replay is None:
            return function(*inputs)
        if given := [each for each in inputs if each is not None]:
            torch._foreach_copy_([each for each in kind.inputs if each is not None], given)
        kind.replay()
        self.replays += 1
        return kind.result

    def give_up(self, obstacle: str) -> None:
        """Run as ordinary code from now on, and log the reason once. It completes the words "because ..."."""
        if not self.obstacle:
            _log.warning("%s runs without a CUDA graph, because %s", self.subject, obstacle)
            self.obstacle = obstacle
            self.clear()

    def clear(self) -> None:
        """Drop all graphs and free their memory. Later calls capture new ones."""
        self._kinds = {}
        self._recorder = None

    def _kind(self, key: Hashable, tensors: list[Tensor]) -> _Kind | None:
        """Return the record of this kind of call, or None if there is no room for another."""
        addresses = [*map(Tensor.data_ptr, tensors)]
        kind = self._kinds.get(key)
        if kind is None and len(self._kinds) >= MOST_GRAPHS:
            return None
        if kind is not None and kind.addresses == addresses:
            return kind
        if kind is not None and kind.replay is not None:
            self.clear()
        self._kinds[key] = _Kind(addresses, [each.detach() for each in tensors])
        return self._kinds[key]

    def _capture(
        self, recorder: Recorder, kind: _Kind, function: Callable[..., Any], inputs: Iterable[Tensor | None]
    ) -> None:
        """Give a kind its graph, or give up. No kernel of the function runs."""
        if not recorder.has_room():
            self.give_up("the GPU has too little free memory")
            return
        kind.inputs = [None if each is None else each.detach().clone() for each in inputs]
        before = RandomState.capture(torch.device("cpu"))
        try:
            replay, kind.result = recorder.record(lambda: function(*kind.inputs))
        except Exception as error:  # the ordinary call that follows raises the errors that are not the capture's
            first_line = str(error).strip().partition("\n")[0]
            self.give_up(f"its capture failed ({type(error).__name__}: {first_line})")
        else:
            if before.is_current():
                kind.replay = replay
                return
            self.give_up("it draws random numbers on the CPU, which each replay would repeat")
        before.restore()


class Recorder:
    """The calls to CUDA.

    The graphs of one recorder share their temporary memory, since only one runs at a time. They also share the
    workspace of cuBLAS for its stream, which torch may free with any one of them. So they are only dropped together.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device)  # the default stream cannot be captured
        self._pool = torch.cuda.graph_pool_handle()
        self._needed_bytes = 0  # the most that one call has reserved

    @staticmethod
    def serves(device: torch.device) -> bool:
        """Whether a graph can be captured on this device now. Graphs cannot be nested."""
        return device.type == "cuda" and not torch.cuda.is_current_stream_capturing()

    @contextmanager
    def warming_up(self) -> Iterator[None]:
        """Run the block on the stream of the captures, in order with the work on the current stream."""
        current = torch.cuda.current_stream(self._stream.device)
        reserved_bytes = torch.cuda.memory_reserved(current.device)
        self._stream.wait_stream(current)
        try:
            with torch.cuda.stream(self._stream), _without_autocast_cache():
                yield
        finally:
            current.wait_stream(self._stream)
        self._needed_bytes = max(self._needed_bytes, torch.cuda.memory_reserved(current.device) - reserved_bytes)

    def has_room(self) -> bool:
        """Free what the warm-up has left, as torch cannot during a capture. Return whether a graph has room then."""
        torch.cuda.empty_cache()
        free_bytes, _ = torch.cuda.mem_get_info(self._stream.device)
        return free_bytes >= ROOM * self._needed_bytes

    def record[Result](self, function: Callable[[], Result]) -> tuple[Callable[[], None], Result]:
        """Capture a function's kernels. Return what replays them, and the result that each replay fills."""
        graph = torch.cuda.CUDAGraph()
        with self.warming_up(), _without_garbage_collection():
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                result = function()
            except BaseException:
                with suppress(RuntimeError):  # the function's error says more
                    self._end_capture(graph)
                raise
            self._end_capture(graph)
        return graph.replay, result

    def _end_capture(self, graph: torch.cuda.CUDAGraph) -> None:
        """End a capture. If CUDA has rejected it, torch's allocator and generator still behave as if it went on."""
        try:
            graph.capture_end()
        except RuntimeError:
            _failed_graphs.append(graph)
            names = "_cuda_endAllocateToPool", "_cuda_endAllocateCurrentStreamToPool"  # the second in torch 2.6 and 2.7
            end_allocating = next(getattr(torch._C, name) for name in names if hasattr(torch._C, name))
            with suppress(RuntimeError):  # newer versions have done it
                end_allocating(self._stream.device.index, self._pool)
            harmless = torch.cuda.CUDAGraph()  # the end of this capture resets the generator
            harmless.capture_begin(capture_error_mode="thread_local")
            torch.zeros(1, device=self._stream.device)
            harmless.capture_end()
            raise


@contextmanager
def _without_autocast_cache() -> Iterator[None]:
    """A graph must cast the weights itself. A cached cast would hold those of an earlier step."""
    was_enabled = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)
    try:
        yield
    finally:
        torch.set_autocast_cache_enabled(was_enabled)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """The collector might destroy an older graph, which CUDA forbids during a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
