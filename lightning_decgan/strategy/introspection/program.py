"""Tracks the state that the user's code (the program) keeps in its module, its callbacks and its optimizers' settings.

A worker that skips batches does not run the code that changes this state. So the workers that do run it inspect the
state after each step, and publish what has changed:

- A worker that skips the step adopts the numbers, flags and strings that change often, such as a counter.
- No worker skips a step that changes something that rarely changes, as that step may have had unseen effects too.
- Lists, larger tensors, metrics, and sums that a hook resets in each epoch are not sent: each worker has its own.
"""

from __future__ import annotations

import dis
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_decgan.gossip.model.border import Border
from lightning_decgan.gossip.model.declarations import Declared
from lightning_decgan.strategy.introspection.attributes import PLAIN, Attributes
from lightning_decgan.strategy.introspection.questions import is_library

_RARE_STEPS = 16  # a change is rare if the attribute has not changed in this many steps before it
_MOST_CHARACTERS, _MOST_ITEMS = 256, 16  # the longest string and the longest tuple that are sent
# These are the only attributes of the Trainer that are watched.
_OF_THE_TRAINER = ("accumulate_grad_batches", "gradient_clip_val", "check_val_every_n_epoch", "limit_val_batches")
# The path prefix for data sets and DataModules, whose changes are noticed but whose values are never sent.
_DATA = "the data"


class Change(NamedTuple):
    """What a step has changed: the new `values` by their paths, and the path of a `rare` change, if there is one."""

    values: dict[str, Any]
    rare: str


def named_callbacks(trainer: Any) -> dict[str, Any]:
    """Return the callbacks by the names of their classes. The second of a class is called `Name 2`."""
    named, counts = {}, Counter[str]()
    for callback in trainer.callbacks:
        name = type(callback).__name__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name} {counts[name]}"] = callback
    return named


def users_objects(trainer: Any) -> dict[str, Any]:
    """Return the module and the callbacks whose classes the user has written, keyed by their names in the log."""
    named = {"self": trainer.lightning_module} | named_callbacks(trainer)
    return {name: thing for name, thing in named.items() if not is_library(type(thing).__module__)}


def has_hook(trainer: Any, *names: str) -> bool:
    """Whether the user has written one of these hooks."""
    hooks = (getattr(type(thing), name) for thing in users_objects(trainer).values() for name in names)
    return any(not is_library(hook.__module__) for hook in hooks)


class ProgramState:
    """Finds changes to the user's state on one worker, and applies them on another. Create it when training begins.

    Args:
        trainer: the Trainer whose module, callbacks and optimizers are watched.
        border: decides which attributes may be sent and taken over.
    """

    def __init__(self, trainer: Any, border: Border | None = None) -> None:
        self._trainer, self._border = trainer, border or Border.without_sites(trainer.lightning_module)
        self._attributes = Attributes()
        self._steps = 0  # how many steps this worker has inspected
        self._objects = users_objects(trainer)
        self._reset_by_epoch = {f"{name}.{key}" for name, thing in self._objects.items() for key in _assigned(thing)}
        self._sums: set[str] = set()  # attributes that epoch hooks reset and that change step after step
        self._changed_at: dict[str, int] = {}  # for each path, the last step in which it changed
        self._changed: dict[str, None] = {}  # all paths that have changed at any time
        self._optimizers: dict[str, Any] = {}
        self._find_changes()
        self._changed.clear()

    def look_between_steps(self) -> None:
        """Absorb the changes made by hooks that every worker runs, so that they are not reported for the next step."""
        self._find_changes()

    def look_after_step(self, reads_device: bool) -> Change:
        """Return what has changed since the last check.

        Args:
            reads_device: also read counters on a GPU, for which the host must wait.
        """
        paths = self._find_changes()
        self._steps += 1
        rare = [path for path in paths if self._steps - self._changed_at.get(path, -_RARE_STEPS) > _RARE_STEPS]
        self._changed_at |= dict.fromkeys(paths, self._steps)
        self._sums.update(self._reset_by_epoch.intersection(paths).difference(rare))
        return Change(self._values(paths, reads_device), self._public_path(rare[0]) if rare else "")

    def summary(self) -> dict[str, dict[str, Any]]:
        """Return the attributes that have changed during the training, for a joining worker.

        `values` holds those that can be sent. Layers, functions, optimizers and enum members are listed by name in
        `kinds`, so that the joining worker can compare its own with them. `whole` holds the lists, dictionaries and
        tensors that the user has declared shared.
        """
        self._find_changes()
        kinds = {path: kind for path in self._changed if not path.startswith(_DATA) and (kind := self._kind(path))}
        return {
            "values": self._values(self._changed, reads_device=True),
            "kinds": {path: kind for path, kind in kinds.items() if self._may_cross(path, None)},
            "whole": self._shared_containers(),
        }

    def take_over(self, values: Mapping[str, Any], whole: Mapping[str, Any] | None = None) -> None:
        """Set the values that another worker has found, as far as this worker would send them too."""
        self._find_changes()
        device = self._trainer.lightning_module.device
        decoded = {path: _decode(value, self._value(path), device) for path, value in values.items()}
        for path, (value, is_on_cpu) in (whole or {}).items():
            decoded[path] = value if is_on_cpu else tree_map_only(Tensor, lambda tensor: tensor.to(device), value)
        for path, value in decoded.items():
            if (place := self._attributes.place(path)) is not None and self._may_cross(path, value):
                entries, key = place
                entries[key] = value
        self._find_changes()
        self._changed_at |= {path: self._steps for path in values if path in self._changed_at}

    def differing(self, kinds: Mapping[str, str]) -> list[str]:
        """Return the paths at which this worker has a different kind of object than another worker's `summary`."""
        self._find_changes()
        return [path for path, kind in kinds.items() if self._kind(path) != kind]

    def _find_changes(self) -> list[str]:
        """Watch any new objects, and return the paths of the attributes that have changed since the last call."""
        trainer, watch = self._trainer, self._attributes.watch
        for name, thing in self._objects.items():
            watch(name, thing)
        watch("trainer", trainer, only=_OF_THE_TRAINER)
        self._optimizers |= {str(number): optimizer for number, optimizer in enumerate(trainer.optimizers)}
        watch("optimizer", self._optimizers)
        for number, optimizer in self._optimizers.items():
            for index, group in enumerate(optimizer.param_groups):
                # The learning rates are left out, as they are sent with the counters after each batch (`BatchRecord`).
                watch(f"optimizer {number}, group {index}", group, skipped=("lr",))
        for name, data in (("module", trainer.datamodule), ("set", getattr(trainer.train_dataloader, "dataset", None))):
            if hasattr(data, "__dict__") and not is_library(type(data).__module__):
                watch(f"{_DATA} {name}", data)
        paths = self._attributes.changes()
        self._changed |= dict.fromkeys(paths)
        return paths

    def _value(self, path: str) -> Any:
        entries, key = self._attributes.place(path) or ({}, "")
        return entries.get(key)

    def _kind(self, path: str) -> str:
        """Return the name of the layer, function, optimizer or enum member at `path`; "" for anything else."""
        value = self._value(path)
        if isinstance(value, Enum):
            return str(value)
        is_behaviour = callable(value) or hasattr(value, "param_groups")
        return getattr(value, "__qualname__", type(value).__name__) if is_behaviour else ""

    def _values(self, paths: Iterable[str], reads_device: bool) -> dict[str, Any]:
        """Return the encoded values at these paths, leaving out those that are not sent to other workers."""
        values, staying = {}, []
        for path in paths:
            if path.startswith(_DATA) or (path in self._sums and not self._is_shared(path)):
                continue
            value = self._value(path)
            if not self._may_cross(path, value):
                staying += [] if self._kind(path) else [path.removeprefix("self.")]
            elif (encoded := _encode(value, reads_device)) is not ...:
                values[path] = encoded
        self._border.name_in_log(staying)
        return values

    def _shared_containers(self) -> dict[str, Any]:
        """Return each shared list, dictionary and tensor by its path, together with whether it is on the CPU."""
        containers = {}
        for path in self._attributes.paths():
            value = self._value(path)
            if isinstance(value, Tensor | list | tuple | dict) and self._is_shared(path):
                tensors = [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
                is_all_shared = not isinstance(value, dict) or all(self._is_shared(f"{path}.{key}") for key in value)
                if _is_plain(value) and is_all_shared:
                    copy = tree_map_only(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), value)
                    containers[path] = [copy, all(tensor.is_cpu for tensor in tensors)]
        return containers

    def _is_shared(self, path: str) -> bool:
        return (
            not path.startswith(_DATA) and self._border.declarations.of(path.removeprefix("self.")) is Declared.SHARED
        )

    def _is_setting(self, path: str) -> bool:
        """Whether a path names a setting of the Trainer, an optimizer, or one of an optimizer's own settings."""
        owner, _, key = path.partition(".")
        if owner.startswith("optimizer "):
            return any(key in getattr(optimizer, "defaults", ()) for optimizer in self._optimizers.values())
        return (owner == "trainer" and key in _OF_THE_TRAINER) or (owner == "optimizer" and key.isdigit())

    def _may_cross(self, path: str, value: Any) -> bool:
        if path.startswith("optimizer ") and not self._is_setting(path):  # the user's own key in a parameter group
            _, _, path = path.partition(".")
        return self._is_setting(path) or self._border.allows(path.removeprefix("self."), value)

    def _public_path(self, path: str) -> str:
        """Return as much of a path as other workers may be told."""
        if self._is_setting(path) or not self._border.is_private():
            return path
        root, _, rest = path.partition(".")
        if root == "self":
            return f"self.{self._border.known_part(rest)}".removesuffix(".")
        return self._border.known_part(path) or root


def _is_plain(value: Any) -> bool:
    """Whether a value can be sent without pickling."""
    if type(value) in (list, tuple, dict):
        return all(map(_is_plain, value.items() if isinstance(value, dict) else value))
    return type(value) in (*PLAIN, Tensor)


def _assigned(thing: Any) -> set[str]:
    """Return the attributes that an object's `on_train_epoch_start` and `on_train_epoch_end` assign to."""
    names = set[str]()
    for hook in ("on_train_epoch_start", "on_train_epoch_end"):
        with suppress(TypeError):  # the hook is not written in Python
            instructions = dis.get_instructions(getattr(thing, hook))
            names |= {instruction.argval for instruction in instructions if instruction.opname == "STORE_ATTR"}
    return names


def _encode(value: Any, reads_device: bool) -> Any:
    """Return a JSON-serializable form of `value`, or `...` if such a value is not sent."""
    if isinstance(value, float):  # includes NumPy's float64
        return float(value)
    if type(value) in PLAIN:
        return ... if isinstance(value, str) and len(value) > _MOST_CHARACTERS else value
    if type(value) is tuple and len(value) <= _MOST_ITEMS and all(type(item) in PLAIN for item in value):
        return [*value]
    is_number = isinstance(value, Tensor) and value.numel() == 1 and value.layout == torch.strided
    if not is_number or isinstance(value, Parameter) or value.is_complex():
        return ...
    is_counter = not value.is_floating_point()  # a float, such as the last loss, is not worth waiting for the GPU
    if value.is_cpu or (reads_device and is_counter):
        return {"number": value.item(), "dtype": str(value.dtype).removeprefix("torch."), "dimensions": value.ndim}
    return ...


def _decode(value: Any, replaced: Any, default_device: torch.device) -> Any:
    """Undo `_encode`. A tensor goes to the device of the value that it replaces, if that is a tensor too."""
    if isinstance(value, dict):
        device = replaced.device if isinstance(replaced, Tensor) else default_device
        shape = (1,) * value["dimensions"]
        return torch.full(shape, value["number"], dtype=getattr(torch, value["dtype"]), device=device)
    return tuple(value) if isinstance(value, list) else value
