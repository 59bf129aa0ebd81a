"""The two places at which `legacy/` attaches to the rest of the package. Both can be seen in the code that they affect.

`legacy/` keeps programs and files of earlier releases working. A program for today's release behaves the same without
it, so a reader may pass over both.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from importlib import import_module
from typing import Any, TypeVar, cast

_Function = TypeVar("_Function", bound=Callable[..., Any])


def add_retired_names(module: str) -> None:
    """Import a module of `legacy/`, which gives a part its old names and arguments. Call this at the part's end."""
    import_module(f"lightning_decgan.legacy.{module}")


def wrapped_by_legacy(function: _Function) -> _Function:
    """Let `legacy/` see the calls of a function first, to translate old arguments or old files. Search it for the name.

    `legacy.restore.around` replaces the attribute `target`, which is what a call runs.
    """

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return call.target(*args, **kwargs)  # type: ignore[attr-defined]

    # Lightning reads the arguments by `getfullargspec`, which does not follow `__wrapped__`.
    vars(call).update(target=function, __signature__=inspect.signature(function))
    return cast(_Function, call)
