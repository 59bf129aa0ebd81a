"""Remembers the checkpoints with pickled objects that this script wrote, so that it can read them again.

It must read a file to send only a part of it. And before Lightning 2.6 `test(ckpt_path="best")` works under DDP, but
has no argument by which a user could allow unpickling.
A file is identified by its SHA-256, not by its name, so a file that has changed since is refused like any other.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection

from fsspec.core import url_to_fs

from lightning_decgan.compat.lightning_api import Trainer, takes
from lightning_decgan.strategy.checkpoints.format import unsafe_objects
from lightning_decgan.strategy.fit_state import Run

_READ_BYTES = 1 << 20
_IS_NEEDED = not takes(Trainer.fit, "weights_only")

digests: set[str] = set()
"""The SHA-256 digests of such files that this process has written."""


def remember(path: str | os.PathLike) -> None:
    """Record a file that this process has just written."""
    if unsafe_objects(path):
        digests.add(_digest(path))


def of_all_workers(run: Run) -> set[str]:
    """Return the digests of all workers if their objects may be unpickled, else this worker's. All must call this."""
    if not _IS_NEEDED:
        return set()
    if not run.is_connected or not run.collectives.may_unpickle():
        return digests
    return digests.union(*run.collectives.gather_values("load_checkpoint", sorted(digests)).values())


def is_among(path: str | os.PathLike, written: Collection[str]) -> bool:
    """Whether a file holds pickled objects and its digest is in `written`."""
    return bool(written and unsafe_objects(path)) and _digest(path) in written


def _digest(path: str | os.PathLike) -> str:
    fs, file = url_to_fs(os.fspath(path))
    with fs.open(file, "rb") as content:
        total = hashlib.sha256()
        while piece := content.read(_READ_BYTES):
            total.update(piece)
    return total.hexdigest()
