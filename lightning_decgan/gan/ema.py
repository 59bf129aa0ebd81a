"""The averaged generator: an exponential moving average of the weights in training, from which images are sampled."""

from __future__ import annotations

import copy
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim.swa_utils import get_ema_multi_avg_fn

from lightning_decgan.utils.casting import convert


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
def update_average(average: nn.Module, network: nn.Module, decay: float) -> None:
    """``average = decay * average + (1 - decay) * value``, for parameters and the statistics of normalisation layers.

    Other buffers (counters, the singular vectors of spectral normalisation) are copied.

    Source: Karras et al. 2018, "Progressive Growing of GANs" (arXiv:1710.10196), section A.1; Yazıcı et al. 2019,
    "The Unusual Effectiveness of Averaging in GAN Training" (arXiv:1806.04498).
    """
    means: list[Tensor] = list(average.parameters())
    values: list[Tensor] = [parameter.detach() for parameter in network.parameters()]
    statistics = {
        id(buffer) for layer in average.modules() if isinstance(layer, _NormBase) for buffer in layer.buffers()
    }
    for mean, buffer in zip(average.buffers(), network.buffers(), strict=True):
        if id(mean) in statistics and mean.is_floating_point():
            means.append(mean)
            values.append(buffer)
        else:
            mean.copy_(buffer)
    get_ema_multi_avg_fn(decay)(means, [value.to(mean.dtype) for mean, value in zip(means, values, strict=True)], 0)
