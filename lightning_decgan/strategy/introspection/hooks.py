"""Tells the hooks and callbacks that the user has written from those of Lightning and of this package."""

from __future__ import annotations

from collections import Counter
from typing import Any

_LIBRARIES = ("lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities", "lightning_decgan")

STEP_HOOKS = (
    *("on_train_batch_start", "on_train_batch_end", "on_before_backward", "on_after_backward"),
    *("on_before_optimizer_step", "on_before_zero_grad"),
)
"""The hooks of modules and callbacks that run in every training step."""


def is_library(module: str) -> bool:
    """Whether a Python module belongs to Lightning or to this package."""
    return module.partition(".")[0] in _LIBRARIES


def named_callbacks(trainer: Any) -> dict[str, Any]:
    """Return the callbacks by the names of their classes. The second of a class is called `Name 2`."""
    named, counts = {}, Counter[str]()
    for callback in trainer.callbacks:
        name = type(callback).__name__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name} {counts[name]}"] = callback
    return named


def is_users_hook(owner: Any, name: str) -> bool:
    """Whether the user has written this method of a module or a callback."""
    is_assigned = name in vars(owner) and name not in vars(owner).get("_gossip_patches", ())  # as in a LambdaCallback
    return is_assigned or not is_library(getattr(getattr(type(owner), name), "__module__", ""))


def has_hook(trainer: Any, *names: str) -> bool:
    """Whether the user has written one of these hooks, in the module or in a callback."""
    owners = trainer.lightning_module, *trainer.callbacks
    return any(is_users_hook(owner, name) for owner in owners for name in names)
