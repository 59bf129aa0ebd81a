"""The one way by which a checkpoint gets to another machine. In `fit` one machine writes it, to its own disk.

All workers say what they have under the checkpoint's name, and the one with the newest file sends it to those that want
it. `local_copy` gives them a temporary copy to load, and `ensure_local` keeps that copy. If workers may mean different
checkpoints, they first take the same `CheckpointId` (`catalog.py`). Tensors that the takers have in their models, such
as a frozen network, do not travel (`known_tensors.py`).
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
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch

from lightning_decgan.compat.lightning_api import CheckpointIO, call_loading
from lightning_decgan.peers import PeerError, WorkerLost
from lightning_decgan.peers.protocols.objects import unpack
from lightning_decgan.peers.protocols.transfer import Content, FileSender, Ticket
from lightning_decgan.peers.transport.limits import TooLarge
from lightning_decgan.strategy.checkpoints import own_files, site_filter
from lightning_decgan.strategy.checkpoints.format import CheckpointError, damaged, is_plain, save_and_wait
from lightning_decgan.strategy.checkpoints.known_tensors import KnownTensors, Part, cut_out, digest_of, find_parts
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.damage import DAMAGED, is_damaged_file
from lightning_decgan.utils.files import replaced

_log = logging.getLogger("lightning_decgan")

_INDEX_BYTES = 1 << 16  # a checkpoint is a zip file, and this many bytes at its end hold the checksums of its parts
_WHAT, _LOST = "sending a checkpoint", "that worker was lost"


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


class _Outline(NamedTuple):
    """What the source tells the takers of a file before it sends it, or why it sends none."""

    refusal: str = ""
    size_bytes: int = 0
    digest: str = ""
    parts: Sequence[Any] = ()
    is_of_other_site: bool = False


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
    is_source, is_taker = source.worker == run.worker, run.worker in takers
    content, own_outline = _open(path, run, weights_only) if is_source else (Content(), None)
    outline = _Outline(*_from_source(run, own_outline) or [_LOST])
    parts = [*map(Part._make, outline.parts)]

    known = KnownTensors(_own_tensors(run, outline.is_of_other_site) if is_taker else (), parts)
    answers = run.gather_values(known.digests if is_taker else None, _WHAT)
    of_takers = [{*digests} for digests in answers if digests is not None]
    left_out = [part for part in parts if all(part.digest in digests for digests in of_takers)]

    offer, refusal = None, outline.refusal
    if is_source and not refusal:
        try:
            offer = _offer(content, left_out, _name(path), run, takers)
        except OSError as error:  # the others wait for this worker's answer
            refusal = _explain(error)
    ticket, refusal = _from_source(run, is_source and [offer and offer.ticket, refusal]) or (None, _LOST)
    if ticket and (is_source or is_taker):
        _log.info("%s (%.1f MB) is sent to the machines that lack it", _name(path), Ticket(*ticket).size_bytes / 1e6)

    problem: Exception | None = None
    if offer is not None:
        offer.wait()
    elif is_taker:
        try:
            if ticket is None:
                raise NotSent(f"{_name(path)} stays with {run.directory.label(source.worker)}: {refusal}")
            content = content if outline.is_of_other_site else Content(open(copy, "w+b"))  # noqa: SIM115
            with content.at(0) as file:
                _receive(Ticket(*ticket), outline, left_out, known, file, _name(path), run)
        except _FAILURES as error:
            problem = error
    # Any worker may relay the file, so all stay until it has arrived. Only the source knows when all takers are done,
    # so only its wait has a deadline.
    with nullcontext() if is_source else run.connection.without_deadline():
        run.gather_values(None, _WHAT)
    if problem is not None:
        raise problem
    return content if is_taker and outline.is_of_other_site else None


def _from_source(run: Run, value: Any) -> Any:
    """Return the value of the only worker that has one, or None if it is lost. All workers must call this."""
    return next(filter(None, run.gather_values(value, _WHAT)), None)


def _open(path: str, run: Run, weights_only: bool) -> tuple[Content, _Outline]:
    """Return what other workers may get of a checkpoint, and its outline."""
    is_private = run.sites.is_private
    try:
        content = _filtered(path, run, weights_only) if is_private else Content(open(path, "rb"))  # noqa: SIM115
        with content.at(0) as file:
            digest, parts = digest_of(file, 0, content.size_bytes), find_parts(file)
    except Exception as error:  # a plugin may raise anything, and the others wait for this worker's answer
        return Content(), _Outline(_explain(error))
    return content, _Outline("", content.size_bytes, digest, parts, is_private)


def _filtered(path: str, run: Run, weights_only: bool) -> Content:
    """Return a file with what may leave this machine of a checkpoint."""
    if weights_only and not own_files.is_among(path, own_files.digests):
        checkpoint = read(path, run)
    else:
        checkpoint = call_loading(run.trainer.strategy.checkpoint_io.load_checkpoint, path, weights_only=False)
    content = Content()
    with content.at(0) as file:
        torch.save(site_filter.for_others(checkpoint, run), file)
    with content.at(0) as file:
        if torch.serialization.get_unsafe_globals_in_checkpoint(file):
            raise pickle.UnpicklingError
    return content


def _explain(error: Exception) -> str:
    """Say why a checkpoint cannot be sent, without the text of the error, which may quote private data."""
    if isinstance(error, CheckpointError):
        return f"it {DAMAGED}"
    if isinstance(error, pickle.UnpicklingError):
        return (
            "it holds Python objects, such as hyperparameters that are no plain values, and only tensors and plain"
            " values are sent. Copy the file yourself, or say --data shared if the data is not confidential"
        )
    if isinstance(error, OSError):
        return f"that machine could not read or copy it ({error.strerror})"
    return f"that machine's CheckpointIO could not read it ({type(error).__name__})"


def _own_tensors(run: Run, is_of_other_site: bool) -> list[torch.Tensor]:
    """Return the tensors that this worker need not be sent. Another site must not learn what its buffers hold."""
    has_private_buffers = is_of_other_site or run.sites.is_private
    return [*run.module.parameters(), *(() if has_private_buffers else run.module.buffers())]


def _offer(content: Content, left_out: list[Part], what: str, run: Run, workers: list[int]) -> FileSender:
    """Offer some workers a file without the parts that they have."""
    if left_out:
        whole, content = content, Content()
        with whole.at(0) as file, content.at(0) as rest:
            cut_out(file, left_out, rest, whole.size_bytes)
    return run.connection.transfers.offer(content, what, workers)


def _receive(
    ticket: Ticket, outline: _Outline, left_out: list[Part], known: KnownTensors, file: IO[bytes], what: str, run: Run
) -> None:
    """Download a file, complete it with this worker's tensors, and check that it equals the source's."""
    received = run.connection.transfers.download(ticket, what, sum(part.size_bytes for part in left_out))
    with received.at(0) as rest:
        known.put_back(rest, left_out, file, outline.size_bytes)
    if digest_of(file, 0, file.tell()) != outline.digest:
        raise NotSent(f"{what} has changed while it was sent")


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
