"""Copies a project to a scratch folder. What is too large to copy, and all around the project, is linked instead."""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

MOST_BYTES = 4 * 10**9
MOST_ENTRIES_OF_FOLDER = 1_000  # a folder with more is most likely a data set
MOST_ENTRIES = 50_000


class ProjectCopy:
    """Chooses what to copy, and then makes any number of equal copies.

    A copy keeps the whole path of each file, so that `../data` still finds its data. Small files are chosen first. The
    target of a link in the project is copied too, because a link such as `checkpoints` often leads to another disk.

    Args:
        roots: the project's folders, with resolved paths.
        surroundings: more folders, in whose copies a script can make new files. Their entries are linked.
        shared: folders and files that are always linked.

    Attributes:
        too_large: the project's files and folders that are linked for their size.
        empty: its empty folders.
    """

    def __init__(self, roots: Sequence[Path], surroundings: Sequence[Path], shared: Collection[Path]) -> None:
        self.too_large: list[Path] = []
        self.empty: list[Path] = []
        self._shared = shared
        self._folders = {folder for each in (*roots, *surroundings) for folder in (each, *each.parents)}
        self._entries = {entry for folder in self._folders for entry in _entries_of(folder)}
        self._files = self._smallest(self._walk(roots))

    def _walk(self, roots: Sequence[Path]) -> list[Path]:
        """Choose the folders, the nearest first, and return their files."""
        waiting = deque(roots)
        seen: set[Path] = set()
        files = []
        while waiting:
            path = Path(os.path.realpath(waiting.popleft()))
            if path in seen or not os.access(path, os.R_OK) or self._is_always_linked(path):
                continue
            seen.add(path)
            if path.is_file():
                files.append(path)
            elif path.is_dir():
                entries = _entries_of(path)
                is_large = len(entries) > MOST_ENTRIES_OF_FOLDER or len(self._entries) > MOST_ENTRIES
                if is_large and path not in self._folders:
                    self.too_large.append(path)
                    continue
                if not entries:
                    self.empty.append(path)
                self._folders.add(path)
                self._entries.update(entries)
                waiting.extend(entries)
        return files

    def _is_always_linked(self, path: Path) -> bool:
        if path in self._folders:
            return False
        is_environment = os.path.exists(path / "pyvenv.cfg") or os.path.exists(path / "conda-meta")
        return is_environment or path.name == ".git" or any(map(path.is_relative_to, self._shared))

    def _smallest(self, files: Sequence[Path]) -> set[Path]:
        sizes = {}
        for file in files:
            with suppress(FileNotFoundError):
                sizes[file] = file.stat().st_size
        chosen = set()
        total_bytes = 0
        for file in sorted(sizes, key=sizes.__getitem__):
            total_bytes += sizes[file]
            if total_bytes <= MOST_BYTES:
                chosen.add(file)
            else:
                self.too_large.append(file)
        return chosen

    def place(self, path: Path, scratch: Path) -> Path:
        """Return where a resolved path is in the copy under `scratch`. If it is not copied, return the path itself."""
        if path not in self._folders and path not in self._files:
            return path
        return self._under(scratch, path)

    def make(self, scratch: Path) -> None:
        """Make a copy under `scratch`."""
        for folder in self._folders:
            self._under(scratch, folder).mkdir(parents=True, exist_ok=True)
        for file in self._files:
            copy = self._under(scratch, file)
            copy.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # another program has removed it since
                shutil.copy2(file, copy)
        for entry in self._entries - self._folders - self._files:
            self._under(scratch, entry).symlink_to(self.place(Path(os.path.realpath(entry)), scratch))

    def _under(self, scratch: Path, path: Path) -> Path:
        """Return a path's place in the copy.

        A link's target may lie within a folder that is itself only linked. It then gets a tree of its own, which is
        named after the depth of that folder.
        """
        depth = next((len(folder.parts) for folder in path.parents if folder not in self._folders), 0)
        return scratch.joinpath(str(depth), path.drive.strip("\\:"), *path.parts[1:])


def _entries_of(folder: Path) -> list[Path]:
    try:
        return list(folder.iterdir())
    except OSError:
        return []
