"""Watches the numbers and flags that a program keeps outside its objects: in global variables and in classes."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from typing import Any

from lightning_decgan.strategy.introspection.questions import is_library


class Variables:
    """Finds changes in the classes of some objects, and in the Python modules that define those classes.

    Such a variable is never copied. A step that changes one is not skipped, and a joining worker is told of it.

    Attributes:
        changed: the names of all that have changed at any time.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        classes = {cls for thing in objects for cls in type(thing).__mro__ if _is_users(cls)}
        modules = set(filter(None, map(inspect.getmodule, classes)))
        self._namespaces: list[tuple[str, Mapping[str, Any]]] = [("", vars(module)) for module in modules]
        self._namespaces += [(f"{cls.__name__}.", vars(cls)) for cls in classes]
        self._last = self._read()
        self.changed: set[str] = set()

    def find_changes(self) -> list[str]:
        """Return the names of those that have changed since the last call."""
        before, self._last = self._last, self._read()
        names = {name for name, _ in before ^ self._last}
        self.changed |= names
        return sorted(names)

    def _read(self) -> set[tuple[str, float]]:
        return {
            (prefix + name, value)
            for prefix, namespace in self._namespaces
            for name, value in [*namespace.items()]  # another thread may add one
            if issubclass(type(value), (int, float))  # `isinstance` would wake a lazy object
        }


def _is_users(cls: type) -> bool:
    package = cls.__module__.partition(".")[0]
    return not is_library(package) and package not in ("torch", "torchmetrics", "builtins")
