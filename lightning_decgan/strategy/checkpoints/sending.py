"""The one way by which a checkpoint gets to another machine. In `fit` one machine writes it, to its own disk.

All workers say what they have under the checkpoint's name, and the one with the newest file sends it to those that want
it. `local_copy` gives them a temporary copy to load, and `ensure_local` keeps that copy. If workers may mean different
checkpoints, they first take the same `CheckpointId` (`catalog.py`).
"""

from __future__ import annotations

import logging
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
from typing import Any, NamedTuple

import torch

from lightning_decgan.compat.lightning_api import CheckpointIO, call_loading
from lightning_decgan.peers import PeerError, WorkerLost
from lightning_decgan.peers.protocols.objects import unpack
from lightning_decgan.peers.protocols.transfer import Content, FileSender, Ticket, download
from lightning_decgan.peers.transport.limits import TooLarge
from lightning_decgan.strategy.checkpoints import own_files, site_filter
from lightning_decgan.strategy.checkpoints.format import CheckpointError, damaged, is_plain, save_and_wait
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.damage import DAMAGED, is_damaged_file
from lightning_decgan.utils.files import replaced
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_INDEX_BYTES = 1 << 16  # a checkpoint is a zip file, and this many bytes at its end hold the checksums of its parts


class NotSent(PeerError):
    """Raised if a checkpoint stays where it is, because its owner cannot send it."""


_FAILURES = NotSent, WorkerLost, TooLarge, OSError  # of one transfer; the run goes on


class _Holding(NamedTuple):
    """What a worker has under a checkpoint's name, and whether it wants the newest file.

    `written_at` is in seconds relative to the present, because the clocks of machines differ.
    """

    worker: int
    is_wanted: bool
    written_at: float = -math.inf
    checksum: int = 0
    size_bytes: int = 0


def follow_plugin(plugin: CheckpointIO) -> None:
    """Keep all that this process sends or receives off the disk if the user has a plugin, which may encrypt."""
    Content.may_reach_disk &= is_plain(plugin)


@contextmanager
def local_copy(
    path: str, run: Run, is_wanted: bool = True, completes: bool = True, weights_only: bool = True
) -> Iterator[str]:
    """Yield a path at which this worker can read the newest checkpoint of this name. All workers must call this.

    A worker that lacks the file receives a temporary copy, which is deleted after the block.

    Args:
        path: the checkpoint's path on this machine.
        run: this worker's `Run`.
        is_wanted: whether this worker wants the file. If not, it gets `path` back unchanged.
        completes: another site sends a checkpoint without its private entries. Whether to put this worker's own in
            their place; if not, the caller must do so with `site_filter.py`.
        weights_only: false if the user allows this worker to unpickle its own file, in order to send a part of it.

    Raises:
        NotSent, WorkerLost, TooLarge: in a worker that wants the file and has not got it.
    """
    own = _holding(path, run, is_wanted)
    holdings = [*map(_Holding._make, run.gather_values(own, "load_checkpoint"))]
    # A machine that was lost may have an older file of this name.
    newest = max(holdings, key=lambda each: (each.written_at, each.checksum))
    source = next(each for each in holdings if each.checksum == newest.checksum)
    lacking = (each for each in holdings if each.checksum != source.checksum)
    takers = [each.worker for each in lacking if each.is_wanted]
    with tempfile.TemporaryDirectory() as folder:  # a copy at `path` would be out of date next time
        copy = os.path.join(folder, "copy.ckpt")
        of_other_site = _transfer(path, copy, run, source, takers, weights_only) if takers else None
        if run.worker in takers:
            # Sites send torch's own format, as each may have another key for its files.
            must_complete = completes and (of_other_site is not None or run.settings.data == "own")
            if must_complete or of_other_site is not None:
                checkpoint = read(copy, run) if of_other_site is None else _unpack(of_other_site)
                of_other_site = None  # frees its memory or its temporary file
                checkpoint = site_filter.from_other(checkpoint, run) if must_complete else checkpoint
                save_and_wait(run.trainer.strategy.checkpoint_io, checkpoint, copy)
                del checkpoint
            yield copy
        else:
            yield path


def ensure_local(path: str, run: Run, is_wanted: bool) -> bool:
    """Store what `local_copy` receives at `path`, and return whether it has. All workers must call this.

    A failure is only a warning, because the script may never open the file.
    """
    try:
        with local_copy(path, run, is_wanted) as file:
            if path and file != path:
                with replaced(Path(path)) as temporary:
                    shutil.copyfile(file, temporary)
                return True
    except _FAILURES as error:
        _log.warning("%s does not open on this machine: %s", path or "a checkpoint", error)
    return False


def _transfer(
    path: str, copy: str, run: Run, source: _Holding, takers: list[int], weights_only: bool
) -> Content | None:
    """Send the source's `path` to the takers' `copy`, but return what comes from another site. All must call this."""
    mesh, is_source, is_private = run.peers.mesh, source.worker == run.worker, run.sites.is_private
    if is_source or run.worker in takers:
        _log.info("%s (%.1f MB) is sent to the machines that lack it", _name(path), source.size_bytes / 1e6)
    offer, refusal = None, ""
    if is_source:
        try:
            offer = _offer(path, run, takers, is_private, weights_only)
        except CheckpointError:
            refusal = f"it {DAMAGED}"
        except pickle.UnpicklingError:
            refusal = (
                "it holds Python objects, such as hyperparameters that are no plain values, and only tensors and plain"
                " values are sent. Copy the file yourself, or say --data shared if the data is not confidential"
            )
        except OSError as error:  # the others wait for this worker's answer
            refusal = f"that machine could not read or copy it ({error.strerror})"
        except Exception as error:
            refusal = f"that machine's CheckpointIO could not read it ({type(error).__name__})"
    answers = run.gather_values(is_source and [offer and offer.ticket, refusal, is_private], "sending a checkpoint")
    ticket, refusal, is_of_other_site = next(filter(None, answers), (None, "that worker was lost", False))
    problem: Exception | None = None
    of_other_site = Content() if is_of_other_site else None
    if offer is not None:
        offer.wait()
    elif run.worker in takers:
        try:
            if ticket is None:
                raise NotSent(f"{_name(path)} stays with {mesh.label(source.worker)}: {refusal}")
            with open(copy, "wb") as written:
                download(mesh, Ticket(*ticket), of_other_site or Content(written), _name(path))
        except _FAILURES as error:
            problem = error
    # Any worker may relay the file, so all stay until it has arrived. Only the source knows when all takers are done,
    # so only its wait has a deadline.
    with changed(mesh, world_timeout=mesh.world_timeout if is_source else math.inf):
        run.gather_values(None, "sending a checkpoint")
    if problem is not None:
        raise problem
    return of_other_site


def _offer(path: str, run: Run, workers: list[int], is_private: bool, weights_only: bool) -> FileSender:
    """Offer a checkpoint to some workers. With `is_private` they get only what may leave this site."""
    content = Content(None if is_private else open(path, "rb"))  # noqa: SIM115
    if is_private:
        if weights_only and not own_files.is_among(path, own_files.digests):
            checkpoint = read(path, run)
        else:
            checkpoint = call_loading(run.trainer.strategy.checkpoint_io.load_checkpoint, path, weights_only=False)
        with content.at(0) as file:
            torch.save(site_filter.for_others(checkpoint, run), file)
        with content.at(0) as file:
            if torch.serialization.get_unsafe_globals_in_checkpoint(file):
                raise pickle.UnpicklingError
    names = [row.name for worker, row in run.peers.mesh.view.rows.items() if worker in workers]
    return FileSender(run.peers.mesh, content, os.path.basename(path), names)


def read(path: str, run: Run) -> Any:
    """Read a checkpoint that the user's plugin has written, without unpickling."""
    plugin = run.trainer.strategy.checkpoint_io
    if is_plain(plugin):
        if is_damaged_file(path):
            raise damaged(path)
        return _unpack(Content(open(path, "rb")))
    return call_loading(plugin.load_checkpoint, path, weights_only=True)


def _unpack(content: Content) -> Any:
    with content.at(0) as file:
        return unpack(file)


def _name(path: str) -> str:
    return os.path.basename(path) or "a checkpoint"


def _holding(path: str, run: Run, is_wanted: bool) -> _Holding:
    if not os.path.isfile(path):
        return _Holding(run.worker, is_wanted)
    size_bytes = os.path.getsize(path)
    with open(path, "rb") as file:
        file.seek(max(size_bytes - _INDEX_BYTES, 0))
        checksum = zlib.crc32(file.read())
    return _Holding(run.worker, is_wanted, os.path.getmtime(path) - time.time(), checksum, size_bytes)
