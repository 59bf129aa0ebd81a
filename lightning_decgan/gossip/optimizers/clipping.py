"""Adapts torch's functions for clipping gradients, which Lightning and Fabric call too, to one worker's gradients.

Those are noisier than DDP's mean gradient, so the same limit cuts them more. That shortens the steps of an optimizer
like SGD, so the limit gets a factor, which `lr_scale.py` chooses. And where sites have different data, the gradients
are clipped as they will be after their correction.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

from lightning_decgan.compat.patches import patch_decorated


class Run(Protocol):
    """What a run adds to the clipping of some parameters' gradients."""

    def limit_factor(self, parameters: Sequence[Tensor]) -> float:
        """Return the factor on the limit."""

    def before_clipping(self, parameters: Sequence[Tensor]) -> Callable[[], None]:
        """Prepare the gradients, and return what to call after they have been clipped."""


runs: list[Run] = []
"""The runs of this process."""


@cache
def adapt_functions() -> None:
    """Make torch's functions ask the `runs`, also where a script has imported them already."""
    patch_decorated(clip_grad, "_clip_grads_with_norm_", partial(_with_scaled_limit, "max_norm"))
    patch_decorated(clip_grad, "clip_grad_norm_", partial(_with_prepared_gradients, "max_norm"))
    patch_decorated(clip_grad, "clip_grad_value_", _clip_values)


def _clip_values(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    _with_prepared_gradients("clip_value", partial(_with_scaled_limit, "clip_value", original), *args, **kwargs)


def _with_scaled_limit(
    name: str, original: Callable[..., None], parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any
) -> None:
    parameters = [parameters] if isinstance(parameters, Tensor) else [*parameters]
    limit = args[0] if args else kwargs.pop(name)
    if not _only_measures(limit):
        for run in runs:
            limit = limit * torch.compiler.disable(run.limit_factor)(parameters)
    original(parameters, limit, *args[1:], **kwargs)


def _only_measures(limit: Any) -> bool:
    """Whether the program calls a function for clipping only to learn the norm."""
    return isinstance(limit, float) and math.isinf(limit)


def _with_prepared_gradients(
    name: str, original: Callable[..., Any], parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any
) -> Any:
    if _only_measures(args[0] if args else kwargs.get(name)):  # perhaps on one rank
        return original(parameters, *args, **kwargs)
    parameters = [parameters] if isinstance(parameters, Tensor) else [*parameters]
    with ExitStack() as stack:
        for run in runs:
            stack.callback(torch.compiler.disable(run.before_clipping)(parameters))
        return original(parameters, *args, **kwargs)
