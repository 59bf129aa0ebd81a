"""Makes a copy of an optimizer that trains one tiny parameter, and that cannot reach the model.

Constructors take any arguments and may have side effects, so none is called. The copy is made attribute by attribute.
What could lead back to the real training becomes None, so a step that needs it fails.
"""

from __future__ import annotations

import logging
import random
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from numbers import Number
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.utils.casting import convert

SIZE = 32
"""The number of values in a dummy parameter."""

DECAY_NAMES = ("weight_decay", "wd")
"""The names under which a parameter group may hold its weight decay."""

Keeps = Literal["settings", "group", "group and state"]
"""Which entries a probe keeps. The fewer the better, but some optimizers make theirs only in the constructor."""

_IMMUTABLE = (Number, str, bytes, Enum, type, ModuleType, logging.Logger, torch.dtype, torch.device, type(None))
_KNOWN_PACKAGES = {"torch", "lightning_decgan", "lightning", "pytorch_lightning", "lightning_fabric"}
_PLAIN_CLASSES = {torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop, torch.optim.SGD}  # they step no other
# With these methods a step asks the GPU whether it captures a graph. A forked process cannot ask it.
_GRAPH_CHECKS = [name for name in vars(Optimizer) if name.endswith("graph_capture_health_check")]
_LARGEST_COPIED = 1024  # tensors up to this size are copied, such as counters and tables for quantization
_COMPARED = 64  # about this many values of two tensors are compared


def is_third_party(optimizer: Optimizer) -> bool:
    """Whether an optimizer comes from elsewhere than torch, Lightning and this package."""
    return _package(type(optimizer)) not in _KNOWN_PACKAGES


def is_installed(optimizer: Optimizer) -> bool:
    """Whether all code of an optimizer, and of those inside it, comes from installed libraries."""
    classes = {cls for each in with_inner(optimizer) for cls in type(each).__mro__[:-1]}
    modules = (sys.modules.get(cls.__module__) for cls in classes if _package(cls) not in _KNOWN_PACKAGES)
    folders = (Path(getattr(module, "__file__", None) or "").parts for module in modules)
    return all("site-packages" in parts or "dist-packages" in parts for parts in folders)


def with_inner(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer and all those inside it, as Adam is inside Lookahead."""
    found = [optimizer]
    for outer in found:
        if type(outer) in _PLAIN_CLASSES:
            continue
        for value in vars(outer).values():
            values = value.values() if type(value) is dict else value if isinstance(value, list | tuple) else [value]
            found.extend(each for each in values if isinstance(each, Optimizer) and each not in found)
    return found


def is_step_wrapper(name: str, value: Any) -> bool:
    """Whether an attribute is a scheduler's wrapper of `step`. It steps the original, so no probe gets it."""
    return name == "step" and callable(value)


def is_dense(thing: Any) -> bool:
    """Whether something is an ordinary floating-point tensor; quantized states are of subclasses."""
    return type(thing) in (Tensor, nn.Parameter) and thing.is_floating_point() and thing.layout == torch.strided


def dense_gradients(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return those gradients of some parameters that are dense."""
    return [each.grad for each in parameters if each.grad is not None and is_dense(each.grad)]


def values_of(tensor: Tensor) -> Tensor:
    """Return a few of a tensor's numbers on the host, to compare them with those of another."""
    return convert(sample(tensor, _COMPARED), "cpu", torch.float64)


def resembles(thing: Any, weights: Tensor) -> bool:
    """Whether something is a tensor that holds these weights, as they are or as they were some steps ago."""
    if not is_dense(thing) or thing.shape != weights.shape:
        return False
    values = values_of(weights)
    return bool((values_of(thing) - values).norm() < 0.3 * values.norm())


class Probe:
    """A copy of an optimizer with one group, which holds one parameter.

    Args:
        original: the optimizer.
        parameter: one of its parameters, whose group is copied.
        weights: the values of the parameter that takes its place.
        keeps: which entries of the parameter's group and state are copied.
    """

    def __init__(self, original: Optimizer, parameter: Tensor, weights: Tensor, keeps: Keeps) -> None:
        self.weight = nn.Parameter(weights.clone())
        self._parameter = parameter
        self._copies: dict[int, Any] = {id(parameter): self.weight}
        originals = with_inner(original)
        self._packages = {_package(cls) for each in originals for cls in type(each).__mro__} - _KNOWN_PACKAGES
        self._left_out: set[int] = set()
        for each in originals:
            if keeps != "group and state":
                self._copies[id(each.state)] = defaultdict(dict)
            for group in each.param_groups:
                held = {*map(id, group["params"])}
                self._left_out |= held - {id(parameter)} if id(parameter) in held else held | {id(group)}
        self.optimizer: Any = self._copy(original)
        for each in with_inner(self.optimizer):
            for name in ("grad_scale", "found_inf"):  # a gradient scaler sets these for one step of a fused optimizer
                vars(each).pop(name, None)
            vars(each).update(dict.fromkeys(_GRAPH_CHECKS, lambda: None))
            for group in each.param_groups:
                _reset_numbers(group, each.defaults, keeps_others=keeps != "settings")
                if self.weight.is_cpu:
                    group.update(dict.fromkeys(group.keys() & {"capturable", "fused", "differentiable"}, False))

    def set(self, name: str, value: float) -> None:
        """Change a setting in the groups that have it."""
        for each in with_inner(self.optimizer):
            for group in each.param_groups:
                if (old := group.get(name)) is not None:
                    group[name] = torch.full_like(old, value) if isinstance(old, Tensor) else value

    def update(self, settings: Mapping[str, float]) -> None:
        """Put settings into all groups."""
        for each in with_inner(self.optimizer):
            for group in each.param_groups:
                group.update(settings)

    def set_decay(self, value: float) -> None:
        """Change the weight decay. If there is any, a trace stays: LARS, for example, is plain SGD without it."""
        for name in DECAY_NAMES:
            has_decay = any(group.get(name) for group in self.optimizer.param_groups)
            self.set(name, value or 1e-12 * has_decay)

    def state(self) -> list[tuple[str, Any]]:
        """Return the names and values in the parameter's state, also those of inner optimizers."""
        return state_of(with_inner(self.optimizer), self.weight)

    def _copy(self, thing: Any) -> Any:
        if isinstance(thing, _IMMUTABLE):
            return thing
        if id(thing) not in self._copies:
            self._copies[id(thing)] = None  # ends a circle of references
            self._copies[id(thing)] = self._make_copy(thing)
        return self._copies[id(thing)]

    def _make_copy(self, thing: Any) -> Any:
        if isinstance(thing, Tensor):
            return self._copy_tensor(thing)
        if isinstance(thing, dict):
            items = {self._copy(key): self._copy(thing[key]) for key in thing if id(key) not in self._left_out}
            return defaultdict(thing.default_factory, items) if isinstance(thing, defaultdict) else items
        if isinstance(thing, tuple):
            return getattr(thing, "_make", tuple)(map(self._copy, thing))
        if isinstance(thing, Sequence | set):  # also the lists of Hydra
            kept = [self._copy(each) for each in [*thing] if id(each) not in self._left_out]
            return {*kept} if isinstance(thing, set) else kept
        if isinstance(thing, random.Random):
            return random.Random(0)
        if isinstance(thing, torch.Generator):
            return torch.Generator(thing.device)
        if isinstance(thing, FunctionType | MethodType | BuiltinFunctionType | partial):
            return self._copy_function(thing)
        is_helper = _package(type(thing)) in self._packages and hasattr(thing, "__dict__")
        if isinstance(thing, Optimizer) or (is_helper and not isinstance(thing, nn.Module)):
            return self._copy_object(thing)
        return None

    def _copy_tensor(self, tensor: Tensor) -> Tensor | None:
        if tensor.ndim and tensor.shape == self._parameter.shape:
            weights = self.weight.detach()
            return weights.clone() if resembles(tensor, self._parameter) else torch.zeros_like(weights)
        if tensor.numel() > _LARGEST_COPIED:
            return None
        return tensor.detach().to("cpu" if self.weight.is_cpu else tensor.device, copy=True)

    def _copy_function(self, function: Any) -> Any:
        function = getattr(function, "_torchdynamo_orig_callable", function)
        if isinstance(function, partial):
            inner = self._copy(function.func)
            return inner and partial(inner, *self._copy(function.args), **self._copy(function.keywords))
        if isinstance(function, MethodType):
            owner = self._copy(function.__self__)
            return None if owner is None else MethodType(function.__func__, owner)
        cells = [cell.cell_contents for cell in getattr(function, "__closure__", None) or ()]
        reached = [getattr(function, "__self__", None), *cells, *(getattr(function, "__defaults__", None) or ())]
        return function if all(self._copy(each) is each for each in reached) else None

    def _copy_object(self, thing: Any) -> Any:
        copy = self._copies[id(thing)] = object.__new__(type(thing))
        for name, value in vars(thing).items():
            if name.startswith("_optimizer_") and name.endswith("_hooks"):
                vars(copy)[name] = {}
            elif not is_step_wrapper(name, value):
                vars(copy)[name] = self._copy(value)
        return copy


def _reset_numbers(group: dict[str, Any], defaults: dict[str, Any], keeps_others: bool) -> None:
    """Reset the counters and estimates that some optimizers keep in a group: a resumed one must act like a new one."""
    for name in group.keys() - {"lr", *DECAY_NAMES}:
        value = group[name]
        if type(value) in (int, float) or (isinstance(value, Tensor) and value.numel() == 1):
            if type(defaults.get(name)) in (int, float):
                group[name] = torch.full_like(value, defaults[name]) if isinstance(value, Tensor) else defaults[name]
            elif name not in defaults and not keeps_others:
                del group[name]


def state_of(optimizers: Sequence[Optimizer], parameter: Tensor) -> list[tuple[str, Any]]:
    """Return the names and values that optimizers keep for a parameter; a shared state counts once."""
    found = (getattr(each, "state", {}).get(parameter) for each in optimizers)
    states = {id(state): state for state in found if isinstance(state, dict)}
    return [item for state in states.values() for item in state.items()]


def _package(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def held(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Return all parameters that the optimizers hold."""
    return [parameter for optimizer in optimizers for group in optimizer.param_groups for parameter in group["params"]]
