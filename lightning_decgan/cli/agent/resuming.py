"""Keeps the checkpoint from which a script resumes out of the command that is printed for other machines."""

from __future__ import annotations

import os
import re
import shlex
import zipfile
from collections.abc import Sequence
from contextlib import suppress

_RESUMES = re.compile(r".*resum.*|(.*\.)?(from[-_])?(ckpt|checkpoint)([-_](path|file))?")
_OF_TRAINER = b"pytorch-lightning_version"


def without_checkpoint(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return a script's arguments for a machine that joins, and a line for the user about each checkpoint in them.

    A Trainer that joins gets its state from the run, so it needs no file. A loop of the user's may read anything from
    its checkpoint, such as the epoch to begin with, so that machine needs a copy.
    """
    kept: list[str] = []
    notes = []
    for before, word in zip(["", *words], words, strict=False):
        name, equals, path = word.partition("=")
        is_after_flag = before.startswith("--") and "=" not in before and not equals
        if is_after_flag:
            name, path = before, word
        is_resumed = _RESUMES.fullmatch(name.lstrip("-+")) and path and os.path.exists(os.path.expanduser(path))
        if is_resumed and _is_of_trainer(os.path.expanduser(path)):
            option = shlex.join([kept.pop(), word] if is_after_flag else [word])
            notes.append(
                f"It leaves out {option}, because the run sends its state. A machine with data of its own adds"
                " that option with its own checkpoint."
            )
            continue
        if is_resumed:
            notes.append(f"Copy {path} to those machines first: the script reads it there too.")
        kept.append(word)
    return kept, notes


def _is_of_trainer(path: str) -> bool:
    """Whether this is a checkpoint of Lightning's Trainer. Nothing is unpickled, and torch is not imported."""
    with suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        return any(_OF_TRAINER in archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl"))
    return False
