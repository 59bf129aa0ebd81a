"""Summarizes a value so that a change to it can be noticed, or finds that it cannot be watched in each step."""

from __future__ import annotations

import io
import itertools
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache
from operator import attrgetter
from types import MemberDescriptorType, ModuleType
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset
from torchmetrics import Metric, MetricCollection

from lightning_decgan.strategy.introspection.access_tracking import is_library

PLAIN = (bool, int, float, str, type(None))
CONTAINERS = (list, tuple, set, deque, dict)
MOST_ENTRIES = 64
"""The size of the largest list or dictionary whose entries are watched under paths of their own."""

# The work for one attribute is limited. A plain value costs 1, as do 64 bytes of an array.
_MOST_COST, _OBJECT_COST, _BYTES_PER_COST = 20_000, 20, 64
_SMALL_BYTES = 1 << 16
_PLAIN_TYPES = frozenset((*PLAIN, bytes))
_SCALARS = (*PLAIN, np.generic)
_ARRAYS = (np.ndarray, bytearray, array)
# Objects from these libraries hold none of the user's state.
_OF_LIBRARIES = ("torch", "logging", "threading", "pathlib", "omegaconf", "tqdm", "rich", "wandb", "pandas", "typing")


class Version(NamedTuple):
    """A token that stays equal for as long as a value does not change.

    Attributes:
        identity: the value's id; 0 if an equal value is as good as the same one.
        content: a summary of what it holds.
        length: its number of items, if it is a container.
        has_numbers: whether it holds, or may hold, single numbers, flags or texts at any depth.
        is_complete: if false, the value cannot be watched, and may change although the token stays equal.
    """

    identity: int = 0
    content: Any = None
    length: int = 0
    has_numbers: bool = False
    is_complete: bool = True


class CannotWatch(Exception):
    """A value is too large to be read in each step, or hides its state, as a generator does."""


def version_of(value: Any, before: Version | None, has_path: Callable[[Any], bool]) -> Version:
    """Return the version of a value, with all that it holds except the objects for which `has_path` is true."""
    if isinstance(value, Tensor):
        return Version(id(value), _token(value))
    if isinstance(value, _SCALARS):
        return Version(0, _token(value))
    length = len(value) if isinstance(value, CONTAINERS) else 0
    if type(value) is list and 0 < length <= _MOST_COST and {*map(type, value)} == {Parameter}:
        # An optimizer's group has such a list, and is read after each change of its learning rate.
        return Version(id(value), ([*map(id, value)], [*map(attrgetter("requires_grad"), value)]), length)
    is_still_too_large = before and not before.is_complete and before.identity == id(value) and before.length <= length
    if not is_still_too_large:
        with suppress(CannotWatch):
            content, has_numbers = [], False
            for item, parts in walk(value, has_path):
                plain = [part for part in parts if type(part) in _PLAIN_TYPES]
                keys = [*map(hash, [*dict.keys(item)])] if parts and isinstance(item, dict) else None
                content.append((_token(item), keys, [*map(type, parts)], plain))
                has_numbers = has_numbers or is_number(item) or plain.count(None) < len(plain)
            return Version(0 if isinstance(value, tuple) else id(value), content, length, has_numbers)
    return Version(id(value), _sample(value), length, has_numbers=True, is_complete=False)


def walk(value: Any, has_path: Callable[[Any], bool]) -> Iterator[tuple[Any, list[Any]]]:
    """Yield a value and each object inside it, each with its direct parts. Raises `CannotWatch`."""
    waiting, seen, cost = [value], set(), 0
    while waiting:
        item = waiting.pop()
        if isinstance(item, _ARRAYS):
            cost += (item.nbytes if isinstance(item, np.ndarray) else len(item)) // _BYTES_PER_COST
        if cost + (len(item) if isinstance(item, CONTAINERS) else 0) > _MOST_COST or _hides_state(type(item)):  # type: ignore[arg-type]
            raise CannotWatch
        parts = [] if isinstance(item, Tensor) or id(item) in seen or has_path(item) else _parts(item)
        seen.add(id(item))
        objects = [part for part in parts if type(part) not in _PLAIN_TYPES]
        cost += len(parts) + _OBJECT_COST * len(objects)
        waiting += objects
        yield item, parts


def _parts(value: Any) -> list[Any]:
    """Return the items of a container, or the attributes of an object that may hold the user's state."""
    if isinstance(value, CONTAINERS):
        return [*stored_items(value)]
    if isinstance(value, np.ndarray):
        return [*value.flat] if value.dtype == object else []
    if is_config(type(value)):
        return [vars(value).get("_content"), vars(value).get("_val")]
    if isinstance(value, Dataset):  # its settings, but not its samples
        return [part for part in [*vars(value).values()] if isinstance(part, (*PLAIN, Dataset))]
    parts = [*vars(value).values()] if has_state(value) else []
    for slot in _slots(type(value)):  # type: ignore[arg-type]
        with suppress(AttributeError):  # it has no value yet
            parts.append(slot.__get__(value))
    return parts


def _token(value: Any) -> Any:
    """Return what stands for a value itself, without its parts."""
    if isinstance(value, Parameter):  # its values are ignored, as gossip changes them in every step
        return id(value), value.requires_grad
    if isinstance(value, _SCALARS):
        return repr(value) if value != value else value  # NaN must compare equal to NaN here
    if isinstance(value, Tensor) and not is_lazy(value):
        if is_number(value) and value.is_cpu and value.layout == torch.strided:
            return id(value), repr(value.item())  # a change through `.data` counts no version
        return id(value), not value.is_inference() and value._version  # inference tensors count none either
    if isinstance(value, _ARRAYS):
        return value.tobytes() if isinstance(value, np.ndarray) else bytes(value)
    return None if isinstance(value, tuple) else id(value)


def _sample(value: Any) -> Any:
    """Return a few items of a value that cannot be watched whole, so that most large changes are still seen."""
    if isinstance(value, np.ndarray):
        return value.flat[:: value.size // MOST_ENTRIES + 1].tobytes()
    items = some_items(value) if isinstance(value, CONTAINERS) else []
    return [id(item) if isinstance(item, _ARRAYS) else _token(item) for item in items]


def is_constant(value: Any) -> bool:
    """Whether a value keeps its version as long as it is the same object: a setting, or an unwatched object."""
    if isinstance(value, PLAIN):
        return True
    if isinstance(value, tuple):
        return len(value) <= MOST_ENTRIES and all(map(is_constant, value))
    cls: type = type(value)
    has_parts = isinstance(value, (Tensor, Dataset, Module, *CONTAINERS, *_ARRAYS)) or is_config(cls)
    return not has_parts and not _is_watched(cls)


def is_small_tensor(value: Any) -> TypeGuard[Tensor]:
    """Whether a value is a tensor whose numbers can be read in each step, without waiting for a GPU."""
    is_plain = type(value) is Tensor and value.layout == torch.strided and not (value.is_quantized or value.is_nested)
    return is_plain and value.is_cpu and value.nbytes <= _SMALL_BYTES


def is_number(value: Any) -> bool:
    """Whether a value is one number or flag, in whatever form."""
    if isinstance(value, Tensor):
        return not is_lazy(value) and value.numel() == 1
    return value.size == 1 if isinstance(value, np.ndarray) else isinstance(value, int | float | np.generic)


def stored_items(container: Any) -> Iterable[Any]:
    """Return the values in a container. A subclass of `dict` is not asked, as it may create a value at each read."""
    return dict.values(container) if isinstance(container, dict) else container


def some_items(container: Any) -> list[Any]:
    """Return the values in a container; of a large one, only the first."""
    return [*itertools.islice(stored_items(container), MOST_ENTRIES)]


def has_state(value: Any) -> bool:
    """Whether the user's code may keep state by name in `value`: a layer, a small dictionary, or another object."""
    if isinstance(value, Module):
        return not isinstance(value, Metric | MetricCollection)  # a metric counts this worker's own batches
    if isinstance(value, dict):
        return len(value) <= MOST_ENTRIES and all(isinstance(key, str) and "." not in key for key in dict.keys(value))
    cls: type = type(value)
    entries = getattr(value, "__dict__", None) if _is_watched(cls) and cls.__dictoffset__ else None
    return isinstance(entries, dict) and "param_groups" not in entries


def has_slots(value: Any) -> bool:
    """Whether an object keeps state outside its `__dict__`."""
    return bool(_slots(type(value)))  # type: ignore[arg-type]


def is_config(cls: type) -> bool:
    """Whether a class is one of OmegaConf's nodes, in which Hydra passes a program its options."""
    return _module_of(cls) in ("omegaconf.dictconfig", "omegaconf.listconfig", "omegaconf.nodes")


def _module_of(cls: type) -> str:
    return str(getattr(cls, "__module__", ""))


@cache
def _is_watched(cls: Any) -> bool:
    """Whether the attributes of a class's objects may be the user's state."""
    package = _module_of(cls).partition(".")[0]
    # Schedulers and optimizers are kept in step by the run's `Clock`.
    is_followed = issubclass(cls, LRScheduler) or hasattr(cls, "param_groups")
    is_other = issubclass(cls, (Dataset, Tensor, Enum, ModuleType, type, io.IOBase, *CONTAINERS, *_ARRAYS))
    is_tokenizer = any(_module_of(base).startswith("transformers.tokenization") for base in cls.__mro__)
    return not (is_library(package) or package in _OF_LIBRARIES or is_followed or is_other or is_tokenizer)


@cache
def _hides_state(cls: Any) -> bool:
    """Whether a class is an iterator without attributes, such as a generator or `itertools.count`."""
    return _is_watched(cls) and hasattr(cls, "__next__") and not cls.__dictoffset__


@cache
def _slots(cls: Any) -> list[MemberDescriptorType]:
    bases = [base for base in cls.__mro__ if "__slots__" in vars(base)] if _is_watched(cls) else []
    return [member for base in bases for member in vars(base).values() if isinstance(member, MemberDescriptorType)]
