"""Confirms in one pass that many dictionaries of attributes are as they were. The loops run in C, not in Python."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import attrgetter, call, is_, itemgetter
from typing import Any

from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.strategy.introspection.versions import is_constant, is_number

_REQUIRES_GRAD, _VERSION = attrgetter("requires_grad"), attrgetter("_version")
_MOST_ITEMS = 1000  # of a list of constants; `version_of` may not watch a longer one whole


def can_follow(value: Any, is_buffer: bool, has_path: Callable[[Any], bool]) -> bool:
    """Whether `Stillness` notices each change within this value that would change its `version_of`."""
    if isinstance(value, dict):
        return has_path(value)
    if type(value) is list:
        are_parameters = all(type(item) is Parameter for item in value)
        return are_parameters or (len(value) <= _MOST_ITEMS and all(map(is_constant, value)))
    if type(value) is Tensor:  # the numbers of any other are read
        return is_buffer and not is_number(value) and not value.is_inference()
    return type(value) is Parameter


class Stillness:
    """What some dictionaries held: which objects, which parameters were trained, and how often buffers were written."""

    def __init__(self) -> None:
        self._containers: list[Any] = []  # dictionaries and lists
        self._readers: list[Callable[[Any], Iterable[Any]]] = []  # each returns the followed items of its container
        self._ids: set[int] = set()
        self._lengths: list[int] = []
        self._items: list[Any] = []
        self._parameters: list[Parameter] = []
        self._were_trained: list[bool] = []
        self._buffers: list[Tensor] = []
        self._versions: list[int] = []

    def add(self, entries: dict[str, Any], keys: Sequence[str], mutable: Iterable[Any]) -> None:
        """Follow a dictionary's length and these keys from now on, and the values that `can_follow` has accepted."""
        # With a single key, `itemgetter` would return no tuple.
        self._add_container(entries, itemgetter(*keys, keys[0]) if keys else _nothing)
        for value in mutable:
            if isinstance(value, Tensor):
                self._add_tensor(value)
            elif isinstance(value, dict):
                self._add_container(value, dict.keys)  # its values have paths of their own
            else:
                self._add_container(value, iter)
                for parameter in (item for item in value if isinstance(item, Parameter)):
                    self._add_tensor(parameter)

    def follows(self, entries: dict[str, Any]) -> bool:
        """Whether this dictionary is among those that were added."""
        return id(entries) in self._ids

    def holds(self) -> bool:
        """Whether nothing has changed since it was added."""
        if [*map(len, self._containers)] != self._lengths:
            return False
        items = chain.from_iterable(map(call, self._readers, self._containers))
        try:
            are_same = all(map(is_, items, self._items))
        except KeyError:
            return False
        are_trained, versions = map(_REQUIRES_GRAD, self._parameters), map(_VERSION, self._buffers)
        return are_same and [*are_trained] == self._were_trained and [*versions] == self._versions

    def _add_container(self, container: Any, read: Callable[[Any], Iterable[Any]]) -> None:
        self._containers.append(container)
        self._readers.append(read)
        self._ids.add(id(container))
        self._lengths.append(len(container))
        self._items += read(container)

    def _add_tensor(self, tensor: Tensor) -> None:
        if isinstance(tensor, Parameter):
            self._parameters.append(tensor)
            self._were_trained.append(tensor.requires_grad)
        else:
            self._buffers.append(tensor)
            self._versions.append(tensor._version)


def _nothing(_: Any) -> tuple[()]:
    return ()
