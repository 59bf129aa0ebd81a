"""Sends a large file to other workers: a copy of the training state, or a checkpoint.

The sender makes a `FileSender`, and gives its `Ticket` to the receivers. Each calls `download`, which tells the
sender twice a second how many bytes have arrived. Pieces arrive in order, so a gap shows that some were lost, as in a
break. The sender then goes back to the first missing byte. Both ends log their progress, and neither holds the file in
memory.
"""

from __future__ import annotations

import io
import math
import os
import secrets
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, NamedTuple

import numpy as np

from lightning_decgan.launch.activity import Activity
from lightning_decgan.peers.errors import RunEnded, WorkerLost
from lightning_decgan.peers.membership.members import ENDED, TICK_SECONDS, State
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import NOTHING, Lane
from lightning_decgan.peers.transport.mesh import Mesh

BREAK_TIMEOUTS = 6
"""A transfer outlives a break of this many times `timeout`."""

# A file is cut into this many pieces, within limits on their size. A break costs a few pieces.
_PIECES, _LEAST_PIECE_BYTES, _MOST_PIECE_BYTES = 512, 1 << 12, 1 << 19
_WINDOW_BYTES = 1 << 23  # how far a sender may be ahead of what the receiver has confirmed
_QUEUED_PIECES = 4  # how many pieces may wait for the link
_IN_MEMORY_BYTES = 1 << 24  # a larger temporary file goes to the disk


class Ticket(NamedTuple):
    """What a worker needs to download a file: the sender's `Row.name`, the offer's random number, and the size."""

    sender: int
    number: int
    size_bytes: int


class Content:
    """A file that several threads use, by default a temporary one. It is closed when none needs it any more.

    Attributes:
        may_reach_disk: whether the large temporary files of this process go to the disk.
    """

    may_reach_disk = True

    def __init__(self, file: IO[bytes] | None = None) -> None:
        self._file = file or (tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES) if self.may_reach_disk else io.BytesIO())  # noqa: SIM115
        self._lock = threading.Lock()
        self.size_bytes = self._file.seek(0, os.SEEK_END)
        weakref.finalize(self, self._file.close)

    @contextmanager
    def at(self, offset: int) -> Iterator[IO[bytes]]:
        """Yield the file at an offset, to read or to write. Other threads wait meanwhile."""
        with self._lock:
            self._file.seek(offset)
            yield self._file
            self.size_bytes = self._file.seek(0, os.SEEK_END)


@dataclass
class _Receiver:
    """A download as its sender sees it.

    The `activity` counts the bytes that the receiver has confirmed. It changes the `attempt` when it sees a gap.
    """

    activity: Activity
    queued: deque[threading.Event]
    attempt: int = -1
    sent_bytes: int = 0
    sent_time: float = -math.inf

    def next_pieces(self, available_bytes: int) -> list[tuple[int, int, int]]:
        """Return the attempt, offset and size of the pieces that may be sent now, and count them as sent."""
        while self.queued and self.queued[0].is_set():
            self.queued.popleft()
        piece_bytes = min(max(self.activity.total_bytes // _PIECES, _LEAST_PIECE_BYTES), _MOST_PIECE_BYTES)
        start, room_bytes = self.sent_bytes, (_QUEUED_PIECES - len(self.queued)) * piece_bytes
        end = min(start + room_bytes, available_bytes, self.activity.done_bytes + _WINDOW_BYTES)
        pieces = [(self.attempt, offset, min(piece_bytes, end - offset)) for offset in range(start, end, piece_bytes)]
        if not pieces and not self.queued and time.perf_counter() - self.sent_time >= TICK_SECONDS:
            pieces = [(self.attempt, start, 0)]  # this shows a gap if the last pieces were lost
        if pieces:
            self.sent_bytes, self.sent_time = max(start, end), time.perf_counter()
        return pieces


class FileSender:
    """Sends a file, on a thread of its own, to the workers that ask with its ticket.

    Args:
        mesh: this worker's mesh.
        content: the file.
        what: the file's name in the log.
        takers: the `Row.name` of each worker that needs the file.
        forwards: the ticket with which `content` is still arriving here. The offer gets the same number.

    Attributes:
        takers: the workers that do not have the file yet. The offer ends when there are none, or all have been silent
            for too long. The mesh's lock guards this set.
    """

    def __init__(
        self, mesh: Mesh, content: Content, what: str, takers: Iterable[int], forwards: Ticket | None = None
    ) -> None:
        self._mesh, self._what, self.takers = mesh, what, {*takers}
        number, size_bytes = forwards[1:] if forwards else (secrets.randbits(62), content.size_bytes)
        self.ticket = Ticket(mesh.members.own.name, number, size_bytes)
        self._receivers: dict[int, _Receiver] = {}
        self._heard_time, self._has_ended = time.perf_counter(), False
        mesh.on(f"download:{number}", self._hear)
        threading.Thread(target=self._send, args=(content,), name="transfer", daemon=True).start()

    def wait(self) -> None:
        """Wait until the offer has ended."""
        self._mesh.wait(lambda: self._has_ended, tuple, f"to take {self._what}", math.inf)

    def _hear(self, message: Message) -> None:
        name = message.envelope["from"]
        if message.head is None:
            self.takers.discard(name)
            return
        attempt, has_bytes = message.head
        if self._has_ended:
            self._mesh.send(message, f"piece:{self.ticket.number}", None)
            return
        if name not in self._receivers:
            what = f"sending {self._what} to {self._mesh.label(message.worker)}"
            self._receivers[name] = _Receiver(Activity(what, self.ticket.size_bytes, has_bytes), deque())
            self.takers.add(name)
        receiver = self._receivers[name]
        receiver.activity.done_bytes, self._heard_time = has_bytes, time.perf_counter()
        if attempt != receiver.attempt or has_bytes > receiver.sent_bytes:
            receiver.attempt, receiver.sent_bytes = attempt, has_bytes

    def _send(self, content: Content) -> None:
        mesh = self._mesh
        try:
            while True:
                with mesh.changed:
                    if not self._is_needed():
                        return
                    receivers = {name: each for name, each in self._receivers.items() if name in self.takers}
                    pieces = [
                        (name, *piece)
                        for name, receiver in receivers.items()
                        if mesh.router.first_hop(name)  # otherwise they would queue up behind a gap
                        for piece in receiver.next_pieces(content.size_bytes)
                    ]
                    if not pieces:
                        mesh.changed.wait(TICK_SECONDS)
                for name, attempt, offset, size_bytes in pieces:
                    with content.at(offset) as file:
                        body = np.frombuffer(file.read(size_bytes), np.uint8)
                    if len(body) < size_bytes:
                        raise OSError(f"{self._what} has shrunk while it was sent")
                    sent = mesh.send(_to(name), f"piece:{self.ticket.number}", [attempt, offset], body, Lane.BULK)
                    receivers[name].queued.append(sent)
                for receiver in receivers.values():
                    receiver.activity.show()
        finally:
            with mesh.changed:
                self._has_ended, self.takers = True, set()
                mesh.changed.notify_all()

    def _is_needed(self) -> bool:
        members = self._mesh.members
        self.takers = {name for name in self.takers if not _is_gone_for_good(self._mesh, name)}
        is_silent = time.perf_counter() - self._heard_time > BREAK_TIMEOUTS * members.timeout
        is_wanted = members.own.name in self.takers or (bool(self.takers) and not is_silent)
        return is_wanted and members.own.state is not State.LEFT


def download(
    mesh: Mesh,
    ticket: Ticket,
    content: Content,
    what: str,
    check: Callable[[], None] = lambda: None,
) -> None:
    """Append to `content` what it lacks of an offered file.

    Args:
        mesh: this worker's mesh.
        ticket: names the offer.
        content: the bytes that have arrived so far, also from another sender of the same file.
        what: the file's name in the log.
        check: called at least twice a second, with the mesh's lock held. It may raise an error to give up.

    Raises:
        WorkerLost: the sender is gone, has ended its offer, or has sent nothing for too long.
        TooLarge: the file is larger than this worker expects.
    """
    sender = mesh.label(mesh.members.rows[ticket.sender].number)
    activity = Activity(f"receiving {what} from {sender}", ticket.size_bytes, content.size_bytes)
    pieces = deque[Message]()
    attempt = secrets.randbits(32)
    told_time, told_bytes, heard_time = -math.inf, 0, time.perf_counter()

    def decline(piece: Message) -> None:
        mesh.send(piece, f"download:{ticket.number}", None)

    mesh.on(f"piece:{ticket.number}", pieces.append)
    try:
        mesh.limits.check({"from": ticket.sender}, what, ticket.size_bytes)
        while content.size_bytes < ticket.size_bytes:
            with mesh.changed:
                now, worker = time.perf_counter(), number_of(mesh, ticket.sender)
                mesh.check(() if worker is None else [worker])
                check()
                timeout = BREAK_TIMEOUTS * mesh.members.timeout if worker is None else mesh.world_timeout
                if not pieces and (_is_gone_for_good(mesh, ticket.sender) or now - heard_time > timeout):
                    raise WorkerLost(f"{sender} was lost while it sent {what}")
                if now - told_time >= TICK_SECONDS or content.size_bytes - told_bytes >= _WINDOW_BYTES // 4:
                    told_time, told_bytes = now, content.size_bytes
                    mesh.send(_to(ticket.sender), f"download:{ticket.number}", [attempt, told_bytes])
                mesh.changed.wait_for(lambda: pieces, TICK_SECONDS)
            for piece in [pieces.popleft() for _ in range(len(pieces))]:
                if piece.envelope["from"] != ticket.sender:
                    continue
                if piece.head is None:
                    raise WorkerLost(f"{sender} no longer offers {what}")
                its_attempt, offset = piece.head
                if offset > content.size_bytes and its_attempt == attempt:
                    attempt, told_time = attempt + 1, -math.inf
                if offset <= content.size_bytes < offset + len(piece.body):
                    heard_time = time.perf_counter()
                    with content.at(content.size_bytes) as file:
                        file.write(piece.body[content.size_bytes - offset : ticket.size_bytes - offset].data)
            activity.done_bytes = content.size_bytes
            activity.show()
    finally:
        mesh.on(f"piece:{ticket.number}", decline)
        decline(_to(ticket.sender))


def number_of(mesh: Mesh, name: int) -> int | None:
    """Return the present number of the worker that has this `Row.name`, or None if it is no member now."""
    return next((worker for worker, row in mesh.view.rows.items() if row.name == name), None)


def _to(name: int) -> Message:
    """Address a worker by its name, because its number may change during a transfer."""
    return Message(-1, None, NOTHING, {"from": name})


def _is_gone_for_good(mesh: Mesh, name: int) -> bool:
    members = mesh.members
    if (loss := members.lost.get(name)) is None:
        return False
    return not members.is_open or loss.reason == ENDED or members.rows[name].state is State.LEFT


def is_over(mesh: Mesh) -> bool:
    """Whether another worker has finished this training."""
    with mesh.changed:
        return any(row.status.get("over", 0) >= mesh.session for row in mesh.members.rows.values())


def check_not_over(mesh: Mesh) -> None:
    """Raise RunEnded if it is too late to join."""
    if is_over(mesh):
        raise RunEnded("the training has ended; there is nothing to take part in any more")
