"""Records what the workers of one `decgan run` have done, how far they have trained, and which checkpoints they have.

The records are files in the command's private folder, so they outlive a worker that dies. This module imports no torch.
"""

from __future__ import annotations

import enum
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple


class Note(enum.Enum):
    """A fact that the journal holds once for the command, or once for each worker.

    Attributes:
        STARTING: the command listens at the port of a new run. The worker that needs the port removes this note.
        CONNECTED: the worker of a local rank has begun to look for the run.
        ABSENT: the worker of a local rank has failed for good, or is not needed. The others begin without it.
        STARTED_HERE: the worker of a name has `data="own"`. The note proves to the others that it is of this machine.
        FIXED: the script is one for torchrun, whose workers cannot be started again.
        GROUP: the local ranks of the group in which the worker of a local rank trains; empty if it is alone.
        TRAINED: a worker has completed a batch.
        OVER: a worker has come to the end of the training.
        GIVEN_UP: the training cannot be resumed, so the command ends all its workers.
        OTHER_SCRIPT: a worker has warned that the script differs from the run's.
        CONTACTS: invitations to the run's workers, one on each line, once this machine has taken part.
        OTHER_COMMANDS: the other machines' commands, for which a restarted worker waits before it begins the run again.
        STATE_TAKEN: the step at which the script has last called `Node.state_dict`, as it does to save it.
        OFFER: what workers tell whoever calls with the key, such as the options of `decgan train`.
        RUN_FOLDER: where the worker of a local rank has last written the results of `decgan train`.
        REQUEUE_SIGNAL: the signal at which the worker of a local rank has its SLURM job requeued, while it handles one.
        LEAVING: when the worker of a local rank has last been asked to leave, in seconds since 1970.
    """

    STARTING = enum.auto()
    CONNECTED = enum.auto()
    ABSENT = enum.auto()
    STARTED_HERE = enum.auto()
    FIXED = enum.auto()
    GROUP = enum.auto()
    TRAINED = enum.auto()
    OVER = enum.auto()
    GIVEN_UP = enum.auto()
    OTHER_SCRIPT = enum.auto()
    CONTACTS = enum.auto()
    OTHER_COMMANDS = enum.auto()
    STATE_TAKEN = enum.auto()
    OFFER = enum.auto()
    RUN_FOLDER = enum.auto()
    REQUEUE_SIGNAL = enum.auto()
    LEAVING = enum.auto()


class Training(NamedTuple):
    """The progress of one `fit`, `Node` or Fabric loop.

    Attributes:
        number: how many trainings the script has begun before this one.
        began: when it began on this machine, in seconds since 1970.
        first_step: the step after this machine's first batch; None until then.
        step: the last step that was recorded.
    """

    number: int
    began: float
    first_step: int | None = None
    step: int = 0


class Saved(NamedTuple):
    """A checkpoint on this machine's disk or at a URL. `can_resume` is false if it has only the weights."""

    training: int
    path: str
    step: int
    can_resume: bool


class Journal:
    """The records in `folder`, which all workers of the command share. An error in writing them stops no training."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def file(self, note: Note, worker: int | str = "") -> Path:
        """Return the file of a note. `worker` says whose it is, if each worker has one."""
        return self.folder / f"{note.name}{worker}"

    def add(self, note: Note, worker: int | str = "", text: str = "") -> None:
        """Write a note, or replace its text."""
        _replace(self.file(note, worker), text)

    def has(self, note: Note, worker: int | str = "") -> bool:
        """Whether a note has been written."""
        return os.path.exists(self.file(note, worker))

    def text(self, note: Note, worker: int | str = "") -> str:
        """Return the text of a note, or "" if there is none."""
        with suppress(OSError):
            return self.file(note, worker).read_text()
        return ""

    def remove(self, note: Note, worker: int | str = "") -> None:
        """Remove a note if it is there."""
        with suppress(OSError):
            self.file(note, worker).unlink()

    def group(self, local_rank: int) -> list[int]:
        """Return the local ranks of the workers with which a worker has last trained as one, including itself."""
        return [*map(int, self.text(Note.GROUP, local_rank).split())] or [local_rank]

    def training(self) -> Training | None:
        """Return the latest training, or None if the script has not begun one."""
        return next((Training(*fields) for fields in self._read("training")), None)

    def note_training(self, training: Training) -> None:
        """Replace the record of the latest training."""
        _replace(self.folder / "training", json.dumps(training))

    def note_checkpoint(self, path: str, step: int, can_resume: bool) -> None:
        """Record a checkpoint of the latest training."""
        if training := self.training():
            self._append("checkpoints", Saved(training.number, _absolute(path), step, can_resume))

    def checkpoints(self) -> list[Saved]:
        """Return the checkpoints of the latest training, newest first, including those that were removed since."""
        training = self.training()
        by_path: dict[str, Saved] = {}
        for saved in map(Saved._make, reversed(self._read("checkpoints"))):
            if training and saved.training == training.number:
                by_path.setdefault(saved.path, saved)
        return [*by_path.values()]

    def newest(self, to_resume: bool = False) -> Saved | None:
        """Return the newest checkpoint that still exists; with `to_resume`, the newest that has more than weights."""
        candidates = (saved for saved in self.checkpoints() if saved.can_resume or not to_resume)
        return next((saved for saved in candidates if "://" in saved.path or os.path.exists(saved.path)), None)

    def note_writing(self, path: str) -> None:
        """Record that a checkpoint is about to be written, so that its folder is cleaned if the worker is killed."""
        folder = os.path.dirname(_absolute(path))
        if "://" not in path and folder not in self.checkpoint_folders():
            self._append("checkpoint-folders", folder)

    def checkpoint_folders(self) -> list[str]:
        """Return the folders in which workers have begun to write checkpoints."""
        return self._read("checkpoint-folders")

    def _append(self, name: str, record: Any) -> None:
        with suppress(OSError), (self.folder / name).open("a") as file:
            file.write(f"\n{json.dumps(record)}")

    def _read(self, name: str) -> list[Any]:
        records = []
        with suppress(OSError):
            for line in (self.folder / name).read_text().splitlines():
                with suppress(ValueError):  # a full disk may have cut a line short
                    records.append(json.loads(line))
        return records


def _replace(file: Path, text: str) -> None:
    """Replace a file in the private folder of `decgan run` atomically."""
    # Do not use `files.replaced`: if the private folder is gone, it would create one where others can read the key.
    unfinished = file.with_suffix(f".{os.getpid()}")
    with suppress(OSError):
        unfinished.write_text(text)
        unfinished.replace(file)


def _absolute(path: str) -> str:
    return path if "://" in path else os.path.abspath(os.path.expanduser(path))
