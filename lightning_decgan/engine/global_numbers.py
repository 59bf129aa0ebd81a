"""Finds the numbers in the script's global variables that the training has changed.

A joining worker's script begins with their first values. They are not copied, because nobody can tell a counter of the
run from a timer of one machine. So they are read when the training begins and when a worker joins, and never in a step.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from lightning_decgan.gossip.model.consistency import LIBRARIES
from lightning_decgan.gossip.sharing.policy import token_for

_DEPTH = 3  # how far into containers, classes and objects numbers are looked for
_MOST_ITEMS = 1000  # a larger container holds data

type _Keys = tuple[Any, ...]
type _Numbers = dict[_Keys, str]  # each number as text, by the keys that lead to it


class GlobalNumbers:
    """Reads the global variables of the script, and of the user's files that define the classes of `objects`.

    Create it when the training begins.

    Args:
        objects: the module's layers, the callbacks and the DataModule.
        covered: returns the ids of the objects whose attributes a joining worker gets in another way.
        holds_state: returns whether an object's attributes are looked at.
        is_loop_global: whether the script's variables include those of its training loop, such as the last loss. Then
            only the classes of `objects` count, and the variables that their methods use.
    """

    def __init__(
        self,
        objects: Iterable[Any],
        covered: Callable[[], Collection[int]],
        holds_state: Callable[[Any], bool],
        is_loop_global: bool = False,
    ) -> None:
        classes = {cls for kind in {*map(type, objects)} for cls in kind.__mro__ if is_of_user(cls.__module__)}
        names = {cls.__module__ for cls in classes} | {"__main__"}
        self._files = [sys.modules[name] for name in sorted(names) if is_of_user(name)]
        self._covered, self._holds_state = covered, holds_state
        self._used = _names_used_by(classes) if is_loop_global else None
        self._at_start = self._read()

    def changed(self) -> dict[str, str]:
        """Return a digest of each variable in which a number has changed. Items that were added do not count."""
        digests = {}
        for name, now in self._read().items():
            before = self._at_start.get(name, {(): repr(None)})
            # A variable may hold a machine's own constants too.
            if differing := {keys: now[keys] for keys, text in before.items() if now.get(keys, text) != text}:
                digests[name] = token_for(repr(differing))
        return digests

    def differing(self, of_run: Mapping[str, str]) -> list[str]:
        """Return the variables in another worker's `changed` that have not come to the same values here."""
        own = self.changed() if of_run else {}
        return [name for name, digest in of_run.items() if own.get(name) != digest]

    def _read(self) -> dict[str, _Numbers]:
        covered = {*self._covered(), *map(id, self._files)}
        variables: dict[str, _Numbers] = {}
        for file in self._files:
            for name, value in self._parts(file):
                is_wanted = self._used is None or name in self._used
                if is_wanted and (numbers := dict(self._numbers_in(value, (), covered))):
                    is_taken = name in variables
                    variables[f"{file.__name__}.{name}" if is_taken else name] = numbers
        return variables

    def _numbers_in(self, value: Any, keys: _Keys, covered: Collection[int]) -> Iterator[tuple[_Keys, str]]:
        if value is None or isinstance(value, int | float | np.number | itertools.count):
            yield keys, repr(value)
        elif isinstance(value, Tensor | np.ndarray):
            is_dense = type(value) is Tensor and not (value.is_sparse or value.is_meta)
            if (is_dense or isinstance(value, np.ndarray)) and value.shape in ((), (1,)):
                yield keys, repr(value.item())
        elif len(keys) < _DEPTH and id(value) not in covered:
            for key, part in self._parts(value):
                yield from self._numbers_in(part, (*keys, key), covered)

    def _parts(self, value: Any) -> list[tuple[Any, Any]]:
        """Return the items of a small container, or the attributes of one of the user's objects, classes or files."""
        if isinstance(value, list | dict):
            if len(value) > _MOST_ITEMS:
                return []
            return [*enumerate(value)] if isinstance(value, list) else [*dict.items(value)]
        if isinstance(value, ModuleType):
            is_read = is_of_user(value.__name__)
        elif isinstance(value, type):
            is_read = is_of_user(value.__module__)
        else:
            is_read = self._holds_state(value) and hasattr(value, "__dict__")
        return [(name, part) for name, part in [*vars(value).items()] if not name.startswith("__")] if is_read else []


def _names_used_by(classes: Collection[type]) -> set[str]:
    """Return the names of these classes, and the global names in their methods and in the functions that those call."""
    names = {cls.__name__ for cls in classes}
    waiting = [method for cls in classes for name, method in vars(cls).items() if name != "__init__"]
    while waiting:
        function = waiting.pop()
        if not isinstance(function, FunctionType | staticmethod | classmethod):
            continue
        function = inspect.unwrap(function)  # type: ignore[arg-type]
        if isinstance(function, FunctionType) and is_of_user(function.__module__):
            new = {*_global_names(function.__code__)} - names
            names |= new
            waiting += [function.__globals__.get(name) for name in new]
    return names


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname.endswith("_GLOBAL"))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


def is_of_user(name: str) -> bool:
    """Whether a Python module is one of the user's files, and not an installed library or this package."""
    file = getattr(sys.modules.get(name), "__file__", None)
    return isinstance(file, str) and name.partition(".")[0] != "lightning_decgan" and not file.startswith(LIBRARIES)
