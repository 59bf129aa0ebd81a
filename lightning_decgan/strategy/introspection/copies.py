"""Recognizes, by their shapes, tensors outside the module that may be a copy of some of its weights.

Values would not tell: a moving average may begin at zero, and may be far from the weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy

from lightning_decgan.strategy.introspection.versions import is_number, some_items


class WeightShapes:
    """The shapes of a module's parameters, and of the flat vectors that its parameters and layers would make."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self._shapes: set[tuple[int, ...]] = set()
        for layer in module.modules():
            weights = [weight for weight in layer.parameters() if not is_lazy(weight)]
            sizes = [weight.numel() for weight in weights]
            trained_size = sum(weight.numel() for weight in weights if weight.requires_grad)
            self._shapes.update(tuple(weight.shape) for weight in weights)
            self._shapes.update((size,) for size in (*sizes, sum(sizes), trained_size) if size)

    def may_be_copied_in(self, things: Iterable[Any]) -> bool:
        """Whether the tensors, arrays and layers among `things` may hold a copy of any weight."""
        tensors = [*_weight_like(things)]
        if self._shapes.isdisjoint(tuple(tensor.shape) for tensor in tensors):
            return False
        own = _addresses([*self._module.parameters(), *self._module.buffers()])
        shapes = {tuple(tensor.shape) for tensor in tensors if own.isdisjoint(_addresses([tensor]))}
        # Unrelated networks often have biases of the same length, so vectors count only if no matrix is beside them.
        return not self._shapes.isdisjoint({shape for shape in shapes if len(shape) > 1} or shapes)

    def refers_to_model(self, value: Any) -> bool:
        """Whether a value is one of the module's own weights, or holds some, as a state dict does."""
        addresses = _addresses(some_items(value) if isinstance(value, list | tuple | dict) else [value])
        return bool(addresses) and not addresses.isdisjoint(_addresses(self._module.parameters()))


def _weight_like(things: Iterable[Any]) -> Iterator[Any]:
    """Yield the floating-point tensors and arrays, also those of layers. Single numbers are watched as numbers."""
    for thing in things:
        if isinstance(thing, Module):
            yield from _weight_like([*thing.parameters(), *thing.buffers()])
        elif isinstance(thing, Tensor) and not (is_lazy(thing) or thing.is_nested or is_number(thing)):
            yield from [thing] if thing.is_floating_point() or thing.is_complex() else []
        elif isinstance(thing, np.ndarray) and thing.dtype.kind in "fc" and not is_number(thing):
            yield thing


def _addresses(items: Iterable[Any]) -> set[int]:
    tensors = (item for item in items if isinstance(item, Tensor) and not is_lazy(item))
    return {tensor.data_ptr() or id(tensor) for tensor in tensors if tensor.layout == torch.strided}
