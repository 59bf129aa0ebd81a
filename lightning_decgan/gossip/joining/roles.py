"""Decides which tensors of the training state a small copy may round. All others stay exact.

A tensor may be rounded only if training soon washes out the error: gossip replaces a weight, and a moving average
forgets. So frozen tensors stay exact, and so do the state and the weights of an optimizer that we do not know.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Mapping
from itertools import pairwise
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Adam, AdamW, Optimizer

from lightning_decgan.gossip.joining.training import Training
from lightning_decgan.gossip.optimizers.optimizers import held

Rounding = Literal["exact", "difference", "zeros", "factors"]

_OF_ADAM: dict[str, Rounding] = {
    "exp_avg": "zeros",
    "previous_update": "zeros",
    "exp_avg_sq": "factors",
    "max_exp_avg_sq": "factors",
}
_LEAST_NUMBERS = 1024
_SAMPLED_NUMBERS, _SAMPLE_BATCHES = 256, 32


class Role(NamedTuple):
    """How a tensor may be sent on a slow line; `packing.py` describes the roundings.

    Attributes:
        rounding: its form in a small copy.
        name: its name in `parameters_of`, if it is a trained weight or a moving average of one.
        base: the name of the initial weight from which a difference is taken.
    """

    rounding: Rounding = "exact"
    name: str = ""
    base: str = ""


class Roles:
    """Finds the role of each tensor.

    A moving average and a frozen network look alike, as no optimizer trains either. So this class keeps samples of
    such parameters. One counts as changing if it has differed in each of the last three samples.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self._samples = deque[dict[str, Tensor]](maxlen=3)
        self._last_step, self._batches = -1, -1

    def follow(self, step: int) -> None:
        """Take a sample if one is due. Call this between two batches; it does not wait for a GPU."""
        if step == self._last_step:
            return
        self._last_step, self._batches = step, self._batches + 1
        if self._batches.bit_count() == 1 or self._batches % _SAMPLE_BATCHES == 0:
            trained = {memory_of(each) for each in held(self._training.optimizers()) if _is_trained(each)}
            named = parameters_of(self._training).items()
            self._samples.append({name: _sample(each) for name, each in named if memory_of(each) not in trained})

    def find(self, origin: Mapping[str, Tensor]) -> dict[Hashable, Role]:
        """Return the roles by `memory_of` their tensors. `origin` holds the initial values of what gossips."""
        parameters, optimizers = parameters_of(self._training), self._training.optimizers()
        known = {*held([*filter(is_known, optimizers)])}
        roles, weights_by_shape = {}, defaultdict(list)
        for name, parameter in parameters.items():
            gossips = name in origin and origin[name].shape == parameter.shape
            if gossips and (parameter.requires_grad or self._is_changing(name)):
                roles[memory_of(parameter)] = Role("difference" if parameter in known else "exact", name, name)
                weights_by_shape[parameter.shape].append((name, _sample(parameter)))
        for name, parameter in parameters.items():
            if name not in origin and parameter.shape in weights_by_shape and self._is_changing(name):
                names, samples = zip(*weights_by_shape[parameter.shape], strict=True)
                nearest = (torch.stack(samples) - _sample(parameter).to(samples[0].device)).abs().sum(1).argmin()
                roles.setdefault(memory_of(parameter), Role("difference", name, names[int(nearest)]))
        for optimizer in optimizers:
            if type(optimizer) in (Adam, AdamW) or _is_ours(optimizer):
                moments = (item for state in optimizer.state.values() for item in state.items() if item[0] in _OF_ADAM)
                roles |= {memory_of(moment): Role(_OF_ADAM[key]) for key, moment in moments if is_large(moment)}
        return roles

    def _is_changing(self, name: str) -> bool:
        samples = [each[name].cpu() for each in self._samples if name in each]
        return len(samples) == self._samples.maxlen and not any(torch.equal(*pair) for pair in pairwise(samples))


def is_known(optimizer: Optimizer) -> bool:
    """Whether an optimizer is torch's or this package's. Others may keep master weights, or state in their groups."""
    return type(optimizer).__module__.startswith("torch.optim.") or _is_ours(optimizer)


def _is_ours(optimizer: Optimizer) -> bool:
    return type(optimizer).__module__.startswith("lightning_decgan.")


def _is_trained(parameter: Tensor) -> bool:
    return parameter.requires_grad and is_large(parameter)


def parameters_of(training: Training) -> dict[str, Tensor]:
    """Return the large parameters of the model and of its averaged copies, by name."""
    modules = enumerate(training.modules())
    named = (item for index, module in modules for item in module.named_parameters(f"average {index}" if index else ""))
    return {name: parameter for name, parameter in named if is_large(parameter)}


def is_large(tensor: Tensor) -> bool:
    """Whether a tensor is a plain array, and large enough that it pays to round it or to leave it out."""
    if is_lazy(tensor) or type(tensor.data) is not Tensor or tensor.layout != torch.strided:
        return False
    return tensor.numel() >= _LEAST_NUMBERS and not (tensor.is_quantized or tensor.is_meta or tensor.is_conj())


def memory_of(tensor: Tensor) -> Hashable:
    """Return a key that a tensor shares with its entry in a state dict."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _sample(tensor: Tensor) -> Tensor:
    stride = tensor.numel() // _SAMPLED_NUMBERS | 1  # an odd one meets different columns
    return tensor.detach().reshape(-1)[::stride].clone()
