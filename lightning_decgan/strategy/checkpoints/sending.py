"""Sends a checkpoint to the workers that lack it, as only one machine has written it and disks may not be shared."""

from __future__ import annotations

import math
import os
import pickle
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from lightning_decgan.peers import PeerError, WorkerLost
from lightning_decgan.peers.link import Lane
from lightning_decgan.peers.objects import pack, unpack
from lightning_decgan.strategy.checkpoints import crossing
from lightning_decgan.strategy.fit_state import Run

_INDEX_BYTES = 1 << 16  # a checkpoint is a zip file, and this many bytes at its end hold the checksums of its parts


class StaysAtSite(PeerError):
    """Raised if a checkpoint with pickled objects would have to be sent to a machine with other training data.

    Such a machine may have another owner, and unpickling can run arbitrary code.
    """


@contextmanager
def at_hand(path: str, run: Run, is_wanted: bool = True) -> Iterator[str]:
    """Yield a path at which this worker can read the newest checkpoint of this name. All workers must call this.

    A worker that lacks the file receives a temporary copy, which is deleted after the block.

    Args:
        path: the checkpoint's path on this machine.
        run: this worker's `Run`.
        is_wanted: whether this worker needs the file. If not, it gets `path` back unchanged.

    Raises:
        StaysAtSite: in a worker that lacks the file, if it cannot be sent.
    """
    reports = run.gather_values([run.worker, is_wanted, *_time_and_checksum(path)], "load_checkpoint")
    # A machine that was lost may have an older file of this name.
    _, newest = max((written_at, checksum) for *_, written_at, checksum in reports)
    checksums = {worker: checksum for worker, *_, checksum in reports}
    readers = [worker for worker, wants, *_ in reports if wants]
    lacking = [worker for worker in readers if checksums[worker] != newest]
    source = next(worker for worker, checksum in checksums.items() if checksum == newest)
    if source == run.worker and lacking:
        is_private = run.sites.is_private
        body = _read_for_others(path, run) if is_private else np.fromfile(path, np.uint8)
        for worker in lacking:
            run.peers.mesh.send(worker, "file", is_private, body, Lane.BULK)
    if run.worker not in lacking:
        yield path
        return
    mesh = run.peers.mesh
    mesh.wait(lambda: mesh.inbox["file"] or source not in mesh.view.workers, lambda: [source], f"to send {path}")
    if not mesh.inbox["file"]:
        raise WorkerLost(f"worker {source} was lost while it sent {path}")
    message = mesh.inbox["file"].popleft()
    body = message.body
    if not len(body):  # see `_read_for_others`
        raise StaysAtSite(
            f"{os.path.basename(path)} stays on the machine of worker {source}: it holds Python objects, such as"
            " hyperparameters that are no plain values, and sites with data of their own unpickle nothing"
        )
    if message.head or run.settings.data == "own":  # it comes from another site
        body = pack(crossing.from_other(unpack(body), run))
    with tempfile.TemporaryDirectory() as folder:  # a copy at `path` would be out of date next time
        file = os.path.join(folder, "copy.ckpt")
        body.tofile(file)
        yield file


def _read_for_others(path: str, run: Run) -> np.ndarray:
    """Return the bytes of a checkpoint for other sites; none if it holds pickled objects."""
    content = np.fromfile(path, np.uint8)
    try:
        return pack(crossing.for_others(unpack(content), run))
    except pickle.UnpicklingError:
        return content[:0]


def _time_and_checksum(path: str) -> tuple[float, int]:
    """Return when a file was written, in seconds relative to the present, and a checksum of its last bytes."""
    if not os.path.isfile(path):
        return -math.inf, 0
    with open(path, "rb") as file:
        file.seek(max(os.path.getsize(path) - _INDEX_BYTES, 0))
        # The time is relative, because the clocks of machines differ.
        return os.path.getmtime(path) - time.time(), zlib.crc32(file.read())
