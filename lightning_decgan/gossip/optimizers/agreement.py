"""Measures how much of a worker's gradient is not noise, because that part needs no factor on the learning rate.

Let r be the share of a gradient's square that all workers have in common. Averaging N gradients shrinks only the rest,
so DDP's normalized step is longer than the workers' mean step by

    1 / √(r + (1 - r) / N)

That is √N for pure noise, and 1 without noise. A larger factor would be a higher learning rate than the user's, which
harms a game above all. Successive batches are as independent as those of two workers, so r is the correlation of two
successive gradients. It is computed from their signs, on which neither the size of a tensor's gradient nor a loss scale
has any effect.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gossip.optimizers.probe import dense_gradients
from lightning_decgan.gossip.tensors.device import Download
from lightning_decgan.gossip.tensors.views import sample

_PERIOD_STEPS = 8  # the first two steps of a period are sampled, and the last compares them: a GPU is done by then
_AVERAGED_PERIODS = 8
_TENSORS, _NUMBERS = 32, 64  # about this many gradients are sampled, each at about this many places


def ddp_factor(common_share: float, workers: float) -> float:
    """Return the factor of the formula above, rounded to a power of the fourth root of 2.

    A compiled step is compiled again for each new weight decay, so the factor must take few values.

    Example:
        >>> ddp_factor(0.0, 16), ddp_factor(0.2, 16), ddp_factor(1.0, 16)
        (4.0, 2.0, 1.0)
    """
    exact = (common_share + (1 - common_share) / workers) ** -0.5
    return float(2 ** (round(4 * math.log2(exact)) / 4))


class Agreement:
    """Follows how well the successive gradients of one optimizer agree."""

    def __init__(self) -> None:
        self._steps = self._periods = 0
        self._sign_product = 0.0  # its mean over the sampled numbers and the last periods
        self._samples: list[Download] = []

    @property
    def common_share(self) -> float:
        """r, which is 0 until it has been measured. The formula is exact for normally distributed gradients."""
        return math.sin(math.pi / 2 * max(self._sign_product, 0.0))

    @torch.compiler.disable
    def see_step(self, parameters: Sequence[Tensor]) -> None:
        """Count a step of the optimizer that holds these parameters, when their gradients are final."""
        place = self._steps % _PERIOD_STEPS
        self._steps += 1
        if place < 2:
            self._take_sample(parameters)
        elif place == _PERIOD_STEPS - 1:
            self._compare([each.result() for each in self._samples])
            self._samples = []

    def _take_sample(self, parameters: Sequence[Tensor]) -> None:
        gradients = dense_gradients(parameters)
        gradients = [each for each in gradients if each.numel() and each.device == gradients[0].device]
        if gradients:
            chosen = gradients[:: math.ceil(len(gradients) / _TENSORS)]
            self._samples.append(Download(torch.cat([sample(_in_memory_order(each), _NUMBERS) for each in chosen])))

    def _compare(self, samples: Sequence[Tensor]) -> None:
        if len(samples) != 2 or samples[0].shape != samples[1].shape:  # the two steps have trained other parameters
            return
        products = (samples[0].sign() * samples[1].sign()).nan_to_num().double()
        if counted := int(products.count_nonzero()):
            self._periods += 1
            weight = 1 / min(self._periods, _AVERAGED_PERIODS)
            self._sign_product += weight * (float(products.sum()) / counted - self._sign_product)

    def state_dict(self) -> dict[str, Any]:
        """Return the state on the CPU."""
        samples = [each.result().clone() for each in self._samples]
        return {"steps": self._steps, "periods": self._periods, "sign_product": self._sign_product, "samples": samples}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`."""
        self._steps, self._periods, self._sign_product = state["steps"], state["periods"], state["sign_product"]
        self._samples = [Download(each) for each in state["samples"]]


def _in_memory_order(gradient: Tensor) -> Tensor:
    """Return a view from which `sample` reads without copying all of it, also if its channels are last."""
    if gradient.is_contiguous():
        return gradient
    return gradient.permute(sorted(range(gradient.ndim), key=gradient.stride, reverse=True))
