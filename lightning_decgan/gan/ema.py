"""The averaged generator: an exponential moving average of the weights in training, from which images are sampled."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim.swa_utils import get_ema_multi_avg_fn

from lightning_decgan.gan.sampling import evaluating
from lightning_decgan.gan.trial import is_ours
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.temporary import changed

MEASURE_EVERY = 4
"""An average that measures its own BatchNorm statistics draws a batch after so many of its updates."""

LEAST_MOMENTUM = 0.04  # so the statistics remember about 100 updates,
_LEAST_DECAY = 0.99  # and an average that changes faster than that cannot have its own


def averaged_copy(network: nn.Module) -> nn.Module:
    """The start of an average: a copy without gradients, in single precision at least."""
    network = getattr(network, "_orig_mod", network)  # without what torch.compile has wrapped round it
    # Older normalisations keep the weight that they have computed, and deepcopy refuses it.
    kept = [value for module in network.modules() for value in vars(module).values() if isinstance(value, Tensor)]
    average = copy.deepcopy(network, {id(value): value.detach().clone() for value in kept})
    vars(average)["counts_skipped_steps"] = True  # so a slower worker need not take it from a faster one
    return average.requires_grad_(False)._apply(precisely(lambda tensor: tensor))


def precisely(change: Callable[[Tensor], Tensor]) -> Callable[[Tensor], Tensor]:
    """``change``, but to single precision where it would be half: a slow average moves by less than half can hold."""

    def converted(tensor: Tensor) -> Tensor:
        found = change(tensor)
        return (
            convert(tensor, found.device, torch.float32) if found.is_floating_point() and found.itemsize < 4 else found
        )

    return converted


@torch.no_grad()
def update_average(average: nn.Module, network: nn.Module, decay: float | Tensor, with_statistics: bool = True) -> None:
    """``average = decay * average + (1 - decay) * value``, for parameters and the statistics of normalisation layers.

    Other buffers (counters, the singular vectors of spectral normalisation) are copied. Without ``with_statistics``
    the statistics are left as they are. In a CUDA graph, a ``decay`` that changes must be a tensor on the device.

    Source: Karras et al. 2018, "Progressive Growing of GANs" (arXiv:1710.10196), section A.1; Yazıcı et al. 2019,
    "The Unusual Effectiveness of Averaging in GAN Training" (arXiv:1806.04498).
    """
    means: list[Tensor] = list(average.parameters())
    values: list[Tensor] = [parameter.detach() for parameter in network.parameters()]
    statistics = {
        id(buffer) for layer in average.modules() if isinstance(layer, _NormBase) for buffer in layer.buffers()
    }
    for mean, buffer in zip(average.buffers(), network.buffers(), strict=True):
        if id(mean) not in statistics or not mean.is_floating_point():
            mean.copy_(buffer)
        elif with_statistics:
            means.append(mean)
            values.append(buffer)
    values = [value.to(mean.dtype) for mean, value in zip(means, values, strict=True)]
    if isinstance(decay, Tensor):
        weights = {dtype: (1 - decay).to(dtype) for dtype in {mean.dtype for mean in means}}
        torch._foreach_lerp_(means, values, [weights[mean.dtype] for mean in means])
    else:
        get_ema_multi_avg_fn(decay)(means, values, 0)


def can_measure_statistics(network: nn.Module, decay: float) -> bool:
    """Whether a network's average should measure its own BatchNorm statistics, which fit better than averaged ones.

    That takes further forward passes. Only this package's networks are known to change nothing else in them.
    """
    if decay < _LEAST_DECAY or not is_ours(network):
        return False
    norms = [layer for layer in network.modules() if isinstance(layer, _NormBase)]
    return bool(norms) and all(isinstance(layer, nn.BatchNorm2d) and layer.training for layer in norms)


def momentum_after(updates: int) -> float:
    """The momentum with which an average measures its statistics. A young one forgets sooner."""
    return max(1 / (1 + updates / 16), LEAST_MOMENTUM)


@torch.no_grad()
def measure_statistics(average: nn.Module, momentum: float, *arguments: Tensor) -> None:
    """Move an average's BatchNorm statistics towards those of a batch that it draws."""
    with evaluating(average), ExitStack() as measuring:
        for layer in average.modules():
            if isinstance(layer, nn.BatchNorm2d):
                measuring.enter_context(changed(layer, training=True, momentum=momentum))
        average(*arguments)
