"""Collects the state that a program keeps outside its objects: in global variables, in classes and in closures.

Such a variable is watched like an attribute, but it is never copied to another worker.
"""

from __future__ import annotations

import inspect
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import CellType, FunctionType, SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import Module

from lightning_decgan.strategy.introspection.access_tracking import is_library
from lightning_decgan.strategy.introspection.versions import CONTAINERS, is_config

_PREFIX = "variable "
_STATE = (int, float, str, np.generic, np.ndarray, Tensor, Module, Namespace, SimpleNamespace, Iterator, *CONTAINERS)
_INSTALLED = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def is_variable(path: str) -> bool:
    """Whether a path leads to a variable, or into one."""
    return path.startswith(_PREFIX)


def name_of(path: str) -> str:
    """Return the user's name for what is at a path.

    Example:
        >>> name_of("self.encoder.queue"), name_of("variable 0:.meter.total"), name_of("variable 3:Model.calls")
        ('encoder.queue', 'meter.total', 'Model.calls')
    """
    return path.partition(":")[2].removeprefix(".") if is_variable(path) else path.removeprefix("self.")


class Variables:
    """The variables of the script, of some objects' classes and their files, and of the closures in those.

    Args:
        objects: the module and the callbacks.
        layers: its layers. Those from other installed packages are left out, as their files hold large registries.

    Attributes:
        holders: an object for each file, class and closure, by its path. `refresh` makes the variables its attributes.
    """

    def __init__(self, objects: Sequence[Any], layers: Iterable[Module]) -> None:
        packages = {_package(cls) for thing in objects for cls in type(thing).__mro__}
        bases = dict.fromkeys(cls for thing in (*objects, *layers) for cls in type(thing).__mro__)
        classes = [cls for cls in bases if _is_users(cls) and (_package(cls) in packages or _is_own_code(cls))]
        files = dict.fromkeys(filter(None, [sys.modules.get("__main__"), *map(inspect.getmodule, classes)]))
        namespaces: list[tuple[str, Mapping[str, Any]]] = [("", vars(file)) for file in files]
        namespaces += [(cls.__name__, vars(cls)) for cls in classes]
        own_files = {id(vars(file)) for file in files}
        functions = (each for _, names in namespaces for value in [*names.values()] for each in _functions_in(value))
        closures = [_Closure(each) for each in functions if each.__closure__ and id(each.__globals__) in own_files]
        namespaces += [("", closure) for closure in closures]
        self._namespaces = {f"{_PREFIX}{number}:{name}": names for number, (name, names) in enumerate(namespaces)}
        self.holders = {path: SimpleNamespace() for path in self._namespaces}

    def refresh(self) -> None:
        """Give the holders the present values."""
        for path, namespace in self._namespaces.items():
            entries = vars(self.holders[path])
            entries.clear()
            for name, value in [*namespace.items()]:  # another thread may add one
                cls: type = type(value)  # `isinstance` would wake a lazy object
                if _may_hold_state(cls) and not name.startswith("__"):
                    entries[name] = value


class _Closure(Mapping[str, Any]):
    """The variables that a function shares with the function in which it was defined."""

    def __init__(self, function: FunctionType) -> None:
        names = function.__code__.co_freevars
        self._cells: dict[str, CellType] = dict(zip(names, function.__closure__ or (), strict=True))

    def __getitem__(self, name: str) -> Any:
        cell = self._cells[name]
        with suppress(ValueError):  # it has no value yet
            return cell.cell_contents
        return None

    def __iter__(self) -> Iterator[str]:
        return iter(self._cells)

    def __len__(self) -> int:
        return len(self._cells)


def _functions_in(value: Any) -> Iterator[FunctionType]:
    """Yield a function, and those that it decorates."""
    while type(value) is FunctionType:
        yield value
        value = vars(value).get("__wrapped__")


def _package(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _is_own_code(cls: type) -> bool:
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return cls.__module__ == "__main__" or (isinstance(file, str) and not file.startswith(_INSTALLED))


def _is_users(cls: type) -> bool:
    package = _package(cls)
    return not is_library(package) and package not in ("torch", "torchmetrics", "builtins")


@cache
def _may_hold_state(cls: type) -> bool:
    """Whether values of a class are watched. Objects of installed libraries, such as a logging client, are not."""
    return issubclass(cls, _STATE) or is_config(cls) or (_is_own_code(cls) and _is_users(cls))
