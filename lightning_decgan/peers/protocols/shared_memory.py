"""Lets the workers of one machine read each other's large swap messages in main memory, instead of sending them.

A worker writes a message into a segment of its own, and sends only the segment's random name and the message's size.
The neighbour reads the message in place, and says when it has dropped it. Only then is the segment used again.

A segment is an anonymous file of Linux (`memfd_create`). It has no path, does not count against /dev/shm, and vanishes
with the last process that uses it. The neighbour opens it through /proc, which only the same user may do. It confirms
that before the first message, so reading a message cannot fail. If it cannot open the segment, as from another
container, messages go through the link.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import secrets
import sys
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from io import FileIO

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.mesh import ConnectionState, Mesh

Pin = Callable[[np.ndarray], Callable[[], object]]
"""A function that lets a GPU copy to and from some memory directly, and returns the function that undoes this."""

_LEAST_BYTES = 1 << 18  # the link carries a smaller message as fast as the notes about a segment
_GROWTH = 1.25  # a segment that replaces smaller ones has this much room, because messages may keep growing
_ANSWER_SECONDS = 2.0  # if a neighbour takes longer to open a segment, the message goes through the link
_CLOSE_ON_EXEC = 1  # MFD_CLOEXEC


class _Segment:
    """Memory that is mapped into this process. Without a file it is this process's alone."""

    def __init__(self, name: str, size_bytes: int, file: FileIO | None) -> None:
        self.name = name
        self.array = np.frombuffer(mmap.mmap(file.fileno() if file else -1, size_bytes), np.uint8)
        self.unpin: Callable[[], object] | None = None


class _OwnSegment(_Segment):
    """A segment to which this worker writes.

    Attributes:
        descriptor: the number under which neighbours find its file; None if it has none.
        opened_by: the neighbours that have opened it, each with the state of the connection at that time.
        readers: likewise, the neighbours that may still read the message in it.
        payload: a weak reference to the message, which lives as long as this worker uses any view of it.
    """

    def __init__(self, size_bytes: int, is_shared: bool) -> None:
        name = f"decgan-{secrets.token_hex(16)}"
        file = _create_file(name, size_bytes) if is_shared else None
        super().__init__(name, size_bytes, file)
        self.descriptor: int | None = None
        if file is not None:
            self.descriptor = file.fileno()
            weakref.finalize(self, file.close)
        self.opened_by: dict[int, ConnectionState] = {}
        self.readers: list[tuple[int, ConnectionState]] = []
        self.payload: Callable[[], np.ndarray | None] = lambda: None

    @property
    def is_free(self) -> bool:
        """Whether the segment may be overwritten."""
        return not self.readers and self.payload() is None


class SharedMemory:
    """One worker's segments, and those of its neighbours that it has opened.

    Attributes:
        pin: pins each segment before this worker's gossip first uses it; None without a GPU.
        setups: how many segments have been pinned or opened so far. Each takes much longer than a swap.
        bytes_lent: the size of all messages that neighbours have got from this worker's segments.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._pid = mesh.members.own.endpoint.pid
        self._is_possible = sys.platform == "linux" and os.path.isdir(f"/proc/{self._pid}/fd")
        self.pin: Pin | None = None
        self.setups = 0
        self.bytes_lent = 0
        self._own: list[_OwnSegment] = []
        self._opened: dict[int, dict[str, _Segment]] = {}  # by the ID of the neighbour's process, and by name
        self._can_open: dict[int, bool] = {}  # the last answer of each neighbour, by the ID of its process
        self._asked = set[int]()  # the neighbours that may have opened one of this worker's segments
        self._to_unpin: list[_Segment] = []  # the mesh's thread must never wait for a GPU, so it leaves them here
        mesh.on("segments", self._hear_segments)
        mesh.on("segment read", self._hear_read)

    def is_shared_with(self, neighbor: int) -> bool:
        """Whether a neighbour has been able to open this worker's segments."""
        connection = self._mesh.connection_to(neighbor)
        return connection is not None and self._can_open.get(connection.name, False)

    def free(self) -> None:
        """Give up this worker's segments, and unpin all. Messages that are still in use stay readable."""
        with self._mesh.changed:
            self._drop(self._own)
            for segments in self._opened.values():
                self._to_unpin += segments.values()
        self._tidy()

    # ---- writing ----

    def new_payload(self, size_bytes: int) -> Tensor:
        """Return `uint8` memory for a message. It holds old bytes, and is used again once nobody has a view of it."""
        self._tidy()
        with self._mesh.changed:
            free = [segment for segment in self._own if segment.is_free]
            fitting = [segment for segment in free if len(segment.array) >= size_bytes]
            if not fitting:
                self._drop(free)
        if fitting:
            segment = min(fitting, key=lambda segment: len(segment.array))
        else:
            segment = self._add_segment(int(_GROWTH * size_bytes) if free else size_bytes)
        self._pin(segment)
        payload = segment.array[:size_bytes]
        segment.payload = weakref.ref(payload)
        return torch.from_numpy(payload)

    def _add_segment(self, size_bytes: int) -> _OwnSegment:
        segment = _OwnSegment(max(size_bytes, 1), self._is_possible)
        self._is_possible = segment.descriptor is not None
        with self._mesh.changed:
            self._own.append(segment)
        return segment

    def share(self, neighbor: int, payload: Tensor) -> Tensor:
        """Return a message in a segment that the neighbour has opened, or as it is if it must go through the link."""
        connection = self._mesh.connection_to(neighbor)
        if len(payload) < _LEAST_BYTES or connection is None or not self._may_open(neighbor, connection):
            return payload
        if self._segment_of(payload) is None:
            payload = self.new_payload(len(payload)).copy_(payload)
        segment = self._segment_of(payload)
        if segment and segment.descriptor is not None and segment.opened_by.get(neighbor) != connection:
            self._ask_to_open(neighbor, connection, segment)
        return payload

    def _may_open(self, neighbor: int, connection: ConnectionState) -> bool:
        return self._is_possible and self._can_open.get(connection.name, True) and self._mesh.is_local(neighbor)

    def _ask_to_open(self, neighbor: int, connection: ConnectionState, segment: _OwnSegment) -> None:
        with self._mesh.changed:
            self.setups += 1
            self._asked.add(neighbor)
            files = self._files_for(neighbor) | {segment.name: segment.descriptor}
            has_opened = self._mesh.ask(neighbor, "segments", files, _ANSWER_SECONDS, Lane.SWAPS)
            if has_opened is not None:
                self._can_open[connection.name] = has_opened
            if has_opened:
                segment.opened_by[neighbor] = connection

    def _files_for(self, neighbor: int) -> dict[str, int | None]:
        """Return the descriptors of the segments that a neighbour should keep open, by their names."""
        return {segment.name: segment.descriptor for segment in self._own if neighbor in segment.opened_by}

    def lend(self, neighbor: int, payload: Tensor) -> tuple[str, int] | None:
        """Return the name and the size by which a neighbour finds a message, or None if it cannot.

        Call this with the mesh's lock held, and send the result at once: the segment is kept for that neighbour.
        """
        segment = self._segment_of(payload)
        connection = self._mesh.connection_to(neighbor)
        if segment is None or connection is None or segment.opened_by.get(neighbor) != connection:
            return None
        segment.readers.append((neighbor, connection))
        self.bytes_lent += len(payload)
        return segment.name, len(payload)

    def _segment_of(self, payload: Tensor) -> _OwnSegment | None:
        return next((segment for segment in self._own if segment.array.ctypes.data == payload.data_ptr()), None)

    def _hear_read(self, message: Message) -> None:
        reader = message.worker, self._mesh.connection_to(message.worker)
        for segment in self._own:
            if segment.name == message.head and reader in segment.readers:
                segment.readers.remove(reader)

    def _drop(self, segments: Iterable[_OwnSegment]) -> None:
        """Never use these segments again, and tell the neighbours to close them. Call this with the lock held."""
        dropped = [*segments]
        if not dropped:
            return
        self._own = [segment for segment in self._own if segment not in dropped]
        self._to_unpin += dropped
        for neighbor in self._asked:
            self._mesh.send(neighbor, "segments", self._files_for(neighbor), lane=Lane.SWAPS)

    # ---- reading ----

    def borrow(self, sender: int, name: str, size_bytes: int) -> Tensor | None:
        """Return the message that a process has lent, or None if its segment is not open here. Hold the mesh's lock.

        The sender gets the segment back when the last view of the message is gone.
        """
        segment = self._opened.get(sender, {}).get(name)
        if segment is None:
            return None
        payload = segment.array[:size_bytes]
        weakref.finalize(payload, self._give_back, sender, name).atexit = False
        return torch.from_numpy(payload)

    def _give_back(self, sender: int, name: str) -> None:
        """Tell the sender that its segment is free. The garbage collector may call this anywhere, so take no lock."""
        if os.getpid() == self._pid:  # a forked process has only dropped its own copy of the view
            self._mesh.later(0.0, partial(self._tell_read, sender, name))

    def _tell_read(self, sender: int, name: str) -> None:
        if (row := self._mesh.members.rows.get(sender)) is not None:
            self._mesh.send(row.number, "segment read", name)

    def prepare(self, payload: Tensor) -> None:
        """Pin the segment that holds a neighbour's message, if there is one."""
        self._tidy()
        with self._mesh.changed:
            opened = [segment for segments in self._opened.values() for segment in segments.values()]
        for segment in opened:
            if segment.array.ctypes.data == payload.data_ptr():
                self._pin(segment)

    def _hear_segments(self, message: Message) -> bool:
        """Open the segments that a neighbour lists, and close its others; returns whether all are open."""
        sender = message.envelope["from"]
        row = self._mesh.members.rows.get(sender)
        before = self._opened.get(sender, {})
        now = {name: segment for name, segment in before.items() if name in message.head}
        if row is not None and row.endpoint.machine == self._mesh.members.own.endpoint.machine:
            with suppress(OSError, ValueError):
                for name in message.head.keys() - now.keys():
                    now[name] = _open_segment(row.endpoint.pid, message.head[name], name)
        self._to_unpin += [segment for name, segment in before.items() if name not in now and segment.unpin]
        self._opened[sender] = now
        return len(now) == len(message.head)

    # ---- on the thread that gossips ----

    def _pin(self, segment: _Segment) -> None:
        if self.pin is not None and segment.unpin is None:
            self.setups += 1
            segment.unpin = self.pin(segment.array)

    def _tidy(self) -> None:
        """Drop the segments that a lost neighbour or a broken link has left behind, and unpin all dropped ones."""
        mesh = self._mesh
        with mesh.changed:
            # A neighbour may still read such a segment, and its word that it has finished may never come.
            self._drop(
                segment
                for segment in self._own
                if any(connection != mesh.connection_to(neighbor) for neighbor, connection in segment.readers)
            )
            for sender in [*self._opened]:
                if sender in mesh.members.lost or sender not in mesh.members.rows:
                    self._to_unpin += self._opened.pop(sender).values()
            to_unpin, self._to_unpin = self._to_unpin, []
        for segment in to_unpin:
            unpin, segment.unpin = segment.unpin, None
            if unpin is not None:
                unpin()


def _create_file(name: str, size_bytes: int) -> FileIO | None:
    """Return an anonymous file, or None if the system refuses one."""
    # Many builds of Python lack `os.memfd_create`, because they were made for older C libraries.
    memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor = memfd_create(name.encode(), _CLOSE_ON_EXEC) if memfd_create else -1
    if descriptor < 0:
        return None
    file = FileIO(descriptor, "r+")
    try:
        os.fchmod(descriptor, 0o600)
        os.posix_fallocate(descriptor, 0, size_bytes)  # a page that is refused later would end the process with SIGBUS
    except OSError:
        file.close()
        return None
    return file


def _open_segment(pid: int, descriptor: int, name: str) -> _Segment:
    """Map a segment of another process. Raises an OSError or a ValueError if that is not possible."""
    path = f"/proc/{pid:d}/fd/{descriptor:d}"
    # In another container the number may be that of another process. And a neighbour must not name any other file.
    if not name.startswith("decgan-") or os.readlink(path) != f"/memfd:{name} (deleted)":
        raise FileNotFoundError(path)
    with FileIO(path, "r+") as file:  # CUDA pins only memory that can be written
        return _Segment(name, os.fstat(file.fileno()).st_size, file)
