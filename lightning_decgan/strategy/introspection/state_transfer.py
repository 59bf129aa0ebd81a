"""Gives a joining worker the attributes that the training has changed, each whole or not at all.

An object such as a pool of pictures arrives with all that has changed in it, or stays as the script has made it. The
module, its layers and the callbacks hold many unrelated things, so their attributes arrive one by one. But if one of
their collections is missing, their integers are left out too, because any of them may count its items.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.strategy.introspection.attributes import Attribute
from lightning_decgan.strategy.introspection.program import DATA_PATHS, ProgramState
from lightning_decgan.strategy.introspection.snapshots import NotCopied, Snapshots
from lightning_decgan.strategy.introspection.variables import is_variable, name_of
from lightning_decgan.strategy.introspection.versions import has_state, is_number
from lightning_decgan.utils.terminal import fitting, log_detail

# The room for undeclared attributes: in the copy of the training, and in the message at the first batch.
COPY_BYTES, JOIN_STATE_BYTES = 32_000_000, 2_000_000


class StateTransfer:
    """Describes this worker's attributes for a joining worker, and takes over those of another worker.

    Attributes:
        copied: the undeclared attributes that this worker has taken over.
        missing: those that it lacks, or whose numbers are not up to date.
    """

    def __init__(self, program: ProgramState) -> None:
        self._program = program
        self.copied: set[str] = set()
        self.missing: set[str] = set()
        self._variables: list[str] = []
        self._unwatched: list[str] = []
        self._unchecked_kinds: Mapping[str, str] = {}

    def describe(self, room_bytes: int) -> dict[str, Any]:
        """Return what has changed or is shared, as plain values and tensors.

        `values` has the snapshots. `missing` names what is not sent, and says whether each is a collection. `kinds`
        names layers, functions and other objects, so that the joining worker can compare its own with them.
        `unwatched` names what may have changed unseen. That is not sent, as it may as well list this machine's files.
        """
        program = self._program
        program.find_changes()
        limited, unlimited = Snapshots(room_bytes), Snapshots(math.inf)
        values: dict[str, Any] = {}
        kinds: dict[str, str] = {}
        missing: dict[str, bool] = {}
        deleted: list[str] = []
        unwatched = program.unwatched()
        changed = program.changed | (program.weight_copies & unwatched)
        for path in sorted({*changed, *program.shared_paths()}):
            attribute = program.attribute(path)
            if attribute is None or is_variable(path) or _is_in_checkpoint(attribute) or _is_below(path, values):
                continue
            value = attribute.value
            if program.refers_to_model(value):
                continue
            if not attribute.exists:
                deleted += [path] if program.may_cross(path, None) else []
                continue
            if (kind := _kind(value)) and path not in program.weight_copies:
                kinds |= {path: kind} if path in program.changed and program.may_cross(path, None) else {}
                continue
            try:
                if not program.may_cross(path, value):
                    raise NotCopied
                is_free = is_number(value) or program.declared(path) is Declared.SHARED
                values[path] = (unlimited if is_free else limited).take(value)
            except NotCopied:
                has_entries = isinstance(value, dict) and has_state(value)  # they are tried one by one
                if not has_entries and path in changed:
                    missing[path] = _is_container(value) or (path in program.changed_in_place and not is_number(value))
        program.name_staying(path for path in missing if not path.startswith(DATA_PATHS))
        unsent = {path for path in unwatched - values.keys() - missing.keys() if not _is_below(path, values)}
        unsent_names = [name_of(program.public_path(path)) for path in sorted(unsent) if not is_variable(path)]
        return {
            "values": values,
            "in_place": [path for path in values if path in program.changed_in_place],
            "deleted": deleted,
            "kinds": kinds,
            "variables": program.name_variables(program.changed),
            "unwatched": unsent_names + program.name_variables(unsent - program.changed),
            "missing": [[program.public_path(path), is_collection] for path, is_collection in missing.items()],
        }

    def take_over(self, description: Mapping[str, Any]) -> None:
        """Set the attributes from another worker's `describe`."""
        program, snapshots = self._program, description["values"]
        values = program.restore(snapshots)
        missing = dict(description["missing"])
        missing |= {path: isinstance(snapshots[path], list) for path in snapshots.keys() - values.keys()}
        broken = {program.whole_of(path) for path in missing}
        lacking = {_parent(path) for path, is_collection in missing.items() if is_collection}
        lacking |= {_parent(path) for path in lacking if isinstance(program.value(path), dict)}
        undeclared = {path for path in (*values, *missing) if program.declared(path) is None}
        parts = {path for path in undeclared if program.whole_of(path) in broken}
        lost_shared = {program.whole_of(path) for path in missing if program.declared(path) is Declared.SHARED}
        parts |= {path for path in (*values, *missing) if program.whole_of(path) in lost_shared}
        counters = {path for path in undeclared if _parent(path) in lacking and _is_integer(values.get(path))}
        program.changed_in_place.update(description["in_place"])
        for path in description["deleted"]:
            if (attribute := program.attribute(path)) and program.may_cross(path, attribute.value):
                attribute.entries.pop(attribute.key, None)
        program.assign({path: value for path, value in values.items() if path not in parts | counters})
        self.copied |= {*map(program.whole_of, undeclared - parts - counters)}
        self.missing = ({*map(program.whole_of, parts)} - self.copied) | (counters - parts)
        self._unchecked_kinds = description["kinds"]
        self._variables, self._unwatched = description["variables"], description["unwatched"]

    def report(self, say: Callable[[str, str], None]) -> None:
        """Tell the user what this worker has got and what it lacks. `say` takes the kind of an event and its text."""
        copied = {path for path in self.copied - self.missing if not path.endswith(".training")}
        if copied:
            advice = "That is usually right. To keep this worker's own value instead, say --own-attribute NAME"
            say("copied", f"on joining, this worker has copied {_names(copied)} from another. {advice}")
        if self.missing:
            detail = (
                f"this worker did not get {_names(self.missing)}, except as a checkpoint has them. They are too large,"
                " stay at their site, hold objects, or may count something that is missing. Say --shared-attribute NAME"
                " if it needs one, and --own-attribute NAME if not"
            )
            say("differs", detail)
        if self._variables:
            detail = (
                f"the training has changed {', '.join(self._variables)}, but global variables and those of classes and"
                " closures are not copied. If this worker needs the run's value, make it an attribute of the module;"
                " if not, say --own-attribute NAME"
            )
            say("differs", detail)
        if self._unwatched:
            detail = (
                f"this worker keeps its own {_names({*self._unwatched})}. The strategy cannot see whether the training"
                " changes them. If it does, keep them in the module and say --shared-attribute NAME; if not, say"
                " --own-attribute NAME"
            )
            say("differs", detail)
        self.copied, self.missing = set(), set()

    def warn_of_other_objects(self, say: Callable[[str, str], None]) -> None:
        """Warn once of objects that differ from the run's. Call this after a step, which may have replaced them."""
        kinds, self._unchecked_kinds = self._unchecked_kinds, {}
        for path in self.differing(kinds) if kinds else ():
            detail = (
                f"the other workers set {path} to {kinds[path]} before this worker joined. Such an object cannot be"
                " sent, so this worker has a different one. Set it in on_train_epoch_start, or under a condition such"
                " as `global_step >= N` instead of `== N`"
            )
            say("differs", detail)

    def differing(self, kinds: Mapping[str, str]) -> list[str]:
        """Return the paths at which this worker has a different kind of object than another worker has described."""
        self._program.find_changes()
        return [path for path, kind in kinds.items() if _kind(self._program.value(path)) != kind]


def _names(paths: set[str]) -> str:
    """List paths for the terminal, in about a line. The log file gets all of them.

    The same attribute of numbered layers has one entry, and an inner object stands for its private attributes.
    """
    full = sorted({re.sub(r"\.\d+\.", ".*.", path.removeprefix("self.")) for path in paths})
    names = sorted({name.partition("._")[0] for name in full})
    shown = fitting(names) or names[:1]
    if shown != full:
        log_detail(f"the next message is about {', '.join(full)}")
    text = ", ".join(shown)
    if len(shown) < len(names):
        text += f" and {len(names) - len(shown)} more"
    return text


def _kind(value: Any) -> str:
    """Return the name of a layer, function, optimizer, enum member or user-defined object; "" for anything else."""
    if isinstance(value, Enum):
        return str(value)
    is_object = callable(value) or hasattr(value, "param_groups") or (has_state(value) and not _is_container(value))
    return getattr(value, "__qualname__", type(value).__name__) if is_object else ""


def _is_in_checkpoint(attribute: Attribute) -> bool:
    """Whether the copy of the weights brings this. A counter in a buffer is sent again, as the copy is older."""
    return isinstance(attribute.value, Parameter) or (attribute.is_saved and not is_number(attribute.value))


def _is_container(value: Any) -> bool:
    return isinstance(value, list | set | deque | dict)


def _is_integer(value: Any) -> bool:
    if isinstance(value, Tensor):
        return is_number(value) and not value.is_floating_point()
    return isinstance(value, int | np.integer) and not isinstance(value, bool)


def _parent(path: str) -> str:
    return path.rpartition(".")[0]


def _is_below(path: str, others: Mapping[str, Any]) -> bool:
    return bool(parent := _parent(path)) and (parent in others or _is_below(parent, others))
