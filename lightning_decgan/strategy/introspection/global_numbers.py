"""Finds the numbers in the script's global variables that the training has changed.

A joining worker's script begins with their first values. They are not copied, because nobody can tell a counter of the
run from a timer of one machine. So they are read when the training begins and when a worker joins, and never in a step.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from lightning_decgan.gossip.model.consistency import LIBRARIES
from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.strategy.introspection.attributes import holds_state
from lightning_decgan.strategy.introspection.hooks import is_library

_DEPTH = 3  # how far into containers, classes and objects numbers are looked for
_MOST_ITEMS = 1000  # a larger container holds data

type _Numbers = dict[tuple[Any, ...], str]  # each number as text, by the keys that lead to it


class GlobalNumbers:
    """Reads the global variables of the script, and of the user's files that define the classes of `objects`.

    Create it when the training begins.

    Args:
        objects: the module's layers, the callbacks and the DataModule.
        covered: returns the ids of the objects whose attributes a joining worker gets in another way.
    """

    def __init__(self, objects: Iterable[Any], covered: Callable[[], Collection[int]]) -> None:
        names = {cls.__module__ for kind in {*map(type, objects)} for cls in kind.__mro__} | {"__main__"}
        self._files = [sys.modules[name] for name in sorted(names) if _is_of_user(name)]
        self._covered = covered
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
            for name, value in _parts(file):
                if numbers := dict(_numbers_in(value, (), covered)):
                    is_taken = name in variables
                    variables[f"{file.__name__}.{name}" if is_taken else name] = numbers
        return variables


def _numbers_in(value: Any, keys: tuple[Any, ...], covered: Collection[int]) -> Iterator[tuple[tuple[Any, ...], str]]:
    if value is None or isinstance(value, int | float | np.number | itertools.count):
        yield keys, repr(value)
    elif isinstance(value, Tensor | np.ndarray):
        is_dense = isinstance(value, np.ndarray) or (type(value) is Tensor and not (value.is_sparse or value.is_meta))
        if is_dense and value.shape in ((), (1,)):
            yield keys, repr(value.item())
    elif len(keys) < _DEPTH and id(value) not in covered:
        for key, part in _parts(value):
            yield from _numbers_in(part, (*keys, key), covered)


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the items of a small container, or the attributes of one of the user's objects, classes or files."""
    if isinstance(value, list | dict):
        if len(value) > _MOST_ITEMS:
            return []
        return [*enumerate(value)] if isinstance(value, list) else [*dict.items(value)]
    if isinstance(value, ModuleType):
        is_read = _is_of_user(value.__name__)
    elif isinstance(value, type):
        is_read = _is_of_user(value.__module__)
    else:
        is_read = holds_state(value) and hasattr(value, "__dict__")
    return [(name, part) for name, part in [*vars(value).items()] if not name.startswith("__")] if is_read else []


def _is_of_user(name: str) -> bool:
    """Whether a Python module is one of the user's files, and not an installed library."""
    file = getattr(sys.modules.get(name), "__file__", None)
    return isinstance(file, str) and not is_library(name) and not file.startswith(LIBRARIES)
