"""Decides where a script may write, and starts it there."""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from lightning_decgan.cli.arguments import file
from lightning_decgan.cli.sandbox import keeper, landlock
from lightning_decgan.cli.sandbox.copying import ProjectCopy
from lightning_decgan.utils.errors import UsageError

LOG = "output.log"

_DEVICES = "/dev", "/proc"  # for GPUs, shared memory and the names of threads
_CACHE_VARIABLES = (
    "HF_HOME HF_HUB_CACHE HUGGINGFACE_HUB_CACHE HF_DATASETS_CACHE HF_MODULES_CACHE HF_XET_CACHE TRANSFORMERS_CACHE"
    " TORCH_HOME TORCH_EXTENSIONS_DIR TORCHINDUCTOR_CACHE_DIR TRITON_CACHE_DIR CUDA_CACHE_PATH NUMBA_CACHE_DIR"
    " MPLCONFIGDIR DECGAN_CACHE_DIR"
)
_COMPILERS_CACHES = "~/.triton", "~/.nv"
_REFUSED_WRITE = re.compile(r"permission denied|cannot be opened|unable to open|read-?only|cross-device", re.IGNORECASE)
_SHOWN_LINES = 20  # of the output of a script that has failed
_SHOWN_PATHS = 5


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags `writable` and `unprotected` to a command that makes a `Sandbox`."""
    text = "a folder or file that the script may really change; repeat it for several"
    parser.add_argument("--writable", type=file, action="append", default=[], metavar="PATH", help=text)
    text = "run the script on a system that cannot keep it from writing outside the copy of its folder"
    parser.add_argument("--unprotected", action="store_true", help=text)


class Sandbox:
    """Runs a Python script in a copy of its project. The system refuses its writes to the user's files.

    The project is the working folder, the script's folder, and the Git repository around them. Every run gets a new
    copy, so none finds the checkpoints of an earlier one.

    Args:
        script: the Python file.
        writable: folders and files that the script may really change. Missing folders are made.
        unprotected: whether the script may write wherever the user may.

    Raises:
        UsageError: this system cannot refuse writes, and `unprotected` is false.
    """

    def __init__(self, script: Path, writable: Sequence[Path] = (), unprotected: bool = False) -> None:
        if not unprotected and not landlock.version():
            raise UsageError(
                "this system cannot keep a script from changing your files, which takes Linux 5.13 or later with"
                " Landlock. With --unprotected the script still runs in a copy of its folder, but it can change files"
                " through absolute paths, and files that are too large to copy"
            )
        self._unprotected = unprotected
        self._script = script.resolve()
        self._cwd = Path.cwd().resolve()
        self._home = Path.home().resolve()
        roots = [self._cwd, self._script.parent]
        around = [folder for root in roots for folder in root.parents if folder != self._home]
        roots += [folder for folder in around if os.path.exists(folder / ".git")]
        # A variable such as HF_HOME=. does not make the whole project a cache.
        caches = [cache for cache in _caches() if not any(each.is_relative_to(cache) for each in (*roots, self._home))]
        for cache in caches:
            with suppress(OSError):  # the script could not make it either
                cache.mkdir(parents=True, exist_ok=True)
        for path in writable:
            if not path.exists():
                path.mkdir(parents=True)
        self._shared = _outermost([*caches, *(path.resolve() for path in writable)])
        if any(map(self._cwd.is_relative_to, self._shared)):  # the user wants it to run in the folder itself
            self._copy = ProjectCopy([], [], self._shared)
        else:
            self._copy = ProjectCopy(roots, [self._home], self._shared)

    def notes(self) -> list[str]:
        """Return the lines that tell the user, before the script starts, what it can and cannot change."""
        if self._unprotected:
            lines = ["the script can change your files through absolute paths"]
        else:
            open_paths = ", ".join(map(str, [*self._shared, "/dev/shm"]))  # noqa: S108
            lines = [f"the script can change none of your files on this machine, except those in {open_paths}"]
            if landlock.version() < landlock.TRUNCATES_SINCE:
                lines.append("before Linux 6.2, it can also shorten any file with the system call truncate")
        if large := self._copy.too_large:
            names = ", ".join(map(str, large[:_SHOWN_PATHS]))
            if len(large) > _SHOWN_PATHS:
                names += f" and {len(large) - _SHOWN_PATHS:,} more"
            lines.append(f"too large to copy, and so {'unprotected' if self._unprotected else 'read-only'}: {names}")
        return lines

    @contextmanager
    def start(
        self, arguments: Sequence[str], folder: Path, variables: Mapping[str, str]
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start the script. When the block or this process ends, so do all its processes, and its copy is removed.

        Args:
            arguments: the script's arguments.
            folder: an absolute path, where the script may write what is to be kept. Its output goes to `LOG` there.
            variables: more environment variables.

        Yields:
            A process that ends when the script does, with the exit code 0 if the script has succeeded.
        """
        folder.mkdir(parents=True, exist_ok=True)
        with (
            tempfile.TemporaryDirectory(prefix="copy-", dir=folder, ignore_cleanup_errors=True) as scratch,
            # This one is not in `folder`, because the paths of sockets must be short.
            tempfile.TemporaryDirectory(prefix="decgan-", ignore_cleanup_errors=True) as temporary,
            (folder / LOG).open("ab") as log,
        ):
            self._copy.make(Path(scratch))
            script, cwd, home = (
                str(self._copy.place(path, Path(scratch))) for path in (self._script, self._cwd, self._home)
            )
            # An empty folder has nothing to lose, so a script may also write there by its absolute path.
            writable = [*map(str, [folder, temporary, *_DEVICES, *self._shared, *self._copy.empty])]
            orders = {
                "command": [sys.executable, script, *arguments],
                "cwd": cwd,
                "writable": None if self._unprotected else writable,
                "scratch": [scratch, temporary],
            }
            orders_file = Path(temporary, "orders.json")
            orders_file.write_text(json.dumps(orders))
            places = {"PWD": cwd, "HOME": home, "TMPDIR": temporary}
            environment = {**os.environ, **places, "WANDB_MODE": "disabled", **variables}
            # In a session of its own, the keeper survives a signal to the command's whole process group.
            with subprocess.Popen(  # noqa: S603
                [sys.executable, "-P", "-m", keeper.__name__, orders_file],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            ) as process:
                try:
                    yield process
                finally:
                    assert process.stdin is not None
                    process.stdin.close()
                    process.wait()


def last_lines(folder: Path) -> list[str]:
    """Return the end of a failed script's output, and the cure if a write of it may have been refused."""
    output = (folder / LOG).read_text(errors="replace")
    lines = output.splitlines()[-_SHOWN_LINES:]
    if _REFUSED_WRITE.search(output):
        lines.append(
            "The script can write only to the copy of its folder. Give it a relative path, or let it change another"
            " folder with --writable PATH."
        )
    return lines


def _caches() -> list[Path]:
    """Return the folders in which libraries keep downloaded models, data sets and compiled code."""
    named = [os.environ.get("XDG_CACHE_HOME") or "~/.cache", *map(os.environ.get, _CACHE_VARIABLES.split())]
    found = [name for name in map(os.path.expanduser, _COMPILERS_CACHES) if os.path.exists(name)]
    return [Path(name).expanduser().resolve() for name in (*named, *found) if name]


def _outermost(paths: Sequence[Path]) -> list[Path]:
    """Return the paths that lie within none of the others."""
    return [path for path in dict.fromkeys(paths) if not any(parent in paths for parent in path.parents)]
