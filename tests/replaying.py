"""A CUDA graph's behaviour on a CPU, so that code for `Graphs` is tested without a GPU.

A recording keeps torch's operations with their very tensors and Python numbers, and undoes their effects. A replay
repeats the operations on that memory, and runs no other code. So whatever a real graph would freeze is frozen here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_decgan.utils import graphs

_WAITING = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


def _tensors(tree: Any) -> list[Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor)]


def _memory(tensor: Tensor) -> Tensor:
    return torch.empty(0, dtype=torch.uint8).set_(tensor.untyped_storage())


def _pinned(tree: Any) -> Any:
    """The tensors' present memory and shapes, whatever becomes of the Python objects."""
    return tree_map_only(Tensor, lambda tensor: tensor.data, tree)


class _Recording(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.operations: list[tuple[Any, ...]] = []
        self.before: dict[int, tuple[Tensor, Tensor]] = {}
        self._made: set[int] = set()

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        is_plain_index = operation is torch.ops.aten.index.Tensor and all(
            each.dtype != torch.bool for each in _tensors(args[1])
        )
        if _WAITING & {*operation.tags} and not is_plain_index:
            raise RuntimeError(f"{operation} waits for the device")
        given = {each.untyped_storage().data_ptr(): each for each in _tensors((args, kwargs))}
        for address in given.keys() - self.before.keys() - self._made:
            self.before[address] = _memory(given[address]), _memory(given[address]).clone()
        result = operation(*args, **kwargs)
        self._made |= {each.untyped_storage().data_ptr() for each in _tensors(result)} - given.keys()
        if not operation.is_view and torch.Tag.inplace_view not in operation.tags:
            self.operations.append(
                (operation, _pinned(args), _pinned(kwargs), _pinned(result), torch.is_grad_enabled())
            )
        return result

    def replay(self) -> None:
        for operation, args, kwargs, result, has_grad in self.operations:
            with torch.autocast("cpu", enabled=False), torch.set_grad_enabled(has_grad):
                found = operation(*args, **kwargs)
            for fixed, new in zip(tree_leaves(result), tree_leaves(found), strict=True):
                if isinstance(fixed, Tensor) and fixed.data_ptr() != new.data_ptr():
                    fixed.copy_(new)


class CpuRecorder:
    """Takes the place of `graphs.Recorder`. Torch's generator on the CPU plays that of the GPU."""

    def __init__(self, device: torch.device) -> None:
        pass

    @staticmethod
    def serves(device: torch.device) -> bool:
        return True

    def warming_up(self) -> AbstractContextManager[None]:
        return nullcontext()

    def has_room(self) -> bool:
        return True

    def record(self, function: Callable[[], Any]) -> tuple[Callable[[], None], Any]:
        recording = _Recording()
        try:
            with torch.random.fork_rng(devices=[]), graphs._without_autocast_cache(), recording:
                return recording.replay, function()
        finally:
            for memory, values in recording.before.values():
                memory.copy_(values)


@contextmanager
def replaying_on_the_cpu() -> Iterator[None]:
    """Within the block, `Graphs` records and replays on a CPU."""
    with mock.patch.object(graphs, "Recorder", CpuRecorder):
        yield
