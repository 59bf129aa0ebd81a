"""Finds the copies of the weights that optimizers keep, so that gossip can add its increments to them too.

Master weights, the slow weights of Lookahead and the starting point of MADGRAD are such copies. An optimizer pulls the
parameters towards them, which would take back an increment that only the parameters got.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lightning_decgan.gossip.optimizers.probe import is_dense, resembles, state_of, values_of, with_inner
from lightning_decgan.gossip.optimizers.profile import profiles

_DEPTH = 5  # master weights are searched for this deep in an optimizer's attributes
_FIRST_SEARCHES = 4  # the search runs after this many batches in a row, and then at powers of two


class CopyFinder:
    """Finds the copies that one optimizer keeps of a module's parameters."""

    def __init__(self, optimizer: Optimizer, module: Module) -> None:
        self._optimizer, self._module = optimizer, module
        self._is_copy: dict[str, bool] = {}  # by name in the state; what the probe lacked is judged by its values
        self._master_weights: dict[Tensor, Tensor] = {}
        self._size = -1  # of the optimizer's state
        self._checks = 0  # since that size changed

    def find(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield parameters with a copy of each, perhaps repeatedly. Call this after a batch, before any increment."""
        yield from self._in_state()
        size = len(getattr(self._optimizer, "state", ()))
        self._size, self._checks = size, self._checks + 1 if size == self._size else 1
        # Master weights may be anywhere. Repeat the search: a weight that is still zero cannot be told from a moment.
        if self._checks <= _FIRST_SEARCHES or self._checks.bit_count() == 1:
            # Those that are known stay so: an increment may have rounded their parameter since the step.
            self._master_weights |= _find_master_weights(self._optimizer, self._module)
        yield from self._master_weights.items()

    def check(self, has_copies: bool, has_stepped: bool) -> None:
        """Raise a RuntimeError if the optimizer would take back what gossip adds, although the copies get it too."""
        optimizer = self._optimizer
        losing = [profile for profile in profiles(optimizer) if profile.loses_increments]
        if not losing or getattr(optimizer, "constrains_weights", False):
            return
        # The probe knows only the copies in the state. Master weights elsewhere are found by their values, and may be
        # made in the first step.
        is_searched = has_stepped or not hasattr(type(optimizer).step, "hooked")
        lacks_copies = not has_copies and is_searched and any(values_of(each).any() for each in _parameters(optimizer))
        if lacks_copies or any(profile.copy_names for profile in losing):
            raise RuntimeError(
                f"the optimizer {type(optimizer).__name__} keeps only {max(losing[0].kept, 0):.0%} of what gossip adds"
                " to the weights, so the workers would not come together. If it has a copy of the weights, keep that in"
                " optimizer.state[parameter], in the parameter's shape; or use another optimizer. If it only projects"
                " the weights onto a constraint, set optimizer.constrains_weights = True"
            )

    def _in_state(self) -> Iterator[tuple[Tensor, Tensor]]:
        family = with_inner(self._optimizer)
        found = {profile for each in family for profile in profiles(each)}
        self._is_copy |= {name: False for profile in found for name in profile.state_names}
        self._is_copy |= {name: True for profile in found for name in profile.copy_names}
        for parameter in sorted(_parameters(self._optimizer), key=Tensor.numel, reverse=True):
            for name, value in state_of(family, parameter):
                if self._is_copy.get(name, True) and is_dense(value) and value.shape == parameter.shape:
                    if name not in self._is_copy and values_of(parameter).any():  # the largest parameter decides
                        self._is_copy[name] = resembles(value, parameter)
                    if self._is_copy.get(name):
                        yield parameter, value.detach()


@contextmanager
def moving_along(copies: Sequence[dict[Tensor, Tensor]]) -> Iterator[None]:
    """Move the copies as far as the block moves their parameters."""
    pairs = [(parameter, copy) for each in copies for parameter, copy in each.items()]
    for parameter, copy in pairs:
        copy.sub_(parameter.detach().to(copy.device))
    try:
        yield
    finally:
        for parameter, copy in pairs:
            copy.add_(parameter.detach().to(copy.device))


class OverwriteDetector(TorchDispatchMode):
    """Detects a step that overwrites a parameter without reading it, which would discard the gossip's increments."""

    def __init__(self, parameter: Tensor) -> None:
        super().__init__()
        self._parameter = parameter
        self._memory = parameter.untyped_storage().data_ptr()
        self._is_read = self._is_written = False

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # An operation overwrites its `out` argument, and `copy_` its first one. All other arguments are read.
        other_kwargs = dict(kwargs or {})
        out = other_kwargs.pop("out", None)
        written_args, read_args = (args[:1], args[1:]) if "copy_." in f"{operation}" else ((), args)
        self._is_written |= self._is_among([out, *written_args])
        self._is_read |= not operation.is_view and self._is_among([read_args, other_kwargs])
        return operation(*args, **(kwargs or {}))

    def _is_among(self, things: Any) -> bool:
        tensors = (leaf for leaf in tree_leaves(things) if is_dense(leaf))
        return any(tensor.untyped_storage().data_ptr() == self._memory for tensor in tensors)

    def stop(self) -> None:
        """Stop watching."""
        self.__exit__(None, None, None)

    def check(self, optimizer: Optimizer) -> None:
        """Raise a RuntimeError if the step has overwritten the parameter without reading it."""
        is_replaced = self._parameter.untyped_storage().data_ptr() != self._memory
        if (self._is_written or is_replaced) and not self._is_read:
            raise RuntimeError(
                f"the optimizer {type(optimizer).__name__} writes over its parameters in each step, from a copy that"
                " the gossip cannot reach, so the workers would not come together. Keep that copy in"
                " optimizer.state[parameter], in the parameter's shape; or use an optimizer of torch.optim with float32"
                ' parameters and precision="bf16-mixed"'
            )


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


@torch.no_grad()
def _find_master_weights(optimizer: Optimizer, module: Module) -> dict[Tensor, Tensor]:
    """Map each parameter to a tensor in the optimizer that has its shape and, up to rounding, its values."""
    taken = {tensor.data_ptr() for tensor in module.parameters()}
    by_shape: dict[torch.Size, list[Tensor]] = {}
    for tensor in _tensors_in(vars(optimizer), _DEPTH, {id(module)}):
        by_shape.setdefault(tensor.shape, []).append(tensor)
    copies = {}
    for parameter in _parameters(optimizer):
        if not is_dense(parameter):
            continue
        values = values_of(parameter)
        in_state = [*_tensors_in(getattr(optimizer, "state", {}).get(parameter), 1, set())]
        rounding = torch.finfo(parameter.dtype).eps * values.abs()
        if not values.any():
            continue  # a weight that is still zero cannot be told from a moment
        for tensor in in_state + by_shape.get(parameter.shape, []):
            is_free = tensor.shape == parameter.shape and tensor.data_ptr() not in taken
            if is_free and ((values_of(tensor) - values).abs() <= rounding).all():
                copies[parameter] = tensor.detach()
                taken.add(tensor.data_ptr())
                break
    return copies


def _tensors_in(thing: Any, depth: int, seen: set[int]) -> Iterator[Tensor]:
    """Yield the dense floating-point tensors within `depth` levels of an object's containers and attributes."""
    if id(thing) in seen:
        return
    seen.add(id(thing))
    if isinstance(thing, Tensor):
        if is_dense(thing):
            yield thing
    elif depth and not callable(thing):
        values = thing.values() if isinstance(thing, dict) else getattr(thing, "__dict__", {}).values()
        children = thing if isinstance(thing, list | tuple) else values
        for child in children:
            yield from _tensors_in(child, depth - 1, seen)
