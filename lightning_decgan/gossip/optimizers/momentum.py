"""Predicts how far Adam's momentum will carry the weights in the next steps, whatever gradients come.

Without new gradients, each update is beta times the one before it. So after the update u, the next h steps add

    (beta + beta^2 + ... + beta^h) u

No other optimizer is predicted, as a prediction that is too long drives the workers apart (`exchange/forecast.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.profile import adam_moments, profiles
from lightning_decgan.gossip.tensors.fragments import read_elements

_LEAST_UPDATES = 1.0  # a prediction of no more than this many updates is not worth its arithmetic


class _Step(NamedTuple):
    """An optimizer's step of one parameter group: the optimizer's state, and the group's settings during the step."""

    states: Mapping[Tensor, Mapping[str, Any]]
    group: Mapping[str, Any]


class Momentum:
    """Follows the optimizers' steps, and predicts the parameters that have stepped in this batch and the last.

    The momentum of any other parameter may never take effect, for example because its layer has been frozen.

    Attributes:
        batches: the batches that this worker has trained.
    """

    def __init__(self) -> None:
        self.batches = 0
        self._steps: dict[Tensor, _Step] = {}
        self._last_steps: dict[Tensor, _Step] = {}

    def see_step(self, optimizer: Optimizer) -> None:
        """Record the step that an optimizer is about to take. Its learning rates must have been scaled."""
        for group, profile in zip(optimizer.param_groups, profiles(optimizer), strict=True):
            if profile.is_adam:
                stepping = (parameter for parameter in group["params"] if parameter.grad is not None)
                self._steps |= dict.fromkeys(stepping, _Step(optimizer.state, dict(group)))

    def end_batch(self) -> None:
        """Count a batch. Call this after its snapshot has been taken."""
        self.batches += 1
        self._last_steps, self._steps = self._steps, {}

    def advance(self, steps: float, parameter: Tensor, elements: slice, values: Tensor) -> None:
        """Move `values`, a copy of some elements of a parameter, to where momentum takes them in `steps` steps."""
        if parameter not in self._steps or parameter not in self._last_steps:
            return
        states, group = self._steps[parameter]
        state, (beta, second_beta) = states.get(parameter), map(float, group["betas"])
        updates = beta * (1 - beta**steps) / (1 - beta)
        if updates <= _LEAST_UPDATES or not state:
            return
        first, second = (read_elements(moment, elements).to(values) for moment in adam_moments(state, group))
        # The first moment's bias correction is left out, which shortens the prediction in a run's first steps.
        size = updates * _number(group["lr"]) * (1 - second_beta ** _number(state["step"])) ** 0.5
        divisors = second.sqrt().add_(group["eps"])
        if isinstance(size, Tensor):
            divisors, size = divisors.div_(size), 1.0
        values.addcdiv_(first, divisors, value=-size)


def _number(value: float | Tensor) -> float | Tensor:
    """Convert a value to a float, unless it is on a device, where reading it would wait for the batch."""
    return value if isinstance(value, Tensor) and not value.is_cpu else float(value)
