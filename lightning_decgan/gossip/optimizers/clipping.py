"""Scales the limits of torch's functions for clipping gradients, which Lightning and Fabric call too.

One worker's gradients are noisier than DDP's mean gradient, so the same limit cuts them more. That shortens the steps
of an optimizer like SGD. `lr_scale.py` chooses the factor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

from lightning_decgan.compat.patches import patch_decorated

limit_factors: list[Callable[[Sequence[Tensor]], float]] = []
"""For each run of this process, a function that returns the factor on the limit for some parameters."""


@cache
def scale_limits() -> None:
    """Make torch's functions apply the `limit_factors`, also where a script has imported them already."""
    patch_decorated(clip_grad, "_clip_grads_with_norm_", partial(_clip, "max_norm"))
    patch_decorated(clip_grad, "clip_grad_value_", partial(_clip, "clip_value"))


def _clip(
    name: str, original: Callable[..., None], parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any
) -> None:
    parameters = [parameters] if isinstance(parameters, Tensor) else [*parameters]
    limit = args[0] if args else kwargs.pop(name)
    for factor_of in limit_factors:
        limit = limit * torch.compiler.disable(factor_of)(parameters)
    original(parameters, limit, *args[1:], **kwargs)
