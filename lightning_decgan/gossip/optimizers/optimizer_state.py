"""Loads the state of an optimizer that another kind of machine has saved. Each machine keeps its own kernels."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from typing import Any

import torch
from torch.optim import Optimizer


@contextmanager
def on_this_machine(optimizers: Sequence[Optimizer], states: Sequence[dict[str, Any]]) -> Iterator[None]:
    """Adapt optimizer states that are loaded within the block to this machine's kernels and memory formats.

    `states` get the optimizers' own `foreach`, `fused` and `capturable`, in place.
    """
    for optimizer, saved in zip(optimizers, states, strict=False):
        for own_group, saved_group in zip(optimizer.param_groups, saved.get("param_groups", ()), strict=False):
            saved_group |= {name: own_group[name] for name in ("foreach", "fused", "capturable") if name in own_group}
    yield
    for parameter, state in [item for optimizer in optimizers for item in optimizer.state.items()]:
        if not (isinstance(parameter, torch.Tensor) and isinstance(state, dict)):
            continue  # third-party optimizers keep other things in their state too
        for name, value in state.items():
            # Fused kernels read memory in order, and the other machine may have used the channels-last format.
            is_moment = isinstance(value, torch.Tensor) and value.shape == parameter.shape
            if is_moment and value.layout == torch.strided and value.stride() != parameter.stride():
                state[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


def load_state(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Load a state dict, and keep the optimizer's own `foreach`, `fused` and `capturable`. `saved` is not changed."""
    state: Any = copy(saved)
    if "param_groups" in state:
        state["param_groups"] = [*map(copy, state["param_groups"])]
    with on_this_machine([optimizer], [state]):
        optimizer.load_state_dict(state)
