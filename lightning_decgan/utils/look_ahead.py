"""Hooks around the first half of an extragradient step, which torch's step hooks do not report."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

Hook = Callable[[Optimizer], AbstractContextManager[None]]

_hooks = OrderedDict[int, Hook]()


def register_look_ahead_hook(hook: Hook) -> RemovableHandle:
    """Run the look-ahead of every optimizer in this process within `hook(optimizer)`, until the handle is removed."""
    handle = RemovableHandle(_hooks)
    _hooks[handle.id] = hook
    return handle


@contextmanager
def looking_ahead(optimizer: Optimizer) -> Iterator[None]:
    """Enter all hooks. They get the optimizer itself, also if this is Lightning's or Fabric's wrapper of it."""
    with ExitStack() as entered:
        for hook in _hooks.values():
            entered.enter_context(hook(getattr(optimizer, "optimizer", optimizer)))
        yield
