"""Looks up a program's state by its path, such as `encoder.queue`, and tells which names are written in its code."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping
from functools import cache
from types import CodeType, FunctionType
from typing import Any

from torch.nn import Module

OF_THE_MACHINE = re.compile(r"__\w+__|\w+_dataloader|prepare_data|setup")
"""Matches the methods that may differ between machines, because they set paths and batch sizes."""


def children(owner: Any) -> Mapping[Any, Any]:
    """Return the entries of a dictionary, or the attributes of another object. No property is evaluated."""
    if isinstance(owner, dict):
        return owner
    if isinstance(owner, Module):
        # In a TorchScript module these three are no real dictionaries.
        return vars(owner) | dict([*owner._parameters.items(), *owner._buffers.items(), *owner._modules.items()])
    return getattr(owner, "__dict__", {})


def methods(cls: type) -> Iterator[tuple[str, FunctionType]]:
    """Yield the methods that a class itself defines, with their names and without their decorators."""
    for name, member in vars(cls).items():
        if inspect.isfunction(member) and inspect.isfunction(method := inspect.unwrap(member)):
            yield name, method


def strings_in(value: Any) -> Iterator[str]:
    """Yield the string literals of a function's code."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, CodeType | tuple | frozenset):
        for item in value.co_consts if isinstance(value, CodeType) else value:
            yield from strings_in(item)


@cache
def words_of(cls: type, with_bases: bool = True) -> frozenset[str]:
    """Return the attribute names and string literals in the methods of a class and of its bases.

    Every machine has these words already, so they tell nothing of its data. The literals in methods that may differ
    between machines do not count.

    Example:
        >>> class Notes:
        ...     def __init__(self):
        ...         self.folder = "scans"
        ...     def step(self):
        ...         self.phase = "warm"
        >>> sorted(words_of(Notes))
        ['folder', 'phase', 'warm']
    """
    words = set[str]().union(*map(words_of, cls.__bases__ if with_bases else ()))
    for name, method in methods(cls):
        words.update(method.__code__.co_names)
        if not OF_THE_MACHINE.fullmatch(name):
            words.update(strings_in(method.__code__))
    return frozenset(words)
