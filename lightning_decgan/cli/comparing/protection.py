"""Keeps a script that is compared from changing the files that the user had before, such as checkpoints and logs.

A write through `open` or `torch.save` goes to a file in the job's folder instead, and so do later reads. Removing such
a file, or changing it in another way that Python audits, is an error. New files are made where the script wants them,
as it may download its data.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
import site
import stat
import sys
import tempfile
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import torch

from lightning_decgan.cli.comparing.job import Job
from lightning_decgan.compat.patches import patch

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_APPEND
_CHANGED_ARGUMENTS = {"os.remove": [0], "os.rename": [0, 1], "os.truncate": [0], "shutil.rmtree": [0]}


class Protection:
    """Protects the user's files in this process, from its creation on."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._start = Path.cwd()
        # Libraries keep their caches and locks in these folders, in hidden ones of the home folder, and in __pycache__.
        self._of_libraries = [Path(each) for each in (sys.prefix, site.getuserbase(), tempfile.gettempdir())]
        builtins.open = io.open = self._redirecting(io.open)
        patch(torch, save=self._redirecting_save(torch.save))
        sys.addaudithook(self._refuse_changes)

    def _redirecting(self, open_file: Callable[..., Any]) -> Any:
        @wraps(open_file)
        def open_or_copy(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            return open_file(self._stand_in(file, mode), mode, *args, **kwargs)

        return open_or_copy

    def _redirecting_save(self, save: Callable[..., None]) -> Callable[..., None]:
        @wraps(save)
        def save_to_copy(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
            save(obj, self._stand_in(f, "w"), *args, **kwargs)

        return save_to_copy

    def _stand_in(self, file: Any, mode: str) -> Any:
        """Return the file that is opened in the place of this one."""
        if isinstance(file, int) or not isinstance(file, str | bytes | os.PathLike):
            return file
        path = Path(os.fsdecode(file)).absolute()
        copy = Path(self._job.folder, "files", *path.parts[1:])
        if os.path.isfile(copy):
            return copy
        if not {*mode} & {*"wa+"} or not self._is_users(path):
            return file
        copy.parent.mkdir(parents=True, exist_ok=True)
        if "w" not in mode:
            with io.FileIO(path) as original, io.FileIO(copy, "w") as duplicate:
                shutil.copyfileobj(original, duplicate)
        return copy

    def _is_users(self, path: Path) -> bool:
        """Whether this is a file from before the comparison, or a folder with such files, and no library's."""
        try:
            found = path.stat()
        except (OSError, ValueError):
            return False
        if stat.S_ISDIR(found.st_mode):
            return any(self._is_users(file) for file in path.rglob("*") if file.is_file())
        if not stat.S_ISREG(found.st_mode) or found.st_mtime >= self._job.began:
            return False
        if "__pycache__" in path.parts or path.suffix == ".lock" or path.is_relative_to(sys.prefix):
            return False
        is_hidden = path.is_relative_to(Path.home()) and path.relative_to(Path.home()).parts[0].startswith(".")
        is_of_library = is_hidden or any(map(path.is_relative_to, self._of_libraries))
        return path.is_relative_to(self._start) or not is_of_library

    def _refuse_changes(self, event: str, arguments: tuple[Any, ...]) -> None:
        places = [0] if event == "open" and arguments[2] & _WRITES else _CHANGED_ARGUMENTS.get(event, ())
        for name in (arguments[place] for place in places if not isinstance(arguments[place], int)):
            if self._is_users(path := Path(os.fsdecode(name)).absolute()):
                raise PermissionError(
                    f"decgan compare leaves your files as they are, and the script would change or remove {path}: give"
                    " it another folder to write to, or compare it in a copy of its folder"
                )
