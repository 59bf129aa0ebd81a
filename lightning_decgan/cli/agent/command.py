"""Turns the words after the flags of `decgan run` into the command that starts a worker, and checks them."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from lightning_decgan.utils.errors import UsageError

_LAUNCHERS = "torchrun", "deepspeed", "accelerate launch", "torch.distributed.run", "torch.distributed.launch"
_PYTHONS = "python", "python3"

# Each flag with a placeholder for its value, and the values with which it can only be meant for `decgan run`.
_OWN_FLAGS = {
    "--data": ("DATA", "own"),
    "--join": ("ADDRESS:PORT/KEY", r".+:\d+(/.*)?"),
    "--max-mbit": ("MBIT", r"[\d.]+"),
    "--min-workers": ("N", r"\d+"),
    "--own-attribute": ("NAME", ".+"),
    "--shared-attribute": ("NAME", ".+"),
    "--pace": ("PACE", "own|equal"),
}
# Many scripts have flags of these names, but `decgan train` has none.
_COMMON_FLAGS = {
    "--workers": "N",
    "--address": "ADDRESS",
    "--port": "PORT",
    "--wait": "SECONDS",
    "--restarts": "N",
    "--lr-scale": "X",
}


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
    if _is_python_file(script):
        return [sys.executable, script, *arguments]
    if script in _PYTHONS:
        return [sys.executable, *arguments]
    if (program := shutil.which(script) or shutil.which(os.path.abspath(script))) is None:
        raise UsageError(
            f"SCRIPT must be a Python file, such as train.py, a command on the PATH, or the word train, found {script}"
        )
    return [program, *arguments]


def check_flags(arguments: argparse.Namespace) -> None:
    """Refuse a flag of `decgan run` behind the script's name, where the script would get it and might ignore it.

    A script does get a flag that its file names, or that is also given before its name.
    """
    script, flags = arguments.script, _OWN_FLAGS
    is_train = script == "train" and not arguments.module
    # Its file shows which flags a script has. A module or a command has no such file.
    files = arguments.arguments[:1] if script in _PYTHONS else [script]
    file = None if is_train or arguments.module else next(filter(_is_python_file, files), None)
    if is_train:
        flags = flags | {flag: (placeholder, ".*") for flag, placeholder in _COMMON_FLAGS.items()}
    elif file is None:
        flags = {"--join": flags["--join"]}
    source = "" if file is None else Path(file).read_text(errors="replace")
    words = [part for word in arguments.arguments for part in (word.split("=", 1) if word[:2] == "--" else [word])]
    for flag, value in zip(words, [*words[1:], ""], strict=False):
        if flag not in flags or not re.fullmatch(flags[flag][1], value):
            continue
        name = flag[2:].replace("-", "_")
        is_named = flag in source or ("_" in name and name in source)  # Typer and Fire make flags of arguments
        if is_train or not (is_named or getattr(arguments, name, None) is not None):
            line = f"decgan run {flag} {flags[flag][0]} {'-m ' * arguments.module}{script} ..."
            raise UsageError(f"{flag} belongs before {script}, which gets all that follows its name: {line}")


def _is_python_file(script: str) -> bool:
    """Whether this names a file that is neither a binary program nor a script for another interpreter."""
    if not os.path.isfile(script):
        return False
    if script.endswith((".py", ".pyc", ".pyz")) or not os.access(script, os.X_OK):
        return True
    with open(script, "rb") as file:
        line = file.readline(256)
    return b"python" in line if line.startswith(b"#!") else b"\0" not in line
