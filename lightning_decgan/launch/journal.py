"""Records how far the workers of one `decgan run` have trained, and which checkpoints their machine has.

The records are files in the command's private folder, so they outlive a worker that dies. This module imports no torch.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple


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

    def training(self) -> Training | None:
        """Return the latest training, or None if the script has not begun one."""
        return next((Training(*fields) for fields in self._read("training")), None)

    def note_training(self, training: Training) -> None:
        """Replace the record of the latest training."""
        with suppress(OSError):
            write_privately(self.folder / "training", json.dumps(training))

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

    def give_up(self) -> None:
        """Tell the command that the training cannot be resumed, so that it ends all its workers."""
        self._append("given-up", True)

    @property
    def is_given_up(self) -> bool:
        """Whether a worker has called `give_up`."""
        return bool(self._read("given-up"))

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


def write_privately(file: Path, text: str) -> None:
    """Replace a file in the private folder of `decgan run` atomically."""
    # Do not use `files.replaced`: if the private folder is gone, it would create one where others can read the key.
    unfinished = file.with_suffix(f".{os.getpid()}")
    unfinished.write_text(text)
    unfinished.replace(file)


def _absolute(path: str) -> str:
    return path if "://" in path else os.path.abspath(os.path.expanduser(path))
