"""Stands in for DDP's wrapper around the module, whose attributes programs read and set."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from lightning_decgan.compat.ddp_options import ignore_comm_hook
from lightning_decgan.compat.patches import Proxy
from lightning_decgan.engine.no_sync import SyncSwitches


class Unwrapped(Proxy):
    """What `trainer.model` returns during `fit`: a proxy for the LightningModule with DDP's extra attributes."""

    module: Any

    def __init__(self, module: Any, device_ids: list[int] | None, sync: SyncSwitches) -> None:
        super().__init__(module)
        vars(self).update(module=module, device_ids=device_ids, _sync=sync)

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether a group averages the gradients of backward passes. It may be assigned to."""
        return self._sync.is_synchronized(self.module)

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context within which each worker of a group keeps its own gradients."""
        return self._sync.no_sync(self.module)

    @property
    def process_group(self) -> Any:
        """The process group of all workers."""
        return torch.distributed.group.WORLD

    register_comm_hook = _register_builtin_comm_hook = staticmethod(ignore_comm_hook)

    def join(self, *_: Any, **__: Any) -> Any:
        """Return a context that does nothing: unequal numbers of batches need no special handling here."""
        return nullcontext()

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "require_backward_grad_sync":
            self._sync.set_synchronized(self.module, value)
        elif name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.module, name, value)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module."""
        return self.module(*args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.module

    def __hash__(self) -> int:
        return hash(self.module)

    def __repr__(self) -> str:
        return repr(self.module)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _itself, (self.module,)  # copying or pickling the proxy gives the plain module


def _itself(module: Any) -> Any:
    """Return the module. Files from `torch.save(trainer.model)` name this function, so it must not move."""
    return module
