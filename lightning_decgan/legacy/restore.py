"""How old names, attributes, methods and arguments are put back, and how their users are told."""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from types import FrameType, ModuleType
from typing import Any, TypeAlias

Function: TypeAlias = Callable[..., Any]

_PASSED_OVER = ("lightning_decgan.legacy", "importlib", "_frozen_importlib", "hydra")


def warn(old: str, successor: str) -> None:
    """Warn at the line that uses something old: Python shows the warning if that line is in the user's script."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and _is_passed_over(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{old} is deprecated; use {successor}", DeprecationWarning, stacklevel=level)


def _is_passed_over(module: str) -> bool:
    """`decgan train` logs the warnings of its own lines, so they count as the user's."""
    return module.startswith(_PASSED_OVER) or (module.startswith("lightning_decgan") and ".cli." not in module)


def tell(old: str, successor: str) -> None:
    """Warn somebody who has typed a command, for whom Python would hide the warning."""
    with warnings.catch_warnings(action="always"):
        warnings.warn_explicit(f"{old} is deprecated; use {successor}", DeprecationWarning, "decgan", 0)


def names(module: ModuleType, former: Mapping[str, tuple[object, str]]) -> None:
    """Give a module old names, each with its value and its successor. They stay out of `__all__`."""
    known = vars(module).setdefault("_FORMER_NAMES", {})
    known.update(former)

    def find(name: str) -> object:
        if name not in known:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        value, successor = known[name]
        warn(f"{module.__name__}.{name}", successor)
        return value

    vars(module)["__getattr__"] = find


class _Attribute:
    """An old attribute or method. An instance may still have one of its own under that name."""

    def __init__(self, cls: type, name: str, successor: str, value: Any) -> None:
        self._old, self._name, self._successor, self._value = f"{cls.__name__}.{name}", name, successor, value

    def __get__(self, instance: Any, owner: type) -> Any:
        for kind in ("_modules", "_parameters"):  # where a torch module keeps its own
            if self._name in getattr(instance, kind, ()):
                return getattr(instance, kind)[self._name]
        if instance is not None or isinstance(self._value, classmethod):
            warn(self._old, self._successor)
        return self._value.__get__(instance, owner)


def attribute(cls: type, name: str, successor: str, get: Callable[[Any], Any]) -> None:
    """Give a class an old attribute, which `get` finds for an instance."""
    setattr(cls, name, _Attribute(cls, name, successor, property(get)))


def method(cls: type, successor: str, of_class: bool = False) -> Callable[[Function], Function]:
    """Give a class the decorated function as an old method."""

    def add(function: Function) -> Function:
        value = classmethod(function) if of_class else function
        setattr(cls, function.__name__, _Attribute(cls, function.__name__, successor, value))
        return function

    return add


def overrides(cls: type, name: str) -> bool:
    """Whether a user's class has a method of its own in the place of an old one."""
    found = inspect.getattr_static(cls, name, None)
    return inspect.isroutine(found) and not isinstance(found, _Attribute | tuple)


def accepts(function: Any, *arguments: object) -> bool:
    """Whether something can be called with so many arguments: users may mean another thing by an old name."""
    try:
        inspect.signature(function).bind(*arguments)
    except (TypeError, ValueError):
        return False
    return True


def around(
    owner: Any, name: str, arguments: Sequence[str] = (), order: Sequence[str] = ()
) -> Callable[[Function], Function]:
    """Send the calls of a marked function or method through the decorated function, which gets the original first.

    The signature stays today's. `former_arguments` and `former_order` say what is accepted besides.

    Args:
        owner: the class or module that has it.
        name: of the function.
        arguments: old keywords that the decorated function takes.
        order: the old order of positional arguments, if the decorated function takes that too.
    """

    def replace(replacement: Function) -> Function:
        marked = getattr(owner, name)
        original = marked.target  # only a function that is marked `@wrapped_by_legacy` has one
        is_inherited = isinstance(owner, type) and name not in vars(owner)

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_inherited and not isinstance(args[0], owner):
                return original(*args, **kwargs)
            return replacement(original, *args, **kwargs)

        vars(marked).update(target=call, former_arguments=arguments, former_order=order)
        return replacement

    return replace


def by_name(function: str, order: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """All arguments of a call in an old order, as keywords."""
    if len(args) > len(order):
        raise TypeError(f"{function} takes at most {len(order)} positional arguments, found {len(args)}")
    warn(f"{function} with {len(args)} positional arguments", "keywords")
    return dict(**dict(zip(order, args, strict=False)), **kwargs)
