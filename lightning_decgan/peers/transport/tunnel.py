"""Carries messages between two workers that have no direct link. It is a state machine with no socket or thread.

A message is cut into numbered pieces, which other workers pass on. They may drop a piece: when their queue is full, or
when one of their links breaks. So the sender keeps each piece until the receiver has acknowledged it, and sends again
from the first one that is missing (go-back-N). Messages therefore arrive once, whole, and in order within each lane.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from lightning_decgan.peers.transport.link import NOTHING, Admit, Arriving, Head, Lane
from lightning_decgan.peers.transport.speed import Speedometer

PIECE_BYTES = 1 << 16


@dataclass
class _Message:
    """A message that is being cut into pieces."""

    head: Head
    body: np.ndarray
    sent: threading.Event = field(default_factory=threading.Event)
    done_bytes: int = 0
    began: float | None = None  # when the first piece was sent


class _Piece(NamedTuple):
    """An unacknowledged piece. On a message's last piece, `completes` holds the message's size and start time."""

    fields: Head
    body: np.ndarray
    completes: tuple[int, float] | None


@dataclass
class _Stream:
    """One lane of a tunnel, in both directions."""

    waiting: deque[_Message] = field(default_factory=deque)  # the messages whose last piece has not been sent yet
    in_flight: deque[_Piece] = field(default_factory=deque)
    first: int = 0  # the number of the first piece in flight
    attempt: int = 0  # how often this end has resent the pieces in flight
    expected: int = 0  # the number of the next piece from the other end
    arriving: Arriving | None = None


class Tunnel:
    """One end of a tunnel.

    Args:
        send: sends a head and a body towards the other end, in the given lane. Delivery is not guaranteed.
        has_room: returns whether a lane may have more pieces in flight. One piece is always allowed.
        admit: returns the memory for an arriving message, or None to skip that message.
    """

    def __init__(
        self, send: Callable[[Head, np.ndarray, Lane], None], has_room: Callable[[Lane], bool], admit: Admit
    ) -> None:
        self._send, self._has_room, self._admit = send, has_room, admit
        self._streams = [_Stream() for _ in Lane]
        self.speedometer = Speedometer()

    @property
    def is_busy(self) -> bool:
        """Whether a large message is in transit, in either direction."""
        return any(stream.in_flight or stream.arriving for stream in self._streams[Lane.SWAPS :])

    def pieces_in_flight(self, lane: Lane) -> int:
        """Return how many pieces of a lane the other end has not acknowledged."""
        return len(self._streams[lane].in_flight)

    def post(self, head: Head, body: np.ndarray, lane: Lane, sent: threading.Event) -> None:
        """Send a message. The body must not change until `sent` is set."""
        self._streams[lane].waiting.append(_Message(head, body, sent))
        self._send_more(lane)

    def receive(self, fields: Head, body: np.ndarray) -> tuple[Head, np.ndarray] | None:
        """Handle a piece or an acknowledgement. Returns a message's head and body if this piece completes it."""
        lane = Lane(fields["lane"])
        stream = self._streams[lane]
        if "expected" in fields:
            self._hear_acknowledgement(lane, fields["expected"], fields["missed"])
            return None
        if fields["first"] > stream.expected:  # the sender has dropped its unacknowledged pieces
            stream.expected, stream.arriving = fields["first"], None
        # A gap is reported with the attempt in which it was seen, so that the sender goes back only once for it.
        missed = fields["attempt"] if fields["number"] > stream.expected else None
        is_next = fields["number"] == stream.expected and "size" in fields  # the requests of `tick` have no size
        if is_next:
            stream.expected += 1
        # Control messages are many and small, so `tick` requests one acknowledgement for all.
        if not is_next or lane != Lane.CONTROL:
            self._send({"lane": lane, "expected": stream.expected, "missed": missed}, NOTHING, Lane.CONTROL)
        return _put_together(stream, fields, body, self._admit) if is_next else None

    def tick(self) -> None:
        """Request an acknowledgement, queued behind the pieces in flight. Call this about twice a second."""
        for lane, stream in zip(Lane, self._streams, strict=True):
            if stream.in_flight:
                self._transmit(lane, {"number": stream.first + len(stream.in_flight)}, NOTHING)

    def go_back(self, lane: Lane) -> None:
        """Send all pieces in flight again, and then as many new ones as there is room for."""
        stream = self._streams[lane]
        stream.attempt += 1
        for piece in stream.in_flight:
            self._transmit(lane, piece.fields, piece.body)
        self._send_more(lane)

    def drop_outgoing(self) -> None:
        """Drop all undelivered messages, because the other worker is gone. If it returns, later messages arrive."""
        for stream in self._streams:
            # The gap in the numbers makes the receiver discard a partial message.
            gap = 1 if stream.waiting else 0
            stream.first += len(stream.in_flight) + gap
            stream.in_flight.clear()
            while stream.waiting:
                stream.waiting.popleft().sent.set()

    def _send_more(self, lane: Lane) -> None:
        stream = self._streams[lane]
        while stream.waiting and (not stream.in_flight or self._has_room(lane)):
            message = stream.waiting[0]
            fields: Head = {"number": stream.first + len(stream.in_flight), "size": len(message.body)}
            if message.began is None:
                fields["head"] = message.head
                message.began = time.perf_counter()
            body = message.body[message.done_bytes :][:PIECE_BYTES].copy()
            message.done_bytes += len(body)
            is_last = message.done_bytes == len(message.body)
            completes = (len(message.body), message.began) if is_last else None
            stream.in_flight.append(_Piece(fields, body, completes))
            self._transmit(lane, fields, body)
            if is_last:
                stream.waiting.popleft().sent.set()

    def _transmit(self, lane: Lane, fields: Head, body: np.ndarray) -> None:
        stream = self._streams[lane]
        self._send(fields | {"lane": lane, "first": stream.first, "attempt": stream.attempt}, body, lane)

    def _hear_acknowledgement(self, lane: Lane, expected: int, missed: int | None) -> None:
        stream, latencies = self._streams[lane], self.speedometer.latencies
        while stream.in_flight and stream.first < expected:
            stream.first += 1
            if (completes := stream.in_flight.popleft().completes) and lane == Lane.SWAPS:
                # The time includes queueing at the relays, so a congested hub counts as low bandwidth.
                size_bytes, began = completes
                seconds = time.perf_counter() - began
                round_trip_seconds = 2 * min(latencies, default=0.0)
                self.speedometer.count(size_bytes, seconds - round_trip_seconds)
        if missed == stream.attempt:
            self.go_back(lane)
        else:
            self._send_more(lane)


def _put_together(stream: _Stream, fields: Head, piece: np.ndarray, admit: Admit) -> tuple[Head, np.ndarray] | None:
    """Add a piece to the arriving message, and return the message's head and body if it is now complete."""
    if "head" in fields:
        stream.arriving = Arriving(fields["head"], fields["size"], admit(fields["head"], fields["size"]))
    message = stream.arriving
    assert message is not None
    message.add(piece.data)
    if message.done_bytes < message.size_bytes:
        return None
    stream.arriving = None
    return None if message.body is None else (message.head, message.body)
