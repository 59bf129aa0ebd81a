"""Estimates a parameter's *response*: how far it moves in one batch for each unit that is added to its gradient.

That is the learning rate for plain SGD, and the learning rate over the root of the second moment for Adam. The
correction for sites (`exchange/correction.py`) needs it to turn a distance between two workers back into a gradient.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.profile import DIVISORS, SECOND_MOMENTS
from lightning_decgan.gossip.tensors.device import CPU
from lightning_decgan.gossip.tensors.fragments import BLOCK, read_elements

# When a learning rate falls, workers are still apart by earlier steps and by rounding. So the rate that is assumed
# falls by at most this factor in a batch, and not below this fraction of its peak.
_RATE_DECAY, _LEAST_RATE = 0.98, 0.05
_SIZE_STEPS, _SIZE_DECAY = 8, 0.9  # the gradient's size is measured this rarely, and falls by at most this factor
_MOST_DIVISOR = 2.0  # as a multiple of that size
# A site's bias adds to the divisor with this weight, and raises it by at most this factor. With a larger weight, sites
# that do not differ would amplify the noise in their corrections. With a larger factor, a flat loss would be unstable.
_BIAS_WEIGHT, _MOST_RISE = 2.0, 2.0


class Response:
    """Follows the optimizer steps of one parameter.

    Attributes:
        sign: -1 if the optimizer maximizes, else 1.
        lag_steps: by how many steps momentum delays the effect of a gradient.
        has_gradient: whether each of the parameter's real numbers has ever had a gradient other than zero. It is None
            unless the optimizer has a divisor, because only such an optimizer magnifies a tiny gradient.
    """

    def __init__(self) -> None:
        self.sign, self.lag_steps = 1, 0.0
        self.has_gradient: Tensor | None = None
        self._batch_rate = self._rate = self._peak_rate = 0.0
        self._state: Mapping[str, Any] = {}
        self._divisor: str | None = None  # a key of the state
        self._beta = self._eps = 0.0
        self._steps = 0
        self._size: Tensor | None = None  # the root mean square of recent gradients, before their correction

    def see_gradient(self, gradient: Tensor, loss_scale: Tensor | None) -> None:
        """Record the size and the zeros of a gradient that has not been corrected yet."""
        if self._divisor is not None:
            found = (torch.view_as_real(gradient.resolve_conj()) if gradient.is_complex() else gradient).bool()
            self.has_gradient = found if self.has_gradient is None else self.has_gradient.logical_or_(found)
        if self._size is None or self._steps % _SIZE_STEPS == 0:
            size = torch.linalg.vector_norm(gradient).float() / math.sqrt(gradient.numel())
            size = (size if loss_scale is None else size / loss_scale).nan_to_num(0.0, 0.0)
            self._size = size if self._size is None else torch.maximum(size, _SIZE_DECAY * self._size)

    def see_step(self, optimizer: Optimizer, group: Mapping[str, Any], parameter: Tensor, is_linear: bool) -> None:
        """Record the step that an optimizer is about to take; `is_linear` if that is proportional to the gradient."""
        state = getattr(optimizer, "state", {}).get(parameter, {})
        divisor = next((name for name in DIVISORS if name in state and _is_like(state[name], parameter)), None)
        if group.get("lr") is None or not (divisor or is_linear):
            return
        self._state, self._divisor = state, divisor
        momentum = min(float(group.get("momentum") or 0.0), 0.999)
        first_beta, second_beta, *_ = group.get("betas") or (momentum, 0.0)
        self.lag_steps = float(first_beta / (1 - first_beta))
        self._beta = float(second_beta) if divisor in SECOND_MOMENTS else 0.0
        self._eps = eps if isinstance(eps := group.get("eps"), float) else 0.0
        self.sign = -1 if group.get("maximize") else 1
        self._batch_rate += float(group["lr"]) / (1 - momentum)
        self._steps += 1

    def end_batch(self) -> None:
        """Update the learning rate from the steps of a batch, of which there may be several or none."""
        self._peak_rate = max(self._peak_rate, self._batch_rate)
        self._rate = max(self._batch_rate, _RATE_DECAY * self._rate, _LEAST_RATE * self._peak_rate)
        self._batch_rate = 0.0

    @property
    def is_known(self) -> bool:
        """Whether a known optimizer has moved the parameter."""
        return self._rate > 0

    def of_blocks(self, elements: slice, biases: Tensor) -> Tensor | float:
        """Return the response of each block of these elements, or one number for all of them.

        `biases` has the size of the correction in each block. Where it is large, the response counts as smaller.
        """
        if self._divisor is None or self._size is None:
            return self._rate
        if self._divisor not in self._state:  # the program has cleared the state
            return math.inf
        values = read_elements(self._state[self._divisor], elements).float() ** DIVISORS[self._divisor]
        missing = -len(values) % BLOCK
        divisors = (pad(values, (0, missing)) if missing else values).view(-1, BLOCK).mean(1).to(self._size.device)
        if missing:
            divisors[-1] *= BLOCK / (BLOCK - missing)
        step = self._state.get("step", self._steps)
        if isinstance(step, Tensor) and step.is_cpu:  # reading it from a device would wait for the batch
            step = float(step)
        divisors /= (1 - self._beta**step) ** 0.5  # Adam's bias correction
        # A correction that swings raises the second moment. Without the limit that would make it swing ever more.
        divisors.clamp_(max=_MOST_DIVISOR * self._size).add_(self._eps)
        return self._rate / torch.hypot(divisors, _BIAS_WEIGHT * biases).clamp_(max=_MOST_RISE * divisors)

    def state_dict(self) -> dict[str, Any]:
        """Return all that was measured, on the CPU."""
        state = {name: value for name, value in vars(self).items() if name != "_state"}
        return _on_device(state, CPU)

    def load_state_dict(self, state: Mapping[str, Any], parameter: Tensor, optimizers: Iterable[Optimizer]) -> None:
        """Restore `state_dict`, after the optimizers have been restored."""
        vars(self).update(_on_device(state, parameter.device))
        states = (getattr(optimizer, "state", {}).get(parameter) for optimizer in optimizers)
        self._state = next(filter(None, states), {})


def _on_device(state: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    return {name: value.to(device, copy=True) if isinstance(value, Tensor) else value for name, value in state.items()}


def _is_like(value: object, parameter: Tensor) -> bool:
    """Whether a value of an optimizer's state is a plain tensor with one number for each of the parameter's."""
    is_plain = type(value) is Tensor and (value.is_floating_point() or value.is_complex())
    return is_plain and getattr(value, "shape", None) == parameter.shape
