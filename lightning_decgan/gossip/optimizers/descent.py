"""Notices code that can turn gradients round. With it, one optimizer may train both players of a game.

Gradient reversal is written as an autograd Function or as a hook on a tensor, and compiled code can hide either. What
such code computes is not looked at: any of it keeps slow momentum off, unless the user turns that on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from lightning_decgan.compat.patches import patch

_PLAIN_MODULES = ("lightning.", "lightning_decgan.", "torch.utils.checkpoint", "torch.distributed", "torch.nn.parallel")

listeners: list[Callable[[str], None]] = []
"""For each run of this process, a function that is told of such code in a few words, whenever it is used."""


@cache
def watch_backward_code() -> None:
    """Tell the `listeners` from now on."""
    register_hook = Tensor.register_hook

    @wraps(register_hook)
    def register_and_report(tensor: Tensor, hook: Callable[..., Any]) -> Any:
        _report(_describe_hook(hook))
        return register_hook(tensor, hook)

    def report_function(context: Any) -> None:  # each call of a Function makes a context, however it was imported
        _report(_describe_function(getattr(context, "_forward_cls", BackwardCFunction)))

    patch(Tensor, register_hook=register_and_report)
    patch(BackwardCFunction, __init__=report_function)


def hook_on(parameters: Iterable[Tensor]) -> str:
    """Describe a hook that may change the gradient of one of these parameters, if there is one."""
    hooks = (hook for parameter in parameters for hook in (parameter._backward_hooks or {}).values())
    return next(filter(None, map(_describe_hook, hooks)), "")


def _report(description: str) -> None:
    for listener in listeners if description else ():
        listener(description)


def _describe_hook(hook: Any) -> str:
    return "" if _is_plain(getattr(hook, "func", hook)) else "a hook on a gradient"


def _describe_function(function: type) -> str:
    if function.__module__.startswith("torch._functorch"):
        return "compiled code"
    return "" if _is_plain(function) else f"the autograd Function {function.__name__}"


def _is_plain(code: Any) -> bool:
    return str(getattr(code, "__module__", "")).startswith(_PLAIN_MODULES)
