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
from lightning_decgan.gossip.tensors.fragments import BLOCK, Copy, chunk_blocks, read_elements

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

    @property
    def has_steps(self) -> bool:
        """Whether an optimizer whose momentum can be predicted has stepped in this batch."""
        return bool(self._steps)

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

    def advance(self, steps: float, copies: Sequence[Copy]) -> list[Copy]:
        """Write where momentum takes the values in `steps` steps, and return the copies that have no prediction."""
        unchanged: list[Copy] = []
        chunks: list[tuple[Tensor, ...]] = []  # a parameter, and equally long pieces of the four flat tensors
        for copy in copies:
            parameter = copy.tensor
            if not self._is_predicted(parameter) or self._updates(parameter, steps) <= _LEAST_UPDATES:
                unchanged.append(copy)
                continue
            states, group = self._steps[parameter]
            first, second = (read_elements(moment, copy.elements) for moment in adam_moments(states[parameter], group))
            parts = copy.target, copy.source, first, second
            chunk_numbers = BLOCK * chunk_blocks(copy.target.device)
            if copy.target.numel() <= chunk_numbers:
                chunks.append((parameter, *parts))
            else:
                chunks += [
                    (parameter, *chunk) for chunk in zip(*(part.split(chunk_numbers) for part in parts), strict=True)
                ]
        for bundle in bundles(chunks, itemgetter(1), key=lambda chunk: self._settings(chunk[0])):
            self._advance_bundle(steps, *zip(*bundle, strict=True))
        return unchanged

    def _advance_bundle(self, steps: float, *columns: tuple[Tensor, ...]) -> None:
        parameters, outs, starts, firsts, seconds = columns
        (states, group), lengths, out = self._steps[parameters[0]], [*map(Tensor.numel, outs)], outs[0]
        count = _number(states[parameters[0]]["step"])
        if isinstance(count, Tensor):  # the host cannot tell whether the counts differ. The least one predicts least
            count = torch.stack([states[parameter]["step"] for parameter in parameters]).min()
        # The first moment's bias correction is left out, which shortens the prediction in a run's first steps.
        size = (
            self._updates(parameters[0], steps) * _number(group["lr"]) * (1 - float(group["betas"][1]) ** count) ** 0.5
        )
        divisors = _joined(seconds).to(out).sqrt().add_(group["eps"])
        if isinstance(size, Tensor):
            divisors, size = divisors.div_(size), 1.0
        if len(outs) == 1:  # this saves a pass over a large tensor
            torch.addcdiv(starts[0], firsts[0].to(out), divisors, value=-size, out=out)
            return
        if firsts[0].dtype != out.dtype:
            firsts = _joined(firsts).to(out).split(lengths)
        torch._foreach_copy_(outs, starts)
        torch._foreach_addcdiv_(outs, firsts, divisors.split(lengths), value=-size)

    def _updates(self, parameter: Tensor, steps: float) -> float:
        """Return how many times its last update momentum adds to a parameter in `steps` steps."""
        beta = float(self._steps[parameter].group["betas"][0])
        return float(beta * (1 - beta**steps) / (1 - beta))

    def _is_predicted(self, parameter: Tensor) -> bool:
        has_stepped = parameter in self._steps and parameter in self._last_steps
        return has_stepped and bool(self._steps[parameter].states.get(parameter))

    def _settings(self, parameter: Tensor) -> Hashable:
        """Return a key that parameters share if their group and, as far as the host knows, their steps are the same."""
        count = _number(self._steps[parameter].states[parameter]["step"])
        return id(self._steps[parameter]), parameter.dtype, None if isinstance(count, Tensor) else count


def _joined(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([*tensors]) if len(tensors) > 1 else tensors[0]


def _number(value: float | Tensor) -> float | Tensor:
    """Convert a value to a float, unless it is on a device, where reading it would wait for the batch."""
    return value if isinstance(value, Tensor) and not value.is_cpu else float(value)
