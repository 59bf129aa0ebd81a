"""`Trainer(sync_batchnorm=True)`: BatchNorm over the batches of all devices of a machine.

Statistics of all machines would make each layer wait for the line twice in every step. So the devices of a machine form
a group and share theirs, and a machine whose batch is too small for that is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_decgan.compat.patches import patched
from lightning_decgan.engine.core import Engine
from lightning_decgan.peers.group import Group

LEAST_SAMPLES = 16
"""With fewer samples in a machine's batch, BatchNorm learns clearly worse than with those of several machines."""


def synchronized(module: torch.nn.Module, engine: Engine) -> AbstractContextManager[None]:
    """Return a context within which the module's BatchNorm layers share their statistics in the engine's group."""
    original: Callable[[Any, Tensor], Tensor] = _BatchNorm.forward
    layers = {layer for layer in module.modules() if isinstance(layer, _BatchNorm)}
    is_checked = False

    def forward(layer: _BatchNorm, inputs: Tensor) -> Tensor:
        nonlocal is_checked
        if layer not in layers or not layer.training or not engine.is_in_batch:
            return original(layer, inputs)
        if not is_checked:
            is_checked = True
            _check_batch(len(inputs), engine)
        return _normalize(layer, inputs, engine.group) if engine.group.size > 1 else original(layer, inputs)

    return patched(_BatchNorm, forward=forward)


@torch.compiler.disable
def _check_batch(samples: int, engine: Engine) -> None:
    on_machine = sum(engine.group.gather("a count of the batch", samples))
    if on_machine < LEAST_SAMPLES and len(engine.connection.world.workers) > engine.group.size:
        raise ValueError(
            f"sync_batchnorm=True needs at least {LEAST_SAMPLES} samples in the batches of a machine, found"
            f" {on_machine}: statistics are not shared between machines. Use a larger batch, GroupNorm, or"
            " sync_batchnorm=False"
        )


@torch.compiler.disable
def _normalize(layer: _BatchNorm, inputs: Tensor, group: Group) -> Tensor:
    layer._check_input_dim(inputs)
    values = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    axes, per_channel = [0, *range(2, inputs.ndim)], (-1, *[1] * (inputs.ndim - 2))
    own_count = values.new_full((1,), values.numel() // values.shape[1])
    sums, count = _SumInGroup.apply(torch.cat([values.sum(axes), own_count]), group).split(values.shape[1])
    mean = sums / count.detach()
    centred = values - mean.view(per_channel)
    variance = _SumInGroup.apply(centred.square().sum(axes), group) / count.detach()
    if layer.track_running_stats:
        _track(layer, mean.detach(), variance.detach() * count.detach() / (count.detach() - 1))
    outputs = centred * (variance + layer.eps).rsqrt().view(per_channel)
    if layer.weight is not None:
        outputs = outputs * layer.weight.view(per_channel)
    if layer.bias is not None:
        outputs = outputs + layer.bias.view(per_channel)
    return outputs.to(inputs.dtype)


def _track(layer: Any, mean: Tensor, variance: Tensor) -> None:
    """Update the running statistics as BatchNorm does."""
    layer.num_batches_tracked += 1
    weight = 1 / float(layer.num_batches_tracked) if layer.momentum is None else layer.momentum
    layer.running_mean.lerp_(mean.to(layer.running_mean), weight)
    layer.running_var.lerp_(variance.to(layer.running_var), weight)


class _SumInGroup(torch.autograd.Function):
    """The sum of a tensor over the members of a group. Its gradient is the sum of theirs."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, group: Group) -> Tensor:
        context.group, total = group, tensor.clone(memory_format=torch.contiguous_format)
        group.gather("a synchronized BatchNorm layer", None)
        group.average([total], divisor=1)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return _SumInGroup.apply(gradient, context.group), None
