"""Puts the channels of feature maps last in memory, which makes a training step faster: on a CPU by about a tenth.

`Tensor.view` fails on that layout, and it spreads to the gradients of inputs and weights. So a network uses it only
within the package's own training step, and only while it has no layer or hook that the user has written.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

_KNOWN_LAYERS = "torch.nn.", "lightning_decgan."
_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"

_is_allowed = ContextVar("channels_last", default=False)


@contextmanager
def allowing_channels_last(is_allowed: bool) -> Iterator[None]:
    """Declare whether the block calls networks and takes their gradients without any code of the user's."""
    token = _is_allowed.set(is_allowed)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def may_put_channels_last(network: nn.Module, inputs: Tensor, on_a_cpu: bool = True) -> bool:
    """Whether the layout pays in this call of a network, and only torch and this package would see it.

    Without `on_a_cpu`, the network uses it on a GPU only.
    """
    if torch.compiler.is_compiling() or not _is_allowed.get():  # the compiler chooses for itself
        return False
    if not (inputs.is_cuda or (inputs.is_cpu and on_a_cpu)):
        return False
    has_global_hooks = any(getattr(torch_module, f"_global{hooks}") for hooks in _HOOKS)
    return not has_global_hooks and all(map(_is_unchanged, network.modules()))


def _is_unchanged(layer: nn.Module) -> bool:
    attributes = vars(layer)
    forward = getattr(type(layer), "forward", None)  # TorchScript's classes have none
    if not getattr(forward, "__module__", "").startswith(_KNOWN_LAYERS) or "forward" in attributes:
        return False
    has_hooks_on_weights = any(weight is not None and weight._backward_hooks for weight in layer._parameters.values())
    return not has_hooks_on_weights and not any(map(attributes.get, _HOOKS))


def channels_last(maps: Tensor) -> Tensor:
    """Return the maps in that layout, which convolutions then keep. Their gradient comes back in the usual one."""
    if maps.requires_grad:
        maps = maps.reshape(-1).view(maps.shape)  # the backward pass of these two makes the gradient contiguous
    return maps.contiguous(memory_format=torch.channels_last)
