"""What a worker knows of the run's checkpoint files.

Between sites with data of their own no path or file name is sent. Each worker uses its own, and the workers refer to a
checkpoint by a random token, its mark. A file's stamp is its size and time (`stamp_of`).
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.averaging.edits import fingerprints
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.utils.files import replaced, stamp_of


class CheckpointId(NamedTuple):
    """How a worker tells the others which checkpoint it means.

    Attributes:
        mark: the random token that the workers gave it when they saved it together. It is "" for any other file.
        path: the worker's path for it; "" between sites.
    """

    mark: str
    path: str


@dataclass
class Record:
    """What a worker knows of one checkpoint, whether or not the file is on its machine.

    Attributes:
        file: this worker's path for it.
        step: the step at which it was saved.
        mark: its token, if the workers have saved it together.
        writer: the worker that has written it for them.
        weights: the fingerprints of its weights; empty if they are unknown, as those of another worker's own model are.
        shards: the names of its shards, which a plugin may keep where they cannot be listed.
        is_here: whether this worker has written it.
        own_copy_stamp: the file's stamp if each machine has written it itself.
        same_model_stamp: the file's stamp if each machine has a file with this model, perhaps with other counters.
    """

    file: str
    step: int = 0
    mark: str = ""
    writer: int | None = None
    weights: dict[str, Any] = field(default_factory=dict)
    shards: list[str] = field(default_factory=list)
    is_here: bool = False
    own_copy_stamp: list[int] | None = None
    same_model_stamp: list[int] | None = None

    def see_weights(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the fingerprints of the checkpoint that is being saved."""
        state = checkpoint.get("state_dict") or {}
        self.weights = fingerprints({name: value for name, value in state.items() if _is_plain(value)})

    def has_model_of(self, other: Record) -> bool:
        """Whether both checkpoints were saved at the same step, and have the same fingerprints."""
        return (self.step, self.weights) == (other.step, other.weights)

    def is_on_each_machine(self, with_counters: bool) -> bool:
        """Whether each machine has a file of its own for this checkpoint, and this one has not changed since."""
        stamp = stamp_of(self.file)
        return bool(stamp) and (stamp == self.own_copy_stamp or (not with_counters and stamp == self.same_model_stamp))


class Catalog:
    """Keeps a record of each checkpoint, and finds this worker's file for a path or a token.

    Attributes:
        records: the records by their files.
        saved_as: the file for each path that this worker's callbacks know.
        resumed_paths: the older checkpoints that a checkpoint on this disk has listed.
    """

    def __init__(self, run: Run, files: Files) -> None:
        self._run, self._files = run, files
        self.records: dict[str, Record] = {}
        self.saved_as: dict[str, str] = {}
        self.resumed_paths: set[str] = set()
        self._protected: set[str] = set()

    def __getitem__(self, file: str) -> Record:
        """Return a file's record; an empty one if this run has not saved the file."""
        return self.records.get(file) or Record(file)

    def protect(self, paths: Iterable[str]) -> None:
        """Keep the checkpoints that now have these names, as the next of the same name may be worse."""
        self._protected.update(map(self.file_for, paths))

    def make_way(self, file: str) -> None:
        """Before a file is written, keep a protected checkpoint of that name as `NAME-earlier.ckpt`."""
        if file in self._protected and os.path.isfile(file):
            name, ending = os.path.splitext(file)
            with replaced(Path(free_name(f"{name}-earlier{ending}"))) as temporary:
                shutil.copyfile(file, temporary)  # the name must open at all times
        self._protected.discard(file)

    def resolve(self, file: str) -> Record | None:
        """Return the record of the saved file to which a path leads, as a link named last.ckpt does."""
        target = os.path.realpath(file)
        saved = (record for record in reversed(self.records.values()) if not os.path.islink(record.file))
        return next((record for record in saved if os.path.realpath(record.file) == target), None)

    def own_file_like(self, file: str) -> str:
        """Return a file that this worker has written with the same model as `file`, or "" if there is none."""
        wanted = self.resolve(file)
        if wanted is None or not wanted.weights:
            return ""
        alike = (record.file for record in self.records.values() if record.is_here and record.has_model_of(wanted))
        return next(filter(os.path.isfile, map(os.path.realpath, alike)), "")

    @property
    def is_private(self) -> bool:
        """Whether machines must neither learn nor choose each other's paths. By default they do, as under DDP."""
        return self._run.is_connected and self._run.sites.has_own_data

    def file_for(self, path: str) -> str:
        """Return this worker's file for the path that its callbacks know."""
        return self.saved_as.get(path) or (path and self._files.place(path))

    def id_of(self, file: str) -> CheckpointId:
        """Return the ID by which this worker tells the others of one of its files."""
        return CheckpointId(self[file].mark, "" if self.is_private else file)

    def find(self, theirs: Sequence[str], own_file: str = "") -> str:
        """Return this worker's file for another worker's `CheckpointId`, or "" if it cannot tell.

        `own_file` is the file that this worker would choose. With per-worker metrics, that may be another checkpoint.
        """
        mark, path = theirs
        if known := [record.file for record in self.records.values() if mark and record.mark == mark]:
            return known[0]
        if self.is_private or not path or (own_file and self._files.own_suffix):
            return own_file
        return renamed(own_file, path) if own_file else self._files.on_this_machine(path)

    def is_own(self, path: str) -> bool:
        """Whether this machine has saved a checkpoint under this name, in this run or in the one that it resumes."""
        in_journal = {saved.path for saved in self._run.launcher.journal.checkpoints()}
        return path in self.saved_as or path in self.resumed_paths or self._files.place(path) in in_journal


def renamed(path: str | Path, other: str) -> str:
    """Return the path with the folder of `path` and the file name of `other`."""
    return os.path.join(os.path.dirname(path), os.path.basename(other))


def free_name(file: str) -> str:
    """Return `file`, or a name beside it if there is such a file."""
    name, ending = os.path.splitext(file)
    return f"{name}-{secrets.token_hex(3)}{ending}" if os.path.lexists(file) else file


def _is_plain(value: Any) -> bool:
    return type(value) is Tensor and value.layout == torch.strided and value.is_floating_point() and not value.is_meta
