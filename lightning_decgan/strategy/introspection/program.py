"""Watches the state that the user's code (the program) keeps in its module, callbacks, data, settings and variables.

`step_changes.py` decides from the changes whether a step may be skipped, and `state_transfer.py` what a joining worker
gets.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from lightning_decgan.compat.lightning_api import ProgressBar
from lightning_decgan.gossip.optimizers.damping import DAMPING_KEY
from lightning_decgan.gossip.optimizers.lr_scale import GROUP_KEY
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import SharingPolicy
from lightning_decgan.strategy.introspection import snapshots
from lightning_decgan.strategy.introspection.access_tracking import is_library
from lightning_decgan.strategy.introspection.attributes import Attribute, Attributes
from lightning_decgan.strategy.introspection.copies import WeightShapes
from lightning_decgan.strategy.introspection.variables import Variables, is_variable, name_of
from lightning_decgan.strategy.introspection.versions import Version, has_state, is_small_tensor

DATA_PATHS = ("trainer.datamodule", "trainer.train_dataloader.dataset")
"""The paths of the data, whose attributes are sent only if they are declared shared."""

# These are the only attributes of the Trainer that are watched.
_OF_THE_TRAINER = ("accumulate_grad_batches", "gradient_clip_val", "check_val_every_n_epoch", "limit_val_batches")
# Users derive from Lightning's `WeightAveraging`, whose state the strategy keeps up to date.
_OF_WEIGHT_AVERAGING = ("_average_model", "_latest_update_step", "_latest_update_epoch")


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


def find_hook(trainer: Any, *names: str) -> str:
    """Return the first of these hooks that the user has written, as `Class.hook`; "" if there is none."""
    for owner in (trainer.lightning_module, *trainer.callbacks):
        for name in names:
            is_assigned = name in vars(owner)  # as in a LambdaCallback
            if is_assigned or not is_library(getattr(getattr(type(owner), name), "__module__", "")):
                return f"{type(owner).__name__}.{name}"
    return ""


class ProgramState:
    """Finds changes to the user's state, and reads and sets it by paths. Create it when training begins.

    Args:
        trainer: the Trainer whose module, callbacks and optimizers are watched.
        sharing: decides which attributes may be sent and taken over.

    Attributes:
        changed: all paths that have changed at any time.
        changed_in_place: those that have remained the same object in a change.
        weight_copies: the paths that may hold a copy of some weights outside the module, such as a moving average.
    """

    def __init__(self, trainer: Any, sharing: SharingPolicy | None = None) -> None:
        module = trainer.lightning_module
        self._trainer, self._sharing = trainer, sharing or SharingPolicy.without_sites(module)
        self._declared = lru_cache(4096)(self._sharing.declarations.of)
        self._attributes = Attributes()
        self._optimizers: dict[str, Any] = {}
        self.changed: set[str] = set()
        self.changed_in_place: set[str] = set()
        self.weight_copies: set[str] = set()
        self._variables = Variables([module, *trainer.callbacks], module.modules())
        self._shapes = WeightShapes(module)
        # The module comes first, so that its layers have their own names also if a callback refers to them.
        for name, thing in ({"self": module} | users_objects(trainer)).items():
            self._attributes.watch(name, thing, skipped=_kept_by_libraries(thing))
            self.find_changes()
        for path, holder in self._variables.holders.items():
            self._attributes.watch(path, holder)
        for _ in range(2):  # an object may get its own path after it was read as a part of another
            self.find_changes()
        self.changed.clear()
        self.changed_in_place.clear()

    def find_changes(self) -> dict[str, Version | None]:
        """Return the paths that have changed since the last call, each with its version before."""
        trainer, watch = self._trainer, self._attributes.watch
        watch("trainer", trainer, only=_OF_THE_TRAINER)
        self._optimizers |= {str(number): optimizer for number, optimizer in enumerate(trainer.optimizers)}
        watch("optimizer", self._optimizers)
        for number, optimizer in self._optimizers.items():
            for index, group in enumerate(optimizer.param_groups):
                # The learning rates are left out, as they are sent with the counters after each batch (`BatchRecord`).
                watch(f"optimizer {number}, group {index}", group, skipped=("lr", GROUP_KEY, DAMPING_KEY))
        sources = trainer.datamodule, getattr(trainer.train_dataloader, "dataset", None)
        for path, data in zip(DATA_PATHS, sources, strict=True):
            if hasattr(data, "__dict__") and not is_library(type(data).__module__):
                watch(path, data)
        self._variables.refresh()
        changes = self._attributes.changes()
        for path, before in [*changes.items()]:  # what happens to a parameter is reported under its own name
            if _is_group_list(path) and before is not None and before.length == len(self.value(path)):
                del changes[path]
        # A joining worker gets the parameters of each group by their names.
        self.changed.update(path for path in changes if not _is_group_list(path))
        for path, before in changes.items():
            value = self.value(path)
            if before is not None and before.identity == id(value):
                self.changed_in_place.add(path)
            self.weight_copies.discard(path)
            is_known = path.startswith(("optimizer ", *DATA_PATHS, *(f"{copy}." for copy in self.weight_copies)))
            if not is_known and self._is_weight_copy(path):
                self.weight_copies.add(path)
        return changes

    def _is_weight_copy(self, path: str) -> bool:
        attribute = self.attribute(path)
        if attribute is None or attribute.is_registered:  # it is judged with the network that it belongs to
            return False
        return self._shapes.may_be_copied_in(self._attributes.objects_in(attribute.value))

    def unwatched(self) -> set[str]:
        """Return the paths that may change without `find_changes` reporting it, except those declared own.

        Copies of weights are among them, because they are often updated through `.data`. The large collections of the
        data set and the DataModule are not, by whatever name: they are taken to be the samples.
        """
        large = self._attributes.unwatched
        samples = {id(self.value(path)) for path in large if path.startswith(DATA_PATHS)}
        paths = {path for path in large if id(self.value(path)) not in samples and not _is_group_list(path)}
        paths |= {path for path in self.weight_copies if not is_small_tensor(self.value(path))}
        return {path for path in paths if self.declared(path) is not Declared.OWN}

    def refers_to_model(self, value: Any) -> bool:
        """Whether a value is one of the module's own weights, or holds some, as a state dict does."""
        return self._shapes.refers_to_model(value)

    # ---- reading and setting ----

    def attribute(self, path: str) -> Attribute | None:
        """Return the place of an attribute; None if this worker lacks the object that would have it."""
        return self._attributes.find(path)

    def value(self, path: str) -> Any:
        """Return the value of an attribute, or None."""
        return attribute.value if (attribute := self.attribute(path)) else None

    def version(self, path: str) -> Version:
        """Return the version that an attribute had at the last `find_changes`."""
        return self._attributes.version(path)

    def whole_of(self, path: str) -> str:
        """Return the attribute of the module, a layer or a callback that `path` is, or is a part of."""
        return self._attributes.whole_of(path)

    def restore(self, received: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values of another worker's snapshots, as far as this one can build them and would send them."""
        self.find_changes()
        values = {}
        for path, snapshot in received.items():
            with suppress(snapshots.NotCopied):
                value = snapshots.restore(snapshot, self.value(path), self._trainer.lightning_module.device)
                if self.attribute(path) and self.may_cross(path, value):
                    values[path] = value
        return values

    def assign(self, values: Mapping[str, Any]) -> None:
        """Set values that `restore` has returned."""
        for path, value in values.items():
            if attribute := self.attribute(path):
                keeps = path in self.changed_in_place, attribute.is_buffer or path in self.weight_copies
                attribute.entries[attribute.key] = snapshots.overwrite(attribute.value, value, *keeps)
                if isinstance(value, dict):  # later paths may lead into the new dictionary
                    self.find_changes()
        self.find_changes()

    # ---- what is declared, and what may be sent ----

    def declared(self, path: str) -> Declared | None:
        """Return what is declared for a path. An optimizer's settings are shared, as schedulers change them."""
        return Declared.SHARED if _is_of_group(path) else self._declared(name_of(path))

    def shared_paths(self) -> list[str]:
        """Return the attributes that the user has declared shared."""
        paths = self._attributes.paths()
        return [path for path in paths if not _is_of_group(path) and self.declared(path) is Declared.SHARED]

    def may_cross(self, path: str, value: Any) -> bool:
        """Whether an attribute with this value may be sent whole to other workers, or be taken from them."""
        if self._is_setting(path):
            return True
        if is_variable(path):
            return False
        if path.startswith(DATA_PATHS):
            return self.declared(path) is Declared.SHARED
        keys = value if isinstance(value, dict) and has_state(value) else ()
        if any(self.declared(f"{path}.{key}") is Declared.OWN for key in keys):
            return False
        if not _is_of_group(path) and (declared := self.declared(path)) is not None:
            return declared is Declared.SHARED  # the policy would give the same answer, without a cache
        return self._sharing.allows(path.partition(".")[2] if _is_of_group(path) else path.removeprefix("self."), value)

    def name_staying(self, paths: Iterable[str]) -> None:
        """Name in the log those of these attributes that may not leave this site."""
        staying = (path for path in paths if not self.may_cross(path, self.value(path)))
        self._sharing.name_in_log(path.removeprefix("self.") for path in staying)

    def name_variables(self, paths: Iterable[str]) -> list[str]:
        """Return the undeclared variables among some paths, as other workers may be told them."""
        paths = filter(is_variable, paths)
        names = sorted({name_of(self.whole_of(path)) for path in paths if self.declared(path) is not Declared.OWN})
        return ["a variable at another site"] if names and self._sharing.is_private() else names

    def public_path(self, path: str) -> str:
        """Return a path as other workers may be told it, with `*` in place of a part that may come from data."""
        if self._is_setting(path) or is_variable(path) or not self._sharing.is_private():
            return path
        root, _, rest = path.partition(".")
        known = f"self.{self._sharing.known_part(rest)}" if root == "self" else self._sharing.known_part(path) or root
        return path if known == path else f"{known.removesuffix('.')}.*"

    def _is_setting(self, path: str) -> bool:
        """Whether a path names a setting of the Trainer, an optimizer, or one of an optimizer's own settings."""
        owner, _, key = path.partition(".")
        if _is_of_group(path):
            return any(key in getattr(optimizer, "defaults", ()) for optimizer in self._optimizers.values())
        return (owner == "trainer" and key in _OF_THE_TRAINER) or (owner == "optimizer" and key.isdigit())


def _is_of_group(path: str) -> bool:
    return path.startswith("optimizer ")


def _is_group_list(path: str) -> bool:
    return _is_of_group(path) and path.endswith(".params")


def _kept_by_libraries(thing: Any) -> set[str]:
    """Return the attributes that are not the program's, but those of a base class from Lightning or this package."""
    if isinstance(thing, ProgressBar):  # it only counts what it has shown
        return {*vars(thing)}
    bases = [cls for cls in type(thing).__mro__ if is_library(cls.__module__)]
    return {*_OF_WEIGHT_AVERAGING}.union(*(vars(cls).get("own_attributes", ()) for cls in bases))
