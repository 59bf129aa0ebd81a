"""Sends a checkpoint to the workers that lack it, as only one machine has written it and disks may not be shared."""

from __future__ import annotations

import math
import os
import pickle
import shutil
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from lightning_decgan.peers import PeerError, WorkerLost
from lightning_decgan.peers.protocols.objects import unpack
from lightning_decgan.peers.protocols.transfer import Content, Offer, Ticket, download
from lightning_decgan.strategy.checkpoints import site_filter
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.files import replaced

_INDEX_BYTES = 1 << 16  # a checkpoint is a zip file, and this many bytes at its end hold the checksums of its parts


class StaysAtSite(PeerError):
    """Raised if a checkpoint with pickled objects would have to be sent to a machine with other training data.

    Such a machine may have another owner, and unpickling can run arbitrary code.
    """


@contextmanager
def local_copy(path: str, run: Run, is_wanted: bool = True, completes: bool = True) -> Iterator[str]:
    """Yield a path at which this worker can read the newest checkpoint of this name. All workers must call this.

    A worker that lacks the file receives a temporary copy, which is deleted after the block.

    Args:
        path: the checkpoint's path on this machine.
        run: this worker's `Run`.
        is_wanted: whether this worker needs the file. If not, it gets `path` back unchanged.
        completes: whether to fill in what has stayed at another site. If not, the caller must use `site_filter.py`.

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
    if not lacking:
        yield path
        return
    name, is_private = os.path.basename(path) or "a checkpoint", run.sites.is_private
    offer = _offer(path, run, lacking, is_private) if source == run.worker else None
    answers = run.gather_values(source == run.worker and [offer and offer.ticket, is_private], "sending a checkpoint")
    if offer is not None:
        offer.wait()
    if run.worker not in lacking:
        yield path
        return
    if not any(answers):
        raise WorkerLost(f"worker {source} was lost before it sent {name}")
    ticket, is_of_other_site = next(filter(None, answers))
    if ticket is None:
        raise StaysAtSite(
            f"{name} stays on the machine of worker {source}: it holds Python objects, such as"
            " hyperparameters that are no plain values, and sites with data of their own unpickle nothing"
        )
    with tempfile.TemporaryDirectory() as folder:  # a copy at `path` would be out of date next time
        copy = os.path.join(folder, "copy.ckpt")
        with open(copy, "wb") as written:
            download(run.peers.mesh, Ticket(*ticket), Content(written), name)
        if completes and (is_of_other_site or run.settings.data == "own"):
            torch.save(site_filter.from_other(_read(copy), run), copy)
        yield copy


def ensure_local(path: str, run: Run, is_wanted: bool) -> None:
    """Store the newest checkpoint of this name at `path` if this worker wants it. All workers must call this."""
    with local_copy(path, run, is_wanted) as file:
        if path and file != path:
            with replaced(Path(path)) as temporary:
                shutil.copyfile(file, temporary)


def _offer(path: str, run: Run, workers: list[int], is_private: bool) -> Offer | None:
    """Offer a checkpoint to some workers; returns None if it would have to reach another site with pickled objects."""
    content = Content(None if is_private else open(path, "rb"))  # noqa: SIM115
    if is_private:
        try:
            checkpoint = site_filter.for_others(_read(path), run)
        except pickle.UnpicklingError:
            return None
        with content.at(0) as file:
            torch.save(checkpoint, file)
    names = [row.name for worker, row in run.peers.mesh.view.rows.items() if worker in workers]
    return Offer(run.peers.mesh, content, os.path.basename(path), names)


def _read(path: str) -> Any:
    with open(path, "rb") as file:
        return unpack(file)


def _time_and_checksum(path: str) -> tuple[float, int]:
    """Return when a file was written, in seconds relative to the present, and a checksum of its last bytes."""
    if not os.path.isfile(path):
        return -math.inf, 0
    with open(path, "rb") as file:
        file.seek(max(os.path.getsize(path) - _INDEX_BYTES, 0))
        # The time is relative, because the clocks of machines differ.
        return os.path.getmtime(path) - time.time(), zlib.crc32(file.read())
