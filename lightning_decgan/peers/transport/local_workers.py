"""Lists this user's workers on this machine, so that `decgan status` finds a run without an address.

Each worker has a file in the folder that only its user can open, and removes it when it exits.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import suppress
from multiprocessing.util import Finalize
from pathlib import Path
from typing import NamedTuple

import psutil

from lightning_decgan.peers.transport.place import folder_of_user, machine_name


class LocalWorker(NamedTuple):
    """The ID of a worker's run, the port at which the worker listens, and the kind and the text of its key."""

    run: str
    port: int
    kind: int
    key: str


def register(worker: LocalWorker) -> None:
    """List this process until it exits. The training does not depend on that."""
    with suppress(OSError):
        _files()  # removes the old ones
        file = folder_of_user() / f"{_prefix()}{os.getpid()}"
        file.touch(mode=0o600)
        file.write_text(json.dumps(worker))
        Finalize(None, file.unlink, kwargs={"missing_ok": True}, exitpriority=0)


def find() -> list[LocalWorker]:
    """Return the listed workers. Raises an OSError if the user's folder cannot be used."""
    workers = []
    for file in _files():
        with suppress(OSError, ValueError, TypeError):  # the worker is just writing or removing it
            workers.append(LocalWorker(*json.loads(file.read_text())))
    return workers


def _files() -> list[Path]:
    """Return the files of the living workers, and remove those that killed workers have left."""
    living = []
    for file in sorted(folder_of_user().glob(f"{_prefix()}[0-9]*")):
        pid = file.name.rpartition("-")[2]
        if pid.isdecimal() and psutil.pid_exists(int(pid)):
            living.append(file)
        else:
            file.unlink(missing_ok=True)
    return living


def _prefix() -> str:
    """Return how the names of this machine's files begin. Several machines may share a temporary folder."""
    return f"worker-{hashlib.sha256(machine_name().encode()).hexdigest()[:16]}-"
