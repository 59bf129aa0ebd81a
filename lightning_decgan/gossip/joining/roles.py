"""Decides which tensors of the training state a small copy may round. All others stay exact.

A tensor may be rounded only if training soon washes out the error: gossip replaces a weight, and a moving average
forgets. So frozen tensors stay exact, and so do the state and the weights of an optimizer that we do not know.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.nn.parameter import is_lazy

from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.model.inventory import History, find_sources, named_tensors
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.optimizers.profile import FIRST_MOMENTS, SECOND_MOMENTS, is_known, profiles
from lightning_decgan.gossip.tensors.views import memory_of

Rounding = Literal["exact", "difference", "zeros", "factors"]

_LEAST_NUMBERS = 1024
_SAMPLE_BATCHES = 32
_IDLE_BATCHES = 256  # between two looks at a model that has had nothing to sample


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
    """Finds the role of each tensor."""

    def __init__(self, training: Training) -> None:
        self._training = training
        self._history = History()
        self._last_step, self._batches = -1, -1
        self._has_untrained = True

    def follow(self, step: int) -> None:
        """Take a sample if one is due. Call this between two batches; it does not wait for a GPU."""
        if step == self._last_step:
            return
        self._last_step, self._batches = step, self._batches + 1
        period = _SAMPLE_BATCHES if self._has_untrained else _IDLE_BATCHES
        if self._batches.bit_count() == 1 or self._batches % period == 0:
            held_tensors = held(self._training.optimizers())
            trained = {memory_of(each) for each in held_tensors if each.requires_grad and is_large(each)}
            named = parameters_of(self._training).items()
            untrained = {name: each for name, each in named if memory_of(each) not in trained}
            self._has_untrained = bool(untrained)
            # The first samples are so close together that an average which moves every few steps may miss some.
            self._history.add(untrained, keeps_all=self._batches <= 2 * _SAMPLE_BATCHES)

    def find(self, origin: Mapping[str, Tensor]) -> dict[Hashable, Role]:
        """Return the roles by `memory_of` their tensors. `origin` holds the initial values of what gossips."""
        parameters, optimizers = parameters_of(self._training), self._training.optimizers()
        known = {*held([*filter(is_known, optimizers)])}
        roles, weights, averages = {}, {}, {}
        for name, parameter in parameters.items():
            gossips = name in origin and origin[name].shape == parameter.shape
            if gossips and (parameter.requires_grad or self._history.keeps_changing(name)):
                roles[memory_of(parameter)] = Role("difference" if parameter in known else "exact", name, name)
                weights[name] = parameter
            elif name not in origin and self._history.keeps_changing(name):
                averages[name] = parameter
        for name, source in find_sources(averages, weights).items():
            roles.setdefault(memory_of(averages[name]), Role("difference", name, source))
        for optimizer in optimizers:
            if any(profile.has_known_moments for profile in profiles(optimizer)):
                for key, value in (item for state in optimizer.state.values() for item in state.items()):
                    if key in (*FIRST_MOMENTS, *SECOND_MOMENTS) and is_large(value):
                        roles[memory_of(value)] = Role("zeros" if key in FIRST_MOMENTS else "factors")
        return roles


def parameters_of(training: Training) -> dict[str, Tensor]:
    """Return the large parameters of the model and of its averaged copies, by name."""
    named = named_tensors(training.modules()).items()
    return {name: tensor for name, tensor in named if isinstance(tensor, Parameter) and is_large(tensor)}


def is_large(tensor: Tensor) -> bool:
    """Whether a tensor is a plain array, and large enough that it pays to round it or to leave it out."""
    return is_array(tensor) and tensor.numel() >= _LEAST_NUMBERS


def is_array(tensor: Tensor) -> bool:
    """Whether a tensor is a plain array, whose bytes are all that it holds."""
    if is_lazy(tensor) or type(tensor.data) is not Tensor or tensor.layout != torch.strided:
        return False
    return not (tensor.is_quantized or tensor.is_meta or tensor.is_conj())
