"""Puts the channels of feature maps last in memory, which makes a training step on a CPU about a tenth faster.

`Tensor.view` fails on that layout, so a network uses it only where no code of the user's can get hold of such a tensor.
Evaluation keeps the usual layout, so that a checkpoint always draws the same bits and exports need no special care.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

_KNOWN_LAYERS = "torch.nn.", "lightning_decgan."
_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"


def may_put_channels_last(network: nn.Module, inputs: Tensor) -> bool:
    """Whether the layout pays in this call of a network, and only layers of torch and this package would see it."""
    if not network.training or not inputs.is_cpu or torch.compiler.is_compiling():  # the compiler chooses for itself
        return False
    return is_closed(network)


def is_closed(network: nn.Module) -> bool:
    """Whether a network has no layer, hook or `forward` that the user has written."""
    if any(getattr(torch_module, f"_global{hooks}") for hooks in _HOOKS):
        return False
    return all(map(_is_unchanged, network.modules()))


def _is_unchanged(layer: nn.Module) -> bool:
    attributes = vars(layer)
    forward = getattr(type(layer), "forward", None)  # TorchScript's classes have none
    is_known = getattr(forward, "__module__", "").startswith(_KNOWN_LAYERS) and "forward" not in attributes
    return is_known and not any(map(attributes.get, _HOOKS))


def channels_last(maps: Tensor) -> Tensor:
    """Return the maps in that layout, which convolutions then keep. Their gradient comes back in the usual one."""
    if maps.requires_grad:
        maps = maps.reshape(-1).view(maps.shape)  # the backward pass of these two makes the gradient contiguous
    return maps.contiguous(memory_format=torch.channels_last)
