"""The user's declarations of which state is shared by all workers, and which is each worker's own.

State is named by its path from the module (`encoder.queue`), or from a callback's class (`Pool.images`). An entry of a
checkpoint is named by its key. A name covers everything below it, and `*` stands for any characters within one part.
The names come from the settings `shared_attributes` and `own_attributes`, and from attributes of these two names in the
module, its layers and callbacks, where they are relative to that object.
"""

from __future__ import annotations

import difflib
import enum
import inspect
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from types import FunctionType
from typing import Any

from torch.nn import Module, ModuleList
from torch.optim.swa_utils import AveragedModel

from lightning_decgan.gossip.sharing.names import children, methods, strings_in, words_of


class Declared(enum.Enum):
    """What the user has said about a piece of state. The value is the name of the setting."""

    SHARED = "shared_attributes"
    OWN = "own_attributes"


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
            adding = (each for each in self.callbacks.values() if parts[0] in _keys_in_checkpoints(each))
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
        """Raise a ValueError if a declared name is not the program's, or if a parameter is declared a worker's own."""
        roots = [self.module, dict(self.callbacks), *(self.module.children() if self._is_wrapper else ())]
        owners = [*self.module.modules(), *self.callbacks.values()]
        files = [sys.modules.get(name) for name in {"__main__", *(type(owner).__module__ for owner in owners)}]
        roots_of = {Declared.SHARED: roots, Declared.OWN: [*roots, *files]}  # a global variable can only be own
        sources = [("", roots_of[kind], {kind: [*names]}) for kind, names in self.given.items()]
        sources += [(f"{type(owner).__name__}.", [owner], _declared_in(owner)) for owner in owners]
        for prefix, starts, declared in sources:
            for kind, names in declared.items():
                for name in names:
                    is_of_data = name.startswith(("trainer.datamodule", "trainer.train_dataloader"))  # made later
                    if not is_of_data and not any(self._may_exist(start, name.split(".")) for start in starts):
                        raise ValueError(
                            f"{prefix}{kind.value} must name an attribute, a buffer or a checkpoint entry, such as"
                            f" 'encoder.queue' or 'MyCallback.count', found {name!r}{self._suggest(name)}"
                        )
        if any(declared.get(Declared.OWN) for _, _, declared in sources):
            for name, _ in self.module.named_parameters():
                if self.of(name) is Declared.OWN:
                    raise ValueError(
                        f"own_attributes must not cover parameters, which all workers average, found {name!r}: name"
                        " the buffers or attributes themselves"
                    )

    def _may_exist(self, owner: Any, parts: Sequence[str]) -> bool:
        """Whether there is something at this path, or the program's code has the names to create it later."""
        if not parts:
            return True
        entries = children(owner)
        if "_orig_mod" in entries and parts[0] != "_orig_mod":
            return self._may_exist(entries["_orig_mod"], parts)
        if matching := [value for key, value in entries.items() if fnmatchcase(str(key), parts[0])]:
            return any(self._may_exist(value, parts[1:]) for value in matching)
        words = {word for thing in (owner, self.module, *self.callbacks.values()) for word in _users_words(type(thing))}
        return words.union(dir(type(owner)), ["_extra_state"]).issuperset(parts)

    def _suggest(self, name: str) -> str:
        owners = [*self.module.named_modules(), *self.callbacks.items()]
        paths = [f"{path}.{key}".lstrip(".") for path, owner in owners for key in children(owner)]
        return "".join(f". Did you mean {close!r}?" for close in difflib.get_close_matches(name, paths, 1))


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


def _users_words(cls: type) -> Iterator[str]:
    """Yield the words in a class's own code, and the global strings that it uses, as it may for a checkpoint's key."""
    for base in cls.__mro__:
        if not base.__module__.startswith(("torch.", "lightning.", "pytorch_lightning.", "lightning_fabric.")):
            yield from words_of(base, with_bases=False)
            yield from (text for _, method in methods(base) for text in _global_strings(method))


def _keys_in_checkpoints(callback: Any) -> Iterator[str]:
    """Yield the strings that a callback's `on_save_checkpoint` uses."""
    for cls in type(callback).__mro__:
        if inspect.isfunction(hook := inspect.unwrap(vars(cls).get("on_save_checkpoint", bool))):
            yield from strings_in(hook.__code__)
            yield from _global_strings(hook)


def _global_strings(function: FunctionType) -> list[str]:
    return [value for value in map(function.__globals__.get, function.__code__.co_names) if isinstance(value, str)]
