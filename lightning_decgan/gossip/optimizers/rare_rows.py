"""Lengthens the steps of an embedding's rows that are trained rarely.

The factor √N of `lr_scale.py` is right for a weight that all workers train within the memory of Adam's second moment.
If only one has trained a row in that time, its step is as long as DDP's, and the mean of N workers keeps 1/N of it.

Let p be the chance that a worker trains the row within that memory. About `k = N p / (1 - (1 - p)^N)` workers then
train it, if any does, and its steps need `√(N / k)` beyond the factor. That is 1 for common rows, and √N for the
rarest. The estimate of p is the memory's length divided by the steps since this worker last trained the row.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module

from lightning_decgan.gossip.optimizers.probe import DECAY_NAMES
from lightning_decgan.gossip.optimizers.profile import DIVISORS, OptimizerProfile


class _Table(NamedTuple):
    """What is known of an embedding's rows.

    Attributes:
        steps: how often the embedding has stepped.
        last_steps: for each row, the last of those steps in which it had a gradient, or 0.
        factors: for each row, the factor on its moves since then. Momentum spreads a gradient over several steps.
    """

    steps: int
    last_steps: Tensor
    factors: Tensor


class RareRows:
    """Follows the embeddings of a module."""

    def __init__(self, module: Module) -> None:
        self._layers = [layer for layer in module.modules() if isinstance(layer, Embedding | EmbeddingBag)]
        self._tables: dict[Tensor, _Table] = {}

    @torch.compiler.disable
    def begin_step(self, group: dict[str, Any], profile: OptimizerProfile, workers: float) -> Callable[[], None]:
        """Prepare the step of a parameter group that gets the factor for N `workers`; returns what to call after it."""
        embeddings = {id(layer._parameters.get("weight")) for layer in self._layers}
        decay = sum(group.get(name) or 0.0 for name in DECAY_NAMES)
        # Other optimizers mix the rows, and a decay that is added to the gradient trains all rows in every step.
        if profile.state_names.isdisjoint(DIVISORS) or (decay and not profile.has_decoupled_decay):
            embeddings = set()
        moves = []
        for weight in group["params"] if embeddings else ():
            if id(weight) in embeddings and weight.grad is not None:
                rows, factors = self._see_gradient(weight, weight.grad, _memory_steps(group, profile), workers)
                start = weight.data[rows] * (1 - decay * group["lr"])  # the decay is no part of the move
                moves.append((weight, rows, start, factors))
        return partial(_stretch, moves)

    def _see_gradient(self, weight: Tensor, gradient: Tensor, memory: float, workers: float) -> tuple[Any, Tensor]:
        """Return the index of the rows that the step can move, and the factor for each of them."""
        table = self._tables.get(weight)
        if table is None or len(table.factors) != len(weight):
            table = _Table(0, weight.new_zeros(len(weight), dtype=torch.long), weight.new_ones(len(weight)).float())
        steps, last_steps, factors = (
            table.steps + 1,
            table.last_steps.to(weight.device),
            table.factors.to(weight.device),
        )
        self._tables[weight] = _Table(steps, last_steps, factors)
        rows: Any = slice(None)
        if gradient.is_sparse:
            rows = gradient.coalesce().indices()[0]
        is_trained = torch.ones_like(rows, dtype=torch.bool) if gradient.is_sparse else gradient.any(dim=1)
        chances = (memory / (steps - last_steps[rows])).clamp_(1e-3, 1.0)
        chances.masked_fill_(last_steps[rows] == 0, max(1 / steps, 1e-3))  # in the first steps all rows are new
        needed = ((1 - (1 - chances) ** workers) / chances).sqrt_()
        factors[rows] = torch.where(is_trained, needed, factors[rows])
        last_steps[rows] = torch.where(is_trained, steps, last_steps[rows])
        return rows, factors[rows]

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return the state on the CPU; `names` are those of the parameters."""
        return {
            names[weight]: [steps, *(each.to("cpu", copy=True) for each in tensors)]
            for weight, (steps, *tensors) in self._tables.items()
            if weight in names
        }

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Restore `state_dict`, for the parameters that still have their names: pruning renames them."""
        self._tables = {
            parameters[name]: _Table(steps, last_steps.clone(), factors.clone())
            for name, (steps, last_steps, factors) in state.items()
            if name in parameters
        }


def _memory_steps(group: Mapping[str, Any], profile: OptimizerProfile) -> float:
    """Return the number of steps over which an optimizer averages what it divides by."""
    if "betas" in group:  # SparseAdam forgets only in steps that train the row, so each such step is like the others
        return 1.0 if profile.is_sparse else 1 / (1 - float(group["betas"][1]))
    return 1 / (1 - group["alpha"]) if "alpha" in group else math.inf  # Adagrad never forgets


@torch.compiler.disable
def _stretch(moves: list[tuple[Tensor, Any, Tensor, Tensor]]) -> None:
    for weight, rows, start, factors in moves:
        values = weight.data[rows]  # a view of all rows, or a copy of those that a sparse gradient has
        torch.lerp(start, values, factors[:, None].to(start.dtype), out=values)
        if isinstance(rows, Tensor):
            weight.data[rows] = values
