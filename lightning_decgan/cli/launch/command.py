"""Turns the words after the flags of `decgan run` into the command that starts a worker."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from lightning_decgan.cli.arguments import UsageError

_LAUNCHERS = "torchrun", "deepspeed", "accelerate launch", "torch.distributed.run", "torch.distributed.launch"
_PYTHONS = "python", "python3"


def worker_command(script: str, arguments: Sequence[str], is_module: bool) -> list[str]:
    """Return the command for a Python file, a module, a program on the PATH, or the word train.

    Example: `python` is the Python of `decgan run`, in which this package is installed.
        >>> worker_command("python", ["-m", "package"], False) == [sys.executable, "-m", "package"]
        True
    """
    words = [word for word in (Path(script).name, *arguments) if word not in (*_PYTHONS, "-m", "-u")]
    for launcher in _LAUNCHERS:
        if f"{' '.join(words)} ".startswith(f"{launcher} "):
            raise UsageError(f"decgan run takes the place of {launcher}: say decgan run --workers N SCRIPT ...")
    if is_module:
        return [sys.executable, "-m", script, *arguments]
    if script == "train":
        # -P: a socket.py among somebody's images must not take the place of Python's own.
        return [sys.executable, "-P", "-m", "lightning_decgan.cli.main", script, *arguments]
    if is_python_file(script):
        return [sys.executable, script, *arguments]
    if script in _PYTHONS:
        return [sys.executable, *arguments]
    if (program := shutil.which(script) or shutil.which(os.path.abspath(script))) is None:
        raise UsageError(
            f"SCRIPT must be a Python file, such as train.py, a command on the PATH, or the word train, found {script}"
        )
    return [program, *arguments]


def is_python_file(script: str) -> bool:
    """Whether this names a file that is neither a binary program nor a script for another interpreter."""
    if not os.path.isfile(script):
        return False
    if script.endswith((".py", ".pyc", ".pyz")) or not os.access(script, os.X_OK):
        return True
    with open(script, "rb") as file:
        line = file.readline(256)
    return b"python" in line if line.startswith(b"#!") else b"\0" not in line
