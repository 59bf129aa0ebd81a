"""Predicts how far Adam's momentum will carry the weights in the next steps, whatever gradients come.

Without new gradients, each update is beta times the one before it. So after the update u, the next h steps add

    (beta + beta^2 + ... + beta^h) u

No other optimizer is predicted, as a prediction that is too long drives the workers apart (`exchange/forecast.py`).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.profile import adam_moments, profiles
from lightning_decgan.gossip.tensors.device import bundles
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

    def advance(self, steps: float, pieces: Sequence[tuple[Tensor, slice, Tensor]]) -> None:
        """Move copies of some elements of parameters to where momentum takes them in `steps` steps."""
        moving = [piece for piece in pieces if self._is_predicted(piece[0])]
        for bundle in bundles(moving, itemgetter(2), key=lambda piece: self._settings(piece[0])):
            states, group = self._steps[bundle[0][0]]
            beta, second_beta = map(float, group["betas"])
            updates = beta * (1 - beta**steps) / (1 - beta)
            if updates <= _LEAST_UPDATES:
                continue
            copies, lengths = [values for _, _, values in bundle], [len(values) for _, _, values in bundle]
            moments = [
                [read_elements(moment, elements).to(values) for moment in adam_moments(states[parameter], group)]
                for parameter, elements, values in bundle
            ]
            firsts, seconds = zip(*moments, strict=True)
            count = _number(states[bundle[0][0]]["step"])
            if isinstance(count, Tensor):
                count = torch.stack([states[parameter]["step"] for parameter, _, _ in bundle])
            # The first moment's bias correction is left out, which shortens the prediction in a run's first steps.
            size = updates * _number(group["lr"]) * (1 - second_beta**count) ** 0.5
            divisors = torch.cat(seconds).sqrt_().add_(group["eps"])
            if isinstance(size, Tensor):
                sizes = zip(size.reshape(-1).expand(len(bundle)), lengths, strict=True)
                divisors, size = divisors.div_(torch.cat([each.expand(length) for each, length in sizes])), 1.0
            torch._foreach_addcdiv_(copies, firsts, divisors.split(lengths), value=-size)

    def _is_predicted(self, parameter: Tensor) -> bool:
        has_stepped = parameter in self._steps and parameter in self._last_steps
        return has_stepped and bool(self._steps[parameter].states.get(parameter))

    def _settings(self, parameter: Tensor) -> Hashable:
        """Return a key that parameters share if their group and, as far as the host knows, their steps are the same."""
        count = _number(self._steps[parameter].states[parameter]["step"])
        return id(self._steps[parameter]), None if isinstance(count, Tensor) else count


def _number(value: float | Tensor) -> float | Tensor:
    """Convert a value to a float, unless it is on a device, where reading it would wait for the batch."""
    return value if isinstance(value, Tensor) and not value.is_cpu else float(value)
