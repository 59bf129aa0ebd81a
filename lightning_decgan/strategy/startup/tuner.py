"""Lets `Tuner.scale_batch_size` search alone on a Trainer for one device that `decgan run` has given gossip.

Lightning refuses this search with a distributed strategy. Nobody knows of it yet when the Trainer is made, and the same
Trainer may train afterwards. So the strategy is set aside for the search only.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, wraps
from importlib import import_module
from typing import Any

from lightning_decgan.compat.lightning_api import PACKAGE
from lightning_decgan.compat.patches import patch
from lightning_decgan.strategy.added_hooks import FirstHooks
from lightning_decgan.strategy.introspection.hooks import is_library
from lightning_decgan.utils.temporary import changed


@cache
def allow_batch_size_search() -> None:
    """Patch Lightning's `Tuner`."""
    cls = import_module(f"{PACKAGE}.tuner").Tuner
    original = cls.scale_batch_size

    @wraps(original)
    def scale_batch_size(tuner: Any, *args: Any, **kwargs: Any) -> Any:
        if not getattr(tuner._trainer.strategy, "is_for_one_device", False):
            return original(tuner, *args, **kwargs)
        with _alone(tuner._trainer):
            return original(tuner, *args, **kwargs)

    patch(cls, scale_batch_size=scale_batch_size)


@contextmanager
def _alone(trainer: Any) -> Iterator[None]:
    """Give a Trainer Lightning's strategy for one device within the block. The device is this worker's own."""
    gossip, optimizers = trainer.strategy, sys.modules["torch.optim.optimizer"]
    single = import_module(f"{PACKAGE}.strategies").SingleDeviceStrategy(
        gossip.root_device, gossip.accelerator, precision_plugin=gossip.precision_plugin
    )
    callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, FirstHooks)]
    # This package's step hook would warn that the script trains without gossip.
    hooks = optimizers._global_optimizer_post_hooks.items()
    users_hooks = {key: hook for key, hook in hooks if not is_library(getattr(hook, "__module__", ""))}
    with (
        changed(trainer._accelerator_connector, strategy=single),
        changed(trainer, callbacks=callbacks),
        changed(optimizers, _global_optimizer_post_hooks=users_hooks),
    ):
        yield
