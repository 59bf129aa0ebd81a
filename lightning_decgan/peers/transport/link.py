"""One connection to one worker. Messages are sent in frames, the urgent ones first, and are delivered whole.

A message has a JSON head and a body of bytes. There are three priorities, called lanes, and each keeps its messages in
order. A frame is sent only when all more urgent lanes are empty, so a copy for a joining worker or an average never
holds up gossip. All heads are compressed as one deflate stream: each repeats most of an earlier one, and uncompressed
heartbeats would saturate a slow connection. On a lossy line a link may get further connections (`stripes.py`).
"""

from __future__ import annotations

import asyncio
import enum
import json
import struct
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import numpy as np

from lightning_decgan.peers.membership.tables import TableStream
from lightning_decgan.peers.transport import stripes
from lightning_decgan.peers.transport.speed import LEAST_TIMED_BYTES, MOST_TIMED_BYTES, Speedometer
from lightning_decgan.peers.transport.tcp import Flow

Head = dict[str, Any]
NOTHING = np.empty(0, np.uint8)
"""The body of a message that has only a head."""

Admit = Callable[[Head, int], np.ndarray | None]
"""Gets a message's head and the size of its body, and returns the memory for the body, or None to skip the message."""

MOST_HEAD_BYTES = 1 << 26
"""The size limit of a head. `limits.py` has those of bodies."""

TRANSIT_BYTES = 512
"""Python's approximate overhead for a queued message, beyond its head and body."""

PASSED_ON_BYTES = 1 << 22
"""How many bytes of relayed messages may be queued in one lane of a link."""

_FRAME = struct.Struct("!BIIQ")  # the lane, and the sizes of the head, this piece of the body, and the whole body
_LANE_VALUES = 4  # the lane's byte also holds the number of the stripe that has the piece, times this
_POLL_SECONDS = 0.005  # the pause while no stripe has room
_PIECE_BYTES, _LOCAL_PIECE_BYTES = 1 << 16, 1 << 20  # a remote piece takes 50 ms at 10 Mbit/s
_MOST_GREETING_BYTES = 1 << 24  # a greeting holds the whole membership table
_WINDOW_BITS = 15  # the compressor remembers 32 kB of earlier heads


class Lane(enum.IntEnum):
    """How urgent a message is."""

    CONTROL = 0
    SWAPS = 1
    BULK = 2


@dataclass
class _Transit:
    """A message that is queued or partly sent."""

    head: bytes
    body: np.ndarray
    sent: threading.Event | None = None
    passed_on_bytes: int = 0  # the memory that the message takes, if it is relayed for another worker
    done_bytes: int = 0


@dataclass
class Arriving:
    """A message that is partly received. If it was refused, it has no `body`, and its bytes are only counted."""

    head: Head
    size_bytes: int
    body: np.ndarray | None
    done_bytes: int = 0
    began: float = 0.0

    def add(self, piece: bytes | memoryview) -> None:
        """Append the next bytes of the body."""
        start, self.done_bytes = self.done_bytes, self.done_bytes + len(piece)
        if self.done_bytes > self.size_bytes:
            raise ValueError(f"a message has {self.done_bytes:,} bytes or more, and has announced {self.size_bytes:,}")
        if self.body is not None and piece:
            self.body.data[start : self.done_bytes] = piece


class Link:
    """Sends messages to one worker and receives its messages. Call all methods on the event loop's thread.

    Attributes:
        name: the ID (`Row.name`) of the worker at the other end.
        is_caller: whether this end opened the connection.
        is_local: whether both ends are on one machine.
        opened, heard: the `time.perf_counter()` of the handshake, and of the last bytes that arrived.
        speedometer: measures the messages that arrive.
        tables: encodes and decodes the membership tables that the two ends send each other.
        on_sent: a callback that runs whenever the `sent` event of a message has been set.
        on_frame: a callback that gets the size of each frame that is sent.
        flow: the TCP connection, if it leads to another machine.
        open_stripes: at the caller's end, opens the link's further connections.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_caller: bool, flow: Flow | None = None
    ) -> None:
        self.name, self.is_caller, self.is_local = 0, is_caller, False
        self.opened = self.heard = time.perf_counter()
        self.speedometer, self.tables = Speedometer(), TableStream()
        self.writer, self._reader = writer, reader
        self.flow, self._stripes = flow, stripes.Stripes()
        self.open_stripes: Callable[[Link], Coroutine[Any, Any, None]] | None = None
        self._has_wanted_stripes = False
        if flow:  # TLS has a buffer of its own, in which no urgent message could overtake half a megabyte
            writer.transport.set_write_buffer_limits(_PIECE_BYTES)
        self._passed_on_bytes = [0 for _ in Lane]
        self._deflater = zlib.compressobj(level=6, wbits=-_WINDOW_BITS)
        self._inflater = zlib.decompressobj(-_WINDOW_BITS)
        self._outgoing = [deque[_Transit]() for _ in Lane]
        self._incoming: dict[int, Arriving] = {}  # the partly received message of each lane
        self._has_work, self._is_closing = asyncio.Event(), False
        self.on_sent: Callable[[], None] = lambda: None
        self.on_frame: Callable[[int], None] = lambda size_bytes: None
        self._sender = asyncio.create_task(self._send())

    @property
    def is_busy(self) -> bool:
        """Whether a large message is in transit, in either direction."""
        return bool(self._incoming) or any(self._outgoing[Lane.SWAPS :])

    @property
    def backlog(self) -> int:
        """The number of this worker's own control messages that are still queued."""
        waiting = [*self._outgoing[Lane.CONTROL]]  # a copy, as the event loop changes the queue without any lock
        return sum(not message.passed_on_bytes for message in waiting)

    def post(
        self, head: Head, body: np.ndarray = NOTHING, lane: Lane = Lane.CONTROL, sent: threading.Event | None = None
    ) -> None:
        """Queue a message. The body must not change until `sent` is set, which also happens if the link ends."""
        self._enqueue(_Transit(json.dumps(head).encode(), body, sent), lane)

    def pass_on(self, head: Head, body: np.ndarray, lane: Lane) -> None:
        """Relay another worker's message, or drop it if too many relayed bytes are queued. Its sender will retry."""
        if self._passed_on_bytes[lane] < PASSED_ON_BYTES:
            text = json.dumps(head).encode()
            self._enqueue(_Transit(text, body, passed_on_bytes=len(text) + len(body) + TRANSIT_BYTES), lane)

    def _enqueue(self, message: _Transit, lane: Lane) -> None:
        self._outgoing[lane].append(message)
        self._passed_on_bytes[lane] += message.passed_on_bytes
        self._has_work.set()
        if self._is_closing:  # a closing link sends only control messages, and none once its task has ended
            self._drop(Lane.CONTROL if self._sender.done() else Lane.SWAPS)

    async def receive(self, admit: Admit | None = None) -> tuple[Head, np.ndarray]:
        """Return the next complete message that `admit` accepts. Without `admit` it is a greeting, which has no body.

        Raises an OSError, EOFError or ValueError when the link ends.
        """
        try:
            while True:
                head, body = await self._receive(admit)
                if head == {"stripe": "wanted"}:
                    self._want_stripes()
                elif head.keys() == {"stripe"}:
                    self._stripes.use(head["stripe"])
                else:
                    return head, body
        except BaseException:
            self._stripes.abort()
            raise

    async def _receive(self, admit: Admit | None) -> tuple[Head, np.ndarray]:
        most_head_bytes = MOST_HEAD_BYTES if admit else _MOST_GREETING_BYTES
        while True:
            lane, head_bytes, piece_bytes, body_bytes = _FRAME.unpack(await self._reader.readexactly(_FRAME.size))
            source = self._reader
            if stripe := self._stripes.open.get(lane // _LANE_VALUES):
                source, lane = stripe.reader, lane % _LANE_VALUES
            if lane not in tuple(Lane) or head_bytes > most_head_bytes or (body_bytes and not admit):
                raise ValueError(
                    f"a frame announces lane {lane}, and {head_bytes} + {body_bytes} bytes; expected was a head of at"
                    f" most {most_head_bytes} bytes{'' if admit else ' and no body'}"
                )
            if lane not in self._incoming:
                head = self._read_head(await self._reader.readexactly(head_bytes), most_head_bytes)
                # `admit` may wait for a lock while the body arrives, so the clock starts first.
                self._incoming[lane] = Arriving(head, body_bytes, NOTHING, began=time.perf_counter())
                if admit:
                    self._incoming[lane].body = admit(head, body_bytes)
            message = self._incoming[lane]
            end = message.done_bytes + piece_bytes
            while message.done_bytes < end:
                piece = await source.read(end - message.done_bytes)
                if not piece:
                    raise EOFError
                message.add(piece)
                self.heard = time.perf_counter()
            self.heard = time.perf_counter()
            if message.done_bytes == message.size_bytes:
                if lane == Lane.SWAPS:
                    self.speedometer.count(message.done_bytes, self.heard - message.began)
                del self._incoming[lane]
                if message.body is not None:
                    return message.head, message.body

    def _read_head(self, deflated: bytes, most_bytes: int) -> Head:
        try:
            text = self._inflater.decompress(deflated, most_bytes + 1)
        except zlib.error as error:
            raise ValueError(f"a head is damaged: {error}") from error
        if len(text) > most_bytes:
            raise ValueError(f"a head has more than {most_bytes} bytes")
        if not isinstance(head := json.loads(text), dict):
            raise ValueError("a head is no JSON object")
        return head

    def close(self, seconds: float = 0.0) -> None:
        """Close the link. Queued control messages get `seconds` to be sent, and all other messages are dropped."""
        self._is_closing = True
        self._has_work.set()
        self._drop(Lane.SWAPS)
        asyncio.get_running_loop().call_later(seconds, self._abort)

    def _abort(self) -> None:
        self.writer.transport.abort()
        self._stripes.abort()

    def add_stripe(self, number: int, other: Link) -> None:
        """Take over the connection of a new link, which still sends its greeting. Raises a ValueError if it cannot.

        The caller does so first. The listener follows when it has read the greeting, and then both may send pieces.
        """
        if other.flow is None:
            raise ValueError("a connection within one machine cannot be a stripe")
        self._stripes.add(number, stripes.Stripe(other._reader, other.writer, other.flow))
        other._is_closing = True  # this ends its task, and leaves its connection open
        other._has_work.set()
        if not self.is_caller:
            self._stripes.use(number)
            self.post({"stripe": number})

    def _want_stripes(self) -> None:
        """Open stripes, once. A listener asks the caller, as a router may allow calls in one direction only."""
        if self._has_wanted_stripes or not self._stripes.may_grow:
            return
        self._has_wanted_stripes = True
        if self.open_stripes:
            self._opener = asyncio.create_task(self.open_stripes(self))
        else:
            self.post({"stripe": "wanted"})

    async def _send(self) -> None:
        """Send frames from the most urgent lane that has any, until the link is closing and all lanes are empty."""
        try:
            while True:
                lane = next((lane for lane in Lane if self._outgoing[lane]), None)
                if lane is not None:
                    is_striped = lane != Lane.CONTROL and self._stripes.are_in_use
                    if not is_striped:
                        self._send_frame(lane)
                    elif stripe := self._stripes.next_free():
                        self._send_frame(lane, stripe)
                    else:
                        await asyncio.sleep(_POLL_SECONDS)
                    await self.writer.drain()
                elif self._is_closing:
                    break
                else:
                    self._has_work.clear()
                    await self._has_work.wait()
        except OSError:
            self._abort()  # so that `receive` ends too
        finally:
            self._is_closing = True
            self._drop(Lane.CONTROL)

    def _send_frame(self, lane: Lane, stripe: int = 0) -> None:
        message = self._outgoing[lane][0]
        piece_bytes = _LOCAL_PIECE_BYTES if self.is_local else _PIECE_BYTES
        if self.flow:
            piece_bytes = self.flow.frame_bytes
        piece = message.body[message.done_bytes :][: stripes.PIECE_BYTES if stripe else piece_bytes]
        head = b""
        if message.head:
            head = self._deflater.compress(message.head) + self._deflater.flush(zlib.Z_SYNC_FLUSH)
        frame = _FRAME.pack(lane + _LANE_VALUES * stripe, len(head), len(piece), len(message.body)) + head
        # TLS delivers whole records, so the receiver can time a short body only if the body has records of its own.
        is_timed = lane == Lane.SWAPS and LEAST_TIMED_BYTES <= len(message.body) < MOST_TIMED_BYTES
        carrier = self._stripes.open[stripe].writer if stripe else self.writer
        parts = [frame, piece.tobytes()] if is_timed or stripe else [frame + piece.data]
        for writer, part in zip((self.writer, carrier), parts, strict=False):
            if not writer.transport.is_closing():
                writer.write(part)
        self.on_frame(len(frame) + len(piece))
        if self.flow and len(piece) > stripes.PIECE_BYTES:
            self.flow.look()
            if self.flow.frame_bytes != piece_bytes:
                self.flow.keep_unsent_below(self.flow.frame_bytes)
            if self.flow.is_held_back:
                self._want_stripes()
        message.head = b""  # only the first frame carries the head
        message.done_bytes += len(piece)
        if message.done_bytes == len(message.body):
            self._finish(lane)

    def _drop(self, first: Lane) -> None:
        """Drop the queued messages of the lane `first` and of all less urgent lanes."""
        for lane in [*Lane][first:]:
            while self._outgoing[lane]:
                self._finish(lane)

    def _finish(self, lane: Lane) -> None:
        """Remove the first message of a lane, whether it was sent or dropped, and set its `sent` event."""
        message = self._outgoing[lane].popleft()
        self._passed_on_bytes[lane] -= message.passed_on_bytes
        if message.sent is not None:
            message.sent.set()
            self.on_sent()
