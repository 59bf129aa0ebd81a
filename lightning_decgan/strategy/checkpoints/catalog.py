"""What a worker knows of the run's checkpoint files.

Between sites with data of their own no path or file name is sent. Each worker uses its own, and the workers refer to a
checkpoint by a random token.
"""

from __future__ import annotations

import os
from pathlib import Path

from lightning_decgan.peers.rendezvous.open_run import OpenRun
from lightning_decgan.strategy.checkpoints.contents import Content
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.outputs.paths_and_loggers import Files


class Catalog:
    """Finds this worker's file for a path or a token.

    Attributes:
        saved_as: the real path for each path that this worker's callbacks know.
        marks: the token of each file that the workers have saved together.
        contents: the model in each file, by its real path.
        on_each_machine: the stamps of the files that each machine has written itself.
        same_model: the stamps of the files for which `best_model.py` has found the same model on all machines.
        resumed_paths: the older checkpoints that a checkpoint on this disk has listed.
    """

    def __init__(self, run: Run, files: Files) -> None:
        self._run, self._files = run, files
        self.saved_as: dict[str, str] = {}
        self.marks: dict[str, str] = {}
        self.contents: dict[str, Content] = {}
        self.on_each_machine: dict[str, list[int]] = {}
        self.same_model: dict[str, list[int]] = {}
        self.resumed_paths: set[str] = set()

    @property
    def is_private(self) -> bool:
        """Whether other workers may belong to another site, which must neither learn nor choose this one's paths."""
        return self._run.connection is not None and self._run.sites.is_private

    def file_of(self, mark: str) -> str:
        """Return this worker's file for a checkpoint's token, or "" if it has none."""
        return next((file for file, its_mark in self.marks.items() if its_mark == mark), "")

    def file_for(self, path: str, mark: str = "") -> str:
        """Return this worker's file for a checkpoint's token, or else for the path that its callbacks know."""
        return self.file_of(mark) or self.saved_as.get(path) or (path and self._files.place(path))

    def mark_of(self, file: str) -> str:
        """Return the token of a file that the workers have saved together, or ""."""
        return self.marks.get(file, "")

    def is_own(self, path: str) -> bool:
        """Whether this machine has saved a checkpoint under this name, in this run or in the one that it resumes."""
        if path in self.saved_as or path in self.resumed_paths:
            return True
        open_run, file = OpenRun.of_this_process(), self._files.place(path)
        return open_run is not None and any(saved.path == file for saved in open_run.journal.checkpoints())


def renamed(path: str | Path, other: str) -> str:
    """Return the path with the folder of `path` and the file name of `other`."""
    return os.path.join(os.path.dirname(path), os.path.basename(other))
