"""Lengthens the steps of a table's rows that are trained rarely.

A table is an embedding, or any other parameter that is seen to have a gradient in few of its rows.

The factor √N of `lr_scale.py` is right for a weight that all workers train within the memory of Adam's second moment.
If only one has trained a row in that time, its step is as long as DDP's, and the mean of N workers keeps 1/N of it.

Let p be the chance that a worker trains the row within that memory. About `k = N p / (1 - (1 - p)^N)` workers then
train it, if any does, and its steps need `√(N / k)` beyond √N. That is 1 for common rows, and √N for the rarest. The
estimate of p is the memory's length divided by the steps since this worker last trained the row. The default factor is
less than √N, to keep the workers together. A row that rests between its steps gives gossip time for that, so it gets
the remainder too.

A weight decay that is added to the gradient is a worker's only gradient for a row that it has never trained. Adam then
takes full steps towards zero, however small the decay is. Under DDP that erases the initial values of unused rows, but
here it would also erase what other workers have learned. So such steps end when the initial values are gone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module

from lightning_decgan.gossip.optimizers.probe import DECAY_NAMES, is_dense
from lightning_decgan.gossip.optimizers.profile import DIVISORS, OptimizerProfile

_FIRST_LOOKS, _LOOK_STEPS = 4, 256  # tables are looked for in a run's first steps, and then rarely: a GPU has to wait
_LEAST_ROWS, _MOST_TRAINED = 32, 0.25  # a table has at least so many rows, and a step trains at most this share
_ERASED = 0.99  # steps that swing around zero never erase all of a row


class _Table(NamedTuple):
    """What is known of a table's rows.

    Attributes:
        steps: how often the table has stepped.
        last_steps: for each row, the last of those steps in which it had a gradient, or 0.
        factors: for each row, the factor on its moves since then. Momentum spreads a gradient over several steps.
        erasable: for each row, by how much weight decay alone may still lower the sum of its absolute values.
    """

    steps: int
    last_steps: Tensor
    factors: Tensor
    erasable: Tensor


class RareRows:
    """Follows the tables of a module."""

    def __init__(self, module: Module) -> None:
        self._layers = [layer for layer in module.modules() if isinstance(layer, Embedding | EmbeddingBag)]
        self._tables: dict[Tensor, _Table] = {}

    @torch.compiler.disable
    def begin_step(
        self, group: dict[str, Any], profile: OptimizerProfile, workers: float, shortfall: float, run_steps: int
    ) -> Callable[[], None]:
        """Prepare the step of a parameter group that gets a factor, and return what to call after it.

        Args:
            group: the group, with the settings of this step.
            profile: what its optimizer does.
            workers: N.
            shortfall: √N divided by the group's factor.
            run_steps: the steps that the run has done.
        """
        if profile.state_names.isdisjoint(DIVISORS):  # other optimizers may mix the rows
            return lambda: None
        decay = sum(group.get(name) or 0.0 for name in profile.decay_names)
        has_added_decay = any(group.get(name) for name in DECAY_NAMES if name not in profile.decay_names)
        moves = []
        for weight, gradient in self._find_tables(group["params"], run_steps):
            rows = self._see_gradient(weight, gradient, _memory_steps(group, profile), workers, shortfall)
            start = weight.data[rows] * (1 - decay * group["lr"])  # a decoupled decay is no part of the move
            moves.append(partial(_stretch, weight, self._tables[weight], rows, start, has_added_decay))
        return partial(_call_all, moves)

    def _find_tables(self, parameters: Sequence[Tensor], run_steps: int) -> list[tuple[Tensor, Tensor]]:
        """Return the tables among some parameters, each with its gradient, if it has one."""
        gradients = {each: each.grad for each in parameters if each.grad is not None and each.ndim}
        embeddings = {id(layer._parameters.get("weight")) for layer in self._layers}
        found = {
            weight
            for weight, gradient in gradients.items()
            if weight in self._tables or id(weight) in embeddings or (gradient.is_sparse and gradient.sparse_dim() == 1)
        }
        if run_steps < _FIRST_LOOKS or run_steps % _LOOK_STEPS < 2:  # two, as optimizers may take turns
            others = [each for each in gradients if each not in found and len(each) >= _LEAST_ROWS]
            others = [each for each in others if is_dense(gradients[each])]
            counts = [_trained_rows(gradients[each]).sum().to(others[0].device) for each in others]
            for weight, count in zip(others, torch.stack(counts).tolist() if counts else (), strict=True):
                if 0 < count <= _MOST_TRAINED * len(weight):
                    found.add(weight)
        return [(weight, gradient) for weight, gradient in gradients.items() if weight in found]

    def _see_gradient(self, weight: Tensor, gradient: Tensor, memory: float, workers: float, shortfall: float) -> Any:
        """Renew the factors of the rows that have a gradient, and return the index of those that the step can move."""
        table = self._tables.get(weight)
        if table is None or len(table.factors) != len(weight):
            zeros = weight.new_zeros(len(weight), dtype=torch.long)
            table = _Table(0, zeros, torch.ones_like(zeros, dtype=torch.float32), _ERASED * _sizes(weight.data))
        table = self._tables[weight] = _Table(table.steps + 1, *(each.to(weight.device) for each in table[1:]))
        steps, last_steps, factors, _ = table
        rows: Any = slice(None)
        if gradient.is_sparse:
            rows = gradient.coalesce().indices()[0]
        is_trained = torch.ones_like(rows, dtype=torch.bool) if gradient.is_sparse else _trained_rows(gradient)
        gaps = steps - last_steps[rows]
        chances = (memory / gaps).clamp_(1e-3, 1.0)
        chances.masked_fill_(last_steps[rows] == 0, max(1 / steps, 1e-3))  # in the first steps all rows are new
        needed = ((1 - (1 - chances) ** workers) / chances).sqrt_() * shortfall ** (1 - 1 / gaps)
        factors[rows] = torch.where(is_trained, needed.float(), factors[rows])
        last_steps[rows] = torch.where(is_trained, steps, last_steps[rows])
        return rows

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return the state on the CPU; `names` are those of the parameters."""
        return {
            names[weight]: [steps, *(each.to("cpu", copy=True) for each in tensors)]
            for weight, (steps, *tensors) in self._tables.items()
            if weight in names
        }

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Restore `state_dict`, for the parameters that still have their names: pruning renames them."""
        self._tables = {}
        for name in filter(parameters.__contains__, state):
            steps, last_steps, factors, *rest = state[name]
            erasable = rest[0] if rest else torch.zeros_like(factors)  # the checkpoints of 0.11 lack it
            self._tables[parameters[name]] = _Table(steps, last_steps.clone(), factors.clone(), erasable.clone())


def _trained_rows(gradient: Tensor) -> Tensor:
    return gradient.unsqueeze(-1).flatten(1).any(dim=1)


def _sizes(values: Tensor) -> Tensor:
    """Return the sum of each row's absolute values."""
    return torch.linalg.vector_norm(values.unsqueeze(-1).flatten(1), 1, dim=1).float()


def _memory_steps(group: Mapping[str, Any], profile: OptimizerProfile) -> float:
    """Return the number of steps over which an optimizer averages what it divides by."""
    if "betas" in group:  # SparseAdam forgets only in steps that train the row, so each such step is like the others
        return 1.0 if profile.is_sparse else 1 / (1 - float(group["betas"][1]))
    return 1 / (1 - group["alpha"]) if "alpha" in group else math.inf  # Adagrad never forgets


@torch.compiler.disable
def _call_all(functions: list[Callable[[], None]]) -> None:
    for function in functions:
        function()


def _stretch(weight: Tensor, table: _Table, rows: Any, start: Tensor, has_added_decay: bool) -> None:
    """Multiply the moves of a table's `rows` since `start` by their factors."""
    values = weight.data[rows]  # a view of all rows, or a copy of those that a sparse gradient has
    factors = table.factors[rows]
    if has_added_decay:
        has_only_decay = table.last_steps[rows] == 0
        factors = factors * ~(has_only_decay & (table.erasable[rows] <= 0))
        table.erasable[rows] -= has_only_decay * factors * (_sizes(start) - _sizes(values))
    torch.lerp(start, values, factors.view(-1, *[1] * (start.ndim - 1)).to(start.dtype), out=values)
    if isinstance(rows, Tensor):
        weight.data[rows] = values
