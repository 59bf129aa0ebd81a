"""The user's declarations of which state is shared by all workers, and which is each worker's own.

State is named by its path from the module (`encoder.queue`), or from a callback's class (`Pool.images`). An entry of a
checkpoint is named by its key. A name covers everything below it, and `*` stands for any characters within one part.
The names come from the settings `shared_attributes` and `own_attributes`, and from attributes of these two names in the
module, its layers and callbacks, where they are relative to that object.
"""

from __future__ import annotations

import difflib
import enum
from collections import ChainMap
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from torch.jit import ScriptModule
from torch.nn import Module, ModuleList
from torch.optim.swa_utils import AveragedModel

_MISSPELT = 0.8  # how similar a name is to an attribute's if it counts as a misspelling of that


class Declared(enum.Enum):
    """What the user has said about a piece of state. The value is the name of the setting."""

    SHARED = "shared_attributes"
    OWN = "own_attributes"


def children(owner: Any) -> Mapping[Any, Any]:
    """Return the entries of a dictionary, or the attributes of another object. No property is evaluated."""
    if isinstance(owner, dict):
        return owner
    if isinstance(owner, Module):
        registries: list[Any] = [owner._modules, owner._buffers, owner._parameters]
        if isinstance(owner, ScriptModule):  # its registries are no real dictionaries
            registries = [dict(registry.items()) for registry in registries]
        return ChainMap(*registries, vars(owner))  # a copy would make a walk over a list of layers quadratic
    return getattr(owner, "__dict__", {})


def check_names(setting: str, names: Any) -> tuple[str, ...]:
    """Return the names in a declaration, without a leading `self.`; raises a TypeError if they are no names."""
    listed = [*names] if isinstance(names, Iterable) and not isinstance(names, str) else [names]
    if not all(isinstance(name, str) and name for name in listed):
        raise TypeError(f"{setting} must be a list of names such as ['encoder.queue'], found {names!r}")
    return tuple(dict.fromkeys(name.removeprefix("self.") for name in listed))


class Declarations:
    """The declarations for one model.

    Args:
        module: the model.
        callbacks: other objects that hold state, by the first part of their paths.
        given: the names from the settings.

    Example:
        >>> declarations = Declarations(Module(), {}, {Declared.SHARED: ["pool"], Declared.OWN: ["pool.*_images"]})
        >>> declarations.of("pool.size").name, declarations.of("pool.real_images").name, declarations.of("count")
        ('SHARED', 'OWN', None)
    """

    def __init__(self, module: Module, callbacks: Mapping[str, Any], given: Mapping[Declared, Sequence[str]]) -> None:
        self.module, self.callbacks, self.given = module, callbacks, given

    def along(self, parts: Sequence[str]) -> list[Any]:
        """Return the module, followed by the object at each part of a path; None where there is no such object."""
        found: list[Any] = [self.module]
        for part in parts:
            is_callback = len(found) == 1 and part in self.callbacks
            found.append(self.callbacks[part] if is_callback else children(found[-1]).get(part))
        return found

    def of(self, path: str) -> Declared | None:
        """Return what is declared for a path. The longest name that covers it counts, and `OWN` wins a tie."""
        parts = path.split(".")
        sources = [(0, self.given), *enumerate(map(_declared_in, self.along(parts)))]
        if self._is_wrapper:
            sources.append((1, self.given))
        if parts[0] not in children(self.module) and not hasattr(type(self.module), parts[0]):
            # This is no attribute but an entry of a checkpoint, which a callback may have added and declared.
            adding = (each for each in self.callbacks.values() if _adds_to_checkpoints(each))
            sources += [(0, _declared_in(callback)) for callback in adding]
        matches = [
            (depth + name.count("."), kind is Declared.OWN)
            for depth, declared in sources
            for kind, names in declared.items()
            for name in names
            if _covers(name, parts[depth:])
        ]
        if not matches:
            return None
        _, is_own = max(matches)
        return Declared.OWN if is_own else Declared.SHARED

    @property
    def _is_wrapper(self) -> bool:
        """Whether the module only holds the user's networks, so that names may begin at any of them."""
        return isinstance(self.module, ModuleList | AveragedModel)

    def check(self) -> None:
        """Raise a ValueError if a declared name is misspelt, or if a parameter is declared a worker's own.

        A name that resembles no attribute is accepted: it may be a checkpoint's entry, or be created later.
        """
        owners = [*self.module.named_modules(), *self.callbacks.items()]
        sources = [("", "", self.given)] + [
            (path, f"{type(owner).__name__}.", _declared_in(owner)) for path, owner in owners
        ]
        for start, prefix, declared in sources:
            for kind, name in ((kind, name) for kind, names in declared.items() for name in names):
                if meant := self._correction(f"{start}.{name}".lstrip(".")):
                    raise ValueError(
                        f"{prefix}{kind.value} must name an attribute, a buffer or a checkpoint entry, found {name!r}."
                        f" Did you mean {meant!r}? If the training creates it, set it to None in __init__"
                    )
        if any(declared.get(Declared.OWN) for _, _, declared in sources):
            for name, _ in self.module.named_parameters():
                if self.of(name) is Declared.OWN:
                    raise ValueError(
                        f"own_attributes must not cover parameters, which all workers average, found {name!r}: name"
                        " the buffers or attributes themselves"
                    )

    def _correction(self, path: str) -> str:
        """Return the path of an attribute that this path resembles, if there is nothing at the path itself."""
        parts = path.split(".")
        owners = self.along(parts)
        for index, (part, owner) in enumerate(zip(parts, owners, strict=False)):
            names = [*map(str, children(owner)), *dir(type(owner)), *(self.callbacks if not index else ())]
            if owner is not None and not any(fnmatchcase(name.lstrip("_"), part.lstrip("_")) for name in names):
                own_names = set(names) - {*dir(Module), *vars(Module())}
                close = difflib.get_close_matches(part, own_names, 1, _MISSPELT)
                return ".".join([*parts[:index], *close]) if close else ""
        return ""


def _declared_in(owner: Any) -> dict[Declared, list[str]]:
    """Return the names that an object declares. A subclass adds to those of its bases."""
    declared: dict[Declared, list[str]] = {}
    for kind in Declared:
        if hasattr(type(owner), kind.value) or kind.value in getattr(owner, "__dict__", ()):
            inherited = (vars(cls).get(kind.value, ()) for cls in type(owner).__mro__)
            lists = [getattr(owner, kind.value), *(names for names in inherited if not isinstance(names, property))]
            declared[kind] = [name for names in lists if names for name in check_names(kind.value, names)]
    return declared


def _covers(name: str, parts: Sequence[str]) -> bool:
    # `torch.compile` puts "_orig_mod" into paths.
    patterns, parts = ([part for part in path if part != "_orig_mod"] for path in (name.split("."), parts))
    return len(patterns) <= len(parts) and all(map(fnmatchcase, parts, patterns))


def _adds_to_checkpoints(callback: Any) -> bool:
    return sum("on_save_checkpoint" in vars(cls) for cls in type(callback).__mro__) > 1
