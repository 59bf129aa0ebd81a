"""One connection to one worker: frames leave in the order in which they were sent, and arrive whole.

A frame is a header of 48 bytes and a payload. Two threads serve a connection, one for each direction, because both
directions block for as long as the network needs. On one machine a large payload may stay in its sender's memory.
"""

from __future__ import annotations

import enum
import itertools
import math
import os
import queue
import socket
import ssl
import statistics
import struct
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.peers import machine, memory
from lightning_decgan.peers.members import ENDED

# The fields of a Frame in this order, the size of its payload, and where in an accompanying file that begins, or -1.
_HEADER = struct.Struct("!BxHiiIQdQq")
_SMALL_BYTES = 1 << 16  # payloads up to here leave in one piece with their header
_CHUNK_BYTES = 1 << 16  # a large payload on its way shows every so many bytes that the other end lives
_LEAVING_SECONDS = 2.0  # for the receiving thread to notice that the connection is closed
_PAYLOAD_BYTES = 1 << 40  # the largest payload of a worker; of a stranger it is _SMALL_BYTES
_MEASURED = 3  # last measurements that count, so that one pause changes nothing
_ANSWER_SECONDS = 60.0  # after a large message has left: its end is still on the way, and then it has to be read
_COMPUTING = 0.1  # of a core; each thread that waits for the interpreter of a process that hangs takes 0.002


class Kind(enum.IntEnum):
    """What a frame is."""

    HELLO = 1  #: who dials, and what for: the first frame of a connection
    WELCOME = 2  #: the answer to it; later: the sender has connected with all whom it can reach
    MEMBERS = 3  #: a new list of members
    REPORT = 4  #: a worker is gone, or cannot be reached: for whoever writes the next list
    DIAL = 5  #: please connect to the sender, who cannot connect to you; or the answer that this has failed too
    PING = 6  #: are you there?
    PONG = 7  #: yes
    REACHES = 8  #: can you reach that worker?
    GOODBYE = 9  #: the sender leaves
    FAILED = 10  #: the sender's own code has failed; everybody ends
    SWAP = 11  #: a snapshot for a round of gossip
    REFUSAL = 12  #: the sender takes no part in that round with you
    SHARE = 13  #: what the sender brings to a collective
    RESULT = 14  #: what came out of a collective that the receiver has not finished
    MESSAGE = 15  #: for torch.distributed's send and recv
    STORED = 16  #: a key and its value, which all keep: of torch.distributed's store, say
    READ = 17  #: a payload in the receiver's memory is no longer needed
    ABOUT = 18  #: what do you say of yourself? Somebody who has lost a worker may ask, and says who it is
    ENTER = 19  #: what a guest and the first member say to each other
    PIECE = 20  #: a part of a file, or the answer that it has arrived
    BACKGROUND_SHARE = 21  #: as SHARE, of a collective that goes on beside the training
    BACKGROUND_RESULT = 22  #: as RESULT, of such a collective


_MEASURED_KINDS = (Kind.SWAP, Kind.PING)  # others share the line with what goes to everybody else


class Frame(NamedTuple):
    """The header of a frame.

    Attributes:
        kind: what it is.
        part: depends on the kind; in a DIAL, REACHES, ABOUT or PIECE, 1 marks the answer.
        source: the worker that sent it.
        target: the worker that it is for; others pass it on.
        members: number of the list of members by which the receiver was chosen; of a SWAP its version (`swaps.py`); of
            a RESULT the number of the next exchange.
        number: of the round, the collective or the question.
        value: a number that travels with it.
    """

    kind: Kind
    part: int = 0
    source: int = -1
    target: int = -1
    members: int = 0
    number: int = 0
    value: float = 0.0


class Speed(NamedTuple):
    """How fast a connection is.

    Attributes:
        bytes_a_second: of large payloads that arrive.
        latency_seconds: one way.
    """

    bytes_a_second: float
    latency_seconds: float


class ProtocolError(ConnectionError):
    """Bytes that no worker of this run sends."""


def write_frame(
    stream: socket.socket, frame: Frame, payload: Tensor | bytes = b"", heard: Callable[[], None] = lambda: None
) -> None:
    """Send a frame; blocks until the system has taken all of it.

    `heard` is called whenever the other end has taken a part of a large payload.
    """
    view = memoryview(payload) if isinstance(payload, bytes) else payload.numpy().data
    header = _HEADER.pack(*frame, len(view), -1)
    if len(view) <= _SMALL_BYTES:
        stream.sendall(header + view)
    else:
        stream.sendall(header)
        for begin in range(0, len(view), _CHUNK_BYTES):
            stream.sendall(view[begin : begin + _CHUNK_BYTES])
            heard()


def read_frame(
    stream: socket.socket,
    most_bytes: int = _SMALL_BYTES,
    heard: Callable[[], None] = lambda: None,
    when_read: Callable[[], Callable[[], object]] | None = None,
) -> tuple[Frame, Tensor]:
    """Receive a frame and its payload (`uint8`); one above `most_bytes` is refused before memory is taken.

    `heard` is called whenever something has arrived. `when_read` is called for a payload in the sender's memory, and
    returns what to call when that is no longer needed; without it, there must be no such payload.
    """
    header, begin, files = bytearray(_HEADER.size), b"", list[int]()
    if when_read is not None:  # a file may come with it
        begin, files, _, _ = socket.recv_fds(stream, len(header), 1)
        header[: len(begin)] = begin
        if begin:
            heard()
    _fill(stream, memoryview(header)[len(begin) :], heard)
    kind, *fields, size, start = _HEADER.unpack(header)
    if kind not in Kind.__members__.values():
        raise ProtocolError(f"a frame of unknown kind {kind}")
    if size > most_bytes:
        raise ProtocolError(f"a {Kind(kind).name} frame announces {size} bytes; at most {most_bytes} are expected")
    if start >= 0:
        if when_read is None or not files:
            raise ProtocolError(f"a {Kind(kind).name} frame without its payload")
        payload = memory.read_in_place(files[0], start, size, when_read())
    else:
        payload = memory.take(size) if size > _SMALL_BYTES else torch.empty(size, dtype=torch.uint8)
        _fill(stream, payload.numpy().data, heard)
    return Frame(Kind(kind), *fields), payload


def _fill(stream: socket.socket, view: memoryview, heard: Callable[[], None]) -> None:
    flags = 0 if isinstance(stream, ssl.SSLSocket) else socket.MSG_WAITALL
    while view:
        count = stream.recv_into(view[:_CHUNK_BYTES], 0, flags)
        if not count:
            raise ConnectionResetError("it closed the connection")
        heard()
        view = view[count:]


class Connection:
    """Frames to and from one worker.

    Args:
        worker: at the other end.
        incoming: where its frames arrive.
        outgoing: where ours leave: the same socket or, since a TLS stream serves one thread, another one.
        on_frame: called with each frame and payload, on the receiving thread.
        on_end: called once, on the receiving thread, when the connection has ended.
        on_sent: called when a payload may change again: it has left, or a receiver who read it in place has done so.

    Attributes:
        heard: `time.monotonic()` of the last sign of life.
        ended: why the connection is no more; empty while it is.
        shares_memory: whether both ends are on one machine, and one user's.
        measured: when its speed was last measured on purpose; infinite: this is going on.
        latencies: the last measured, one way, in seconds.
    """

    def __init__(
        self,
        worker: int,
        incoming: socket.socket,
        outgoing: socket.socket,
        on_frame: Callable[[Frame, Tensor], None],
        on_end: Callable[[Connection], None],
        on_sent: Callable[[], None],
    ) -> None:
        self.worker, self.heard, self.ended = worker, time.monotonic(), ""
        self.measured = -math.inf
        self.latencies, self._rates = deque[float](maxlen=_MEASURED), deque[float](maxlen=_MEASURED)
        self._receiving_since = self._sending_since = math.inf  # infinite: no frame is on its way
        self._answered_by = -math.inf  # until then the other end may be reading a large message
        self._cpu_seconds = math.inf  # that the other end has taken; infinite: nobody has looked yet
        self._looked = 0.0  # when that was
        self._incoming, self._outgoing = incoming, outgoing
        self._on_frame, self._on_end, self._on_sent = on_frame, on_end, on_sent
        self._queue: queue.SimpleQueue[tuple[Frame, Tensor | bytes, threading.Event] | None] = queue.SimpleQueue()
        self._closing = threading.Lock()  # the first reason to close counts
        self.shares_memory = incoming.family == socket.AF_UNIX
        # Payloads that the other end reads in this worker's memory, in the order in which they left.
        self._lent: dict[int, tuple[Tensor | bytes, threading.Event]] = {}
        self._sender = threading.Thread(target=self._send, name=f"to worker {worker}", daemon=True)
        closed_in_child.update((incoming, outgoing))
        self._sender.start()
        self._receiver = threading.Thread(target=self._receive, name=f"from worker {worker}", daemon=True)
        self._receiver.start()

    def post(self, frame: Frame, payload: Tensor | bytes = b"") -> threading.Event:
        """Send a frame in the background; the payload must not change until the event is set."""
        sent = threading.Event()
        self._queue.put((frame, payload, sent))
        if self.ended:  # nobody takes it from the queue any more
            sent.set()
        return sent

    @property
    def speed(self) -> Speed | None:
        """How fast it is; None: not known yet."""
        if not self._rates or len(self.latencies) < _MEASURED:
            return None
        return Speed(statistics.median(self._rates), min(self.latencies))  # whatever is in the way adds to a latency

    @property
    def is_busy(self) -> bool:
        """Whether a message has been on its way for more than a second, in either direction: a large one."""
        now = time.monotonic()
        return now - min(self._receiving_since, self._sending_since) > 1.0 or now < self._answered_by

    def has_computed(self) -> bool:
        """Whether the process at the other end, if it is on this machine, has been computing since the last call."""
        before, since, self._looked = self._cpu_seconds, self._looked, time.monotonic()
        with suppress(OSError):  # it has ended
            self._cpu_seconds = machine.cpu_seconds(self._incoming)
        return self._cpu_seconds - before > _COMPUTING * (self._looked - since)

    def finish(self, seconds: float) -> None:
        """Close when everything posted has left, or after so many seconds."""
        self._queue.put(None)
        self._sender.join(seconds)
        self.close("this worker has left")
        # A thread that is in torch's C++ code when Python ends would abort the process.
        self._receiver.join(_LEAVING_SECONDS)

    def close(self, reason: str) -> None:
        """End the connection at once."""
        with self._closing:
            if self.ended:
                return
            self.ended = reason
        for stream in (self._incoming, self._outgoing):
            with suppress(OSError):  # the other end may have been faster
                # Of the plain socket: a thread may be inside the TLS stream, which is not to be touched.
                socket.socket.shutdown(stream, socket.SHUT_RDWR)
        self._queue.put(None)

    def _send(self) -> None:
        lent = itertools.count()
        try:
            while (item := self._queue.get()) is not None:
                frame, payload, sent = item
                is_large = len(payload) > _SMALL_BYTES
                place = memory.file_and_offset(payload) if is_large and self.shares_memory else None
                if place is not None:
                    file, start = place
                    self._lent[next(lent)] = payload, sent
                    socket.send_fds(self._outgoing, [_HEADER.pack(*frame, len(payload), start)], [file])
                    continue
                self._sending_since = time.monotonic()
                try:
                    write_frame(self._outgoing, frame, payload, heard=self._hear_progress)
                finally:
                    if (now := time.monotonic()) - self._sending_since > 1.0:
                        self._answered_by = now + _ANSWER_SECONDS
                    self._sending_since = math.inf
                    sent.set()  # if it failed as well: nobody reads the payload any more
                self._on_sent()
        except Exception as error:  # whatever it is, the others must not wait for this connection
            self._fail(error)
        self.close("this worker has left")  # before the queue is emptied: `post` looks whether this has ended
        while not self._queue.empty():
            if (item := self._queue.get()) is not None:
                item[2].set()
        for _, sent in list(self._lent.values()):
            sent.set()

    def _receive(self) -> None:
        answers = (partial(self.post, Frame(Kind.READ, number=number)) for number in itertools.count())
        when_read = answers.__next__ if self.shares_memory else None
        try:
            while True:
                self._receiving_since = math.inf
                frame, payload = read_frame(self._incoming, _PAYLOAD_BYTES, self._hear_a_part, when_read)
                if len(payload) > _SMALL_BYTES and frame.kind in _MEASURED_KINDS:
                    self._rates.append(len(payload) / max(time.monotonic() - self._receiving_since, 1e-6))
                if frame.kind == Kind.READ:
                    self._lent.pop(frame.number)[1].set()
                    self._on_sent()
                else:
                    self._on_frame(frame, payload)
                del payload  # or it would stay in use until the next one arrives
        except Exception as error:
            self._fail(error)
        self._sender.join()  # which sets the events of all that was posted, before anybody looks at them
        self._on_end(self)
        for stream in {self._incoming, self._outgoing}:
            socket.socket.close(stream)

    def _fail(self, error: Exception) -> None:
        has_ended = isinstance(error, (ConnectionResetError, ssl.SSLEOFError, BrokenPipeError))
        self.close(ENDED if has_ended else f"the connection failed ({error!r})")

    def _hear_progress(self) -> None:
        """A part of a large message has left. At first only the system's buffer takes it, also for the dead."""
        if time.monotonic() - self._sending_since > 1.0:
            self.heard = time.monotonic()

    def _hear_a_part(self) -> None:
        self.heard = time.monotonic()
        self._receiving_since = min(self._receiving_since, self.heard)


closed_in_child: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""Sockets that a forked child closes, or they would outlive its parent."""


def _close_in_child() -> None:
    for stream in list(closed_in_child):
        socket.socket.close(stream)


os.register_at_fork(after_in_child=_close_in_child)
