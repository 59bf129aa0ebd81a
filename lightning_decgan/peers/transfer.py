"""Sends a copy of the training state to a joining worker (a newcomer).

The copy is read and sent while training continues, at a lower priority than gossip. Newcomers that join together form a
chain: the source sends its copy once, and each newcomer forwards the pieces to the next as they arrive. So three
newcomers take hardly longer than one.
"""

from __future__ import annotations

import io
import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.peers.averages import digest
from lightning_decgan.peers.dispatcher import Message
from lightning_decgan.peers.errors import PeerError, RunEnded, WorkerLost
from lightning_decgan.peers.link import NOTHING, Lane
from lightning_decgan.peers.mesh import NEWS_SECONDS, Mesh

_log = logging.getLogger("lightning_decgan")

_PIECE_BYTES = 1 << 17  # each newcomer in a chain is one piece behind the previous one
_TRIES = 3  # attempts to get the copy from the previous newcomer in a chain
# A newcomer leaves a chain if, after the trial time, a copy straight from the source would be that many times as fast.
_TRIAL_SECONDS, _MUCH_FASTER = 3.0, 4.0


class CopyServer:
    """Sends copies to the newcomers that ask this worker for one."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        # For each copy in transit, the names of the newcomers that receive it. A copy is identified by its keys and by
        # the weights that it leaves out.
        self._chains: dict[tuple[str, ...], list[int]] = {}

    def serve(self, make_copy: Callable[[Any], dict[str, Any]]) -> None:
        """Answer the pending requests for a copy; call this between two batches.

        Args:
            make_copy: gets the newcomer's `about` value, and returns plain values and the live tensors. Training goes
                on, so the tensors may come from adjacent batches. That is harmless: workers differ by more than that.
        """
        while self._mesh.inbox["copy"]:
            request = self._mesh.inbox["copy"].popleft()
            copy = make_copy(request.head["about"])
            threading.Thread(target=self._answer, args=(request, copy), name="copy", daemon=True).start()

    def _answer(self, request: Message, copy: dict[str, Any]) -> None:
        """Send a copy, or refer the newcomer to the last one in a chain that is receiving the same copy."""
        mesh, chain = self._mesh, None
        try:
            # User code may have renamed a weight, or replaced it with something that is not a tensor.
            known, weights = request.head["known"], copy["state_dict"]
            same = [
                name for name in known if isinstance(weights.get(name), Tensor) and digest(weights[name]) == known[name]
            ]
            copy_id = (*copy, "left out:", *same)
            with mesh.changed:
                if request.head["may_follow"] and copy_id in self._chains:
                    last_newcomer = self._chains[copy_id][-1]
                    mesh.send(request, "piece", {"number": request.head["number"], "follow": last_newcomer})
                    self._chains[copy_id].append(request.envelope["from"])
                    return
                chain = self._chains[copy_id] = [request.envelope["from"]]
            for name in same:
                del weights[name]
            with io.BufferedWriter(_Pieces(mesh, request), _PIECE_BYTES) as file:
                torch.save({**copy, "left_out": same}, file)
            _send_end(mesh, request)
        except Exception as error:  # report the error, or the newcomer would keep waiting
            _send_end(mesh, request, repr(error))
        finally:
            with mesh.changed:
                self._chains = {key: names for key, names in self._chains.items() if names is not chain}


@dataclass
class _Arriving:
    """The copy that this worker is receiving. The mesh's lock guards it, because other threads forward it meanwhile."""

    file: io.BytesIO = field(default_factory=io.BytesIO)
    size_bytes: int = 0
    is_whole: bool = False
    has_failed: bool = False


class _ChainBroken(Exception):
    """The previous newcomer in the chain cannot forward its copy, or is too slow."""


def fetch_copy(mesh: Mesh, source: int, known: Mapping[str, Tensor], about: Any = None) -> BinaryIO:
    """Download a copy of a worker's training state, and return it as a file that `torch.save` has written.

    Args:
        mesh: this worker's mesh.
        source: the worker to ask.
        known: the weights that this worker already has. Those that are the same at the source are omitted from the
            copy's `state_dict`, and listed in its `left_out`.
        about: plain values for the source's `make_copy`.

    Raises:
        WorkerLost: the source is gone, or a piece may have been lost.
        RunEnded: the training is over.
    """
    # A source that has not yet heard of this worker's return from an eviction would drop the request.
    if not any(mesh.ask(source, "ping", None, part * mesh.members.timeout) for part in (0.1, 0.2, 1.0)):
        raise WorkerLost(f"worker {source} does not answer")
    request = {"known": {name: digest(weight) for name, weight in known.items()}, "about": about}
    with suppress(_ChainBroken):
        return _fetch(mesh, source, request | {"may_follow": True})
    return _fetch(mesh, source, request | {"may_follow": False})


def _fetch(mesh: Mesh, source: int, request: dict[str, Any]) -> BinaryIO:
    """Make one attempt to download a copy, and meanwhile forward it to any newcomer that asks for it."""
    arriving = _Arriving()
    number = secrets.randbits(32)  # tells this attempt's pieces from those of earlier ones

    def pass_on(message: Message) -> None:
        threading.Thread(target=_pass_on, args=(mesh, message, arriving), name="copy", daemon=True).start()

    mesh.on("pass on", pass_on)
    mesh.send(source, "copy", request | {"number": number})
    try:
        previous_newcomer = _receive(mesh, source, number, arriving)
        if previous_newcomer is not None:
            _receive_from_newcomer(mesh, previous_newcomer, source, arriving)
    finally:
        arriving.has_failed = not arriving.is_whole
        mesh.on("pass on", lambda message: _send_end(mesh, message, "it has no copy any more"))
    with mesh.changed:
        return io.BytesIO(arriving.file.getvalue())  # both buffers share their memory


def _receive_from_newcomer(mesh: Mesh, name: int, source: int, arriving: _Arriving) -> None:
    """Receive the copy from another newcomer.

    This retries, because the two have only just met, and their link or their worker numbers may still change.
    """
    for _ in range(_TRIES):
        sender, number = _find_newcomer(mesh, name), secrets.randbits(32)
        mesh.send(sender, "pass on", {"number": number, "has_bytes": arriving.size_bytes})
        with suppress(WorkerLost):
            _receive(mesh, sender, number, arriving, source)
            return
    raise _ChainBroken


def _find_newcomer(mesh: Mesh, name: int) -> int:
    """Return the worker number of the newcomer that has this name."""

    def numbers() -> list[int]:
        return [worker for worker, row in mesh.members.view.rows.items() if row.name == name]

    with mesh.changed:
        # Without a direct link, the copy might be relayed through the source and use its bandwidth again.
        mesh.changed.wait_for(lambda: numbers() or name in mesh.members.lost, _TRIAL_SECONDS)
        if not numbers() or name in mesh.members.own.apart:
            raise _ChainBroken
        return numbers()[0]


def _receive(mesh: Mesh, sender: int, number: int, arriving: _Arriving, source: int | None = None) -> int | None:
    """Receive the pieces of a copy from `sender`. If `sender` is a newcomer, `source` is the worker that made the copy.

    Returns:
        None when the copy is whole, or the name of the newcomer from which to take it instead.
    """
    connection, began = mesh.connection_to(sender), time.perf_counter()

    def next_piece() -> Message | None:
        if mesh.inbox["piece"]:
            return mesh.inbox["piece"].popleft()
        check_not_over(mesh)
        is_broken = connection is None or mesh.connection_to(sender) != connection
        if is_broken or (source is None and sender not in mesh.view.workers):
            raise WorkerLost(f"worker {sender} was lost while it sent a copy of the training")
        if source is not None and (speed := mesh.measure(source)):  # the sender's own connection may be slow
            seconds = time.perf_counter() - began
            chain_bytes = arriving.size_bytes + _PIECE_BYTES  # one more piece may have nearly arrived
            direct_bytes = speed.bytes_a_second * seconds
            if seconds > _TRIAL_SECONDS and direct_bytes > _MUCH_FASTER * chain_bytes:
                raise _ChainBroken
        return None

    last_logged = time.perf_counter()
    while not arriving.is_whole:
        piece = mesh.wait(next_piece, lambda: [sender], "to send a copy of the training")
        assert piece is not None
        if piece.head["number"] != number:  # the piece belongs to an earlier attempt
            mesh.send(piece, "enough", piece.head["number"])
            continue
        if "follow" in piece.head:
            return int(piece.head["follow"])
        if "error" in piece.head:
            error = PeerError(f"worker {sender} cannot send a copy of the training: {piece.head['error']}")
            raise error if source is None else _ChainBroken
        with mesh.changed:
            mesh.limits.check(piece.envelope, "a part of a copy", arriving.size_bytes + len(piece.body))
            arriving.file.seek(arriving.size_bytes)
            arriving.size_bytes += arriving.file.write(piece.body.data)
            arriving.is_whole = len(piece.body) == 0  # an empty piece ends the copy
            mesh.changed.notify_all()
        if time.perf_counter() - last_logged > NEWS_SECONDS:
            last_logged = time.perf_counter()
            megabytes = arriving.size_bytes / 1e6
            _log.warning("copying the training of the others to this machine: %.0f MB so far", megabytes)
    return None


def is_over(mesh: Mesh) -> bool:
    """Whether another worker has finished this training."""
    with mesh.changed:
        return any(row.status.get("over", 0) >= mesh.session for row in mesh.members.rows.values())


def check_not_over(mesh: Mesh) -> None:
    """Raise RunEnded if it is too late to join."""
    if is_over(mesh):
        raise RunEnded("the training has ended; there is nothing to take part in any more")


def _pass_on(mesh: Mesh, request: Message, arriving: _Arriving) -> None:
    """Forward the copy to the next newcomer in the chain, as fast as it arrives here."""
    pieces = _Pieces(mesh, request)
    sent_bytes = request.head["has_bytes"]

    def has_news() -> bool:
        return arriving.size_bytes > sent_bytes or arriving.is_whole or arriving.has_failed

    try:
        while True:
            with mesh.changed:
                mesh.wait(has_news, lambda: (), "for a copy of the training")
                arriving.file.seek(sent_bytes)
                piece = arriving.file.read(_PIECE_BYTES)
            if not piece:
                break
            sent_bytes += pieces.write(piece)
        _send_end(mesh, request, "its own copy has not arrived" if arriving.has_failed else "")
    except Exception as error:
        _send_end(mesh, request, repr(error))


def _send_end(mesh: Mesh, request: Message, error: str = "") -> None:
    """Send the empty piece that ends a copy, with the `error` if the copy is incomplete."""
    head = {"number": request.head["number"]}
    if error:
        head["error"] = error
    mesh.send(request, "piece", head, NOTHING, Lane.BULK)


class _Pieces(io.RawIOBase):
    """A writable file that sends its bytes, in pieces, to the worker that made the request."""

    def __init__(self, mesh: Mesh, request: Message) -> None:
        self._mesh, self._request, self._number = mesh, request, request.head["number"]

    def writable(self) -> bool:
        return True

    def write(self, content: Any) -> int:
        with self._mesh.changed:
            if any(message.head == self._number for message in self._mesh.inbox["enough"]):
                raise ConnectionAbortedError("the newcomer takes its copy from elsewhere")
        piece = np.frombuffer(content, np.uint8)[:_PIECE_BYTES]
        sent = self._mesh.send(self._request, "piece", {"number": self._number}, piece, Lane.BULK)
        self._mesh.wait(sent.is_set, lambda: [self._request.worker], "to take a copy of the training")
        return len(piece)
