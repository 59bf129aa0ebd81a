"""Optimizers for games, with the signatures of `torch.optim`; they work in any training loop.

Gossip asks them for one thing only: :meth:`~lightning_decgan.optim.optimistic.OptimisticOptimizer.anchor_offset`.
"""

from collections.abc import Callable

import torch
from torch.optim import Optimizer

from lightning_decgan.optim.adam import OptimisticAdam
from lightning_decgan.optim.extragradient import ExtraAdam, ExtraSGD
from lightning_decgan.optim.optimistic import OptimisticOptimizer
from lightning_decgan.optim.sgd import OptimisticSGD
from lightning_decgan.optim.soap import OptimisticSOAP

__all__ = [
    "ExtraAdam",
    "ExtraSGD",
    "OptimisticAdam",
    "OptimisticOptimizer",
    "OptimisticSGD",
    "OptimisticSOAP",
    "get_optimizer",
]


def get_optimizer(optimizer: str | Callable[..., Optimizer]) -> Callable[..., Optimizer]:
    """The optimizer class of that name here or in `torch.optim`; a callable `(params, lr=...)` is returned as it is.

    Raises:
        ValueError: There is no optimizer of that name.

    Example:
        >>> get_optimizer("RMSprop") is torch.optim.RMSprop
        True
    """
    if callable(optimizer):
        return optimizer
    found = globals().get(optimizer) or getattr(torch.optim, str(optimizer), None)
    if not (isinstance(found, type) and issubclass(found, Optimizer) and found is not Optimizer):
        raise ValueError(
            "optimizer must be a callable (params, lr=...) or a class of lightning_decgan.optim or torch.optim, such as"
            f" 'OptimisticAdam' or 'Adam', found {optimizer!r}"
        )
    return found
