"""The first words between two workers: who calls, and what for. Strangers hear nothing.

On one machine a call is a Unix socket. Between machines it is two TLS streams, one for each direction, because a TLS
stream serves one thread at a time.
"""

from __future__ import annotations

import collections
import ipaddress
import json
import logging
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from lightning_decgan.peers import machine
from lightning_decgan.peers.connection import Frame, Kind, ProtocolError, closed_in_child, read_frame, write_frame
from lightning_decgan.peers.members import Card, PeerError

_log = logging.getLogger("lightning_decgan")

VERSION = 9
"""Of the protocol."""

DIAL_SECONDS = 4.0
"""To reach another worker whose address is known."""

_GREETING_SECONDS = 10.0  # that somebody who has connected may take to show who it is
_ANSWER_BYTES = 1 << 26
_MOST_STRANGERS = 32  # connections that have not shown yet who they are
_FEW_STRANGERS = 4  # of one address, which may be workers that call at the same time
# A handshake takes milliseconds of the processor. So an address may fail 100 times, and then ten times a second.
_PENALTY_SECONDS, _MOST_PENALTY_SECONDS = 0.1, 10.0
_MOST_PENALTIES = 1024  # addresses that are remembered
_RETRY_SECONDS = 0.05


class Line(NamedTuple):
    """Both directions of a call; on one machine they are the same socket."""

    incoming: socket.socket
    outgoing: socket.socket

    def set_timeout(self, seconds: float | None) -> None:
        """How long each end may take to read or write something."""
        for stream in self:
            stream.settimeout(seconds)

    def close(self) -> None:
        """End the call."""
        for stream in self:
            stream.close()


def call(
    card: Card,
    run: str,
    tls: ssl.SSLContext | None,
    hello: dict[str, Any],
    patience: float = DIAL_SECONDS,
    ring_seconds: float = DIAL_SECONDS,
) -> tuple[Line, dict[str, Any]]:
    """Greet a worker, and hear its answer; raises an OSError if it cannot be reached.

    Its machine has `ring_seconds` to take the call, and the worker `patience` to answer. A `"card"` in the greeting
    that has no address gets the one that this machine has on the way.
    """
    streams: dict[str, socket.socket] = {}
    try:
        if card.socket_name and card.machine in ("", machine.name()):
            try:
                streams["both"] = machine.call(run, card.socket_name, DIAL_SECONDS)
            except OSError:
                if card.machine or not card.address:
                    raise
        if not streams:
            if tls is None or not card.address:
                raise ConnectionRefusedError("it can only be reached on its own machine")
            for direction in ("in", "out"):
                streams[direction] = connect(card, tls, DIAL_SECONDS, DIAL_SECONDS if streams else ring_seconds)
            if "card" in hello:
                address = hello["card"]["address"] or streams["in"].getsockname()[0]
                hello = {**hello, "card": {**hello["card"], "address": address}}
        hello = {**hello, "version": VERSION, "to": card.socket_name, "pair": secrets.token_hex(8)}
        for direction, stream in streams.items():
            write_frame(stream, Frame(Kind.HELLO), json.dumps({**hello, "direction": direction}).encode())
        line = Line(streams.get("in", stream), streams.get("out", stream))
        line.set_timeout(patience)
        frame, payload = read_frame(line.incoming, _ANSWER_BYTES)
        if frame.kind is not Kind.WELCOME:
            raise ProtocolError(f"it answered a greeting with {frame.kind.name}")
        line.set_timeout(None)
        return line, json.loads(payload.numpy().tobytes() or b"{}")
    except BaseException:
        for stream in streams.values():
            stream.close()
        raise


def connect(card: Card, tls: ssl.SSLContext, seconds: float, ring_seconds: float) -> socket.socket:
    """An encrypted stream to a worker on another machine."""
    try:
        stream = socket.create_connection((card.address, card.port), ring_seconds)
    except UnicodeError as error:  # two dots in a row, say: Python does not even ask for such a name
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    try:
        stream.settimeout(seconds)  # the worker may be busy, though its machine has answered
        _tune(stream)
        return tls.wrap_socket(stream)
    except OSError as error:
        stream.close()
        # It ends, or has too many callers; that says nothing of its key. Pythons differ in what they raise.
        if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
            raise ConnectionResetError("it closed the connection") from error
        raise


class Reception:
    """Answers calls, each on a thread of its own; `workers` may call at the same time, with two streams each.

    `answer` is called with the line and the caller's greeting; it returns whether the line is in use from now on.
    """

    def __init__(
        self,
        listeners: list[socket.socket],
        tls: ssl.SSLContext | None,
        answer: Callable[[Line, dict[str, Any]], bool],
        workers: int = 1,
    ) -> None:
        self._most_strangers = max(_MOST_STRANGERS, 2 * workers)
        self._listeners, self._tls, self._answer = listeners, tls, answer
        self._lock = threading.Lock()
        self._strangers: collections.deque[tuple[str, socket.socket]] = collections.deque()
        self._penalties: dict[str, float] = {}  # by address: when its failed calls are forgiven
        self._halves: dict[str, tuple[str, socket.socket, float]] = {}  # calls whose other stream has yet to arrive
        closed_in_child.update(listeners)
        self._threads = [
            threading.Thread(target=self._accept, args=(listener,), name="listener", daemon=True)
            for listener in listeners
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Answer no more calls; others can listen at the same places then."""
        for listener in self._listeners:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # which ends the thread that accepts
            listener.close()
        for thread in self._threads:  # until then the port is taken
            thread.join(1.0)

    def _accept(self, listener: socket.socket) -> None:
        while listener.fileno() >= 0:  # until it is closed
            try:
                stream, address = listener.accept()
            except OSError:
                time.sleep(_RETRY_SECONDS)  # closed, or this process has no descriptors left for now
                continue
            origin = _network(address[0]) if isinstance(address, tuple) else ""
            if self._penalties.get(origin, 0.0) > time.monotonic() + _MOST_PENALTY_SECONDS:
                stream.close()
                continue
            try:
                if listener.family != socket.AF_UNIX:
                    assert self._tls is not None
                    _tune(stream)
                    stream = self._tls.wrap_socket(stream, server_side=True, do_handshake_on_connect=False)
            except OSError:
                stream.close()  # whoever called is gone again
                continue
            with self._lock:
                if len(self._strangers) >= self._most_strangers:
                    # The oldest, and if one address has many, the oldest of these: a flood keeps no other one out.
                    (most, count), *_ = collections.Counter(origin for origin, _ in self._strangers).most_common(1)
                    oldest = next(entry for entry in self._strangers if entry[0] == most or count <= _FEW_STRANGERS)
                    self._strangers.remove(oldest)
                    with suppress(OSError):
                        socket.socket.shutdown(oldest[1], socket.SHUT_RDWR)
                self._strangers.append((origin, stream))
            try:
                threading.Thread(target=self._greet, args=(origin, stream), name="greeting", daemon=True).start()
            except RuntimeError:  # this process may have no more threads for now; later callers are to be heard
                self._forget_stranger(origin, stream)
                stream.close()

    def _greet(self, origin: str, stream: socket.socket) -> None:
        """Learn who has connected, and what for; whoever is no worker of this run is cut off."""
        line: Line | None = Line(stream, stream)  # to be closed in the end
        is_stranger = True
        try:
            stream.settimeout(_GREETING_SECONDS)
            if isinstance(stream, ssl.SSLSocket):
                stream.do_handshake()
            else:
                machine.check_user(stream)
            is_stranger = False  # it knows the key, even if it only looks whether somebody is here
            frame, payload = read_frame(stream, _ANSWER_BYTES)
            if frame.kind is not Kind.HELLO:
                raise ProtocolError("it did not greet")
            self._forget_stranger(origin, stream)
            hello = json.loads(payload.numpy().tobytes())
            line = self._complete(stream, hello)
            if line is not None and self._answer(line, hello):
                line = None
        except (OSError, ValueError, LookupError, TypeError, PeerError) as error:
            _log.debug("a connection from %s was refused: %s", origin or "this machine", error)
        finally:
            if is_stranger and origin:  # callers on this machine have no address that tells them apart
                self._penalize(origin)
            self._forget_stranger(origin, stream)
            if line is not None:
                line.close()

    def _penalize(self, origin: str) -> None:
        with self._lock:
            self._penalties[origin] = max(self._penalties.pop(origin, 0.0), time.monotonic()) + _PENALTY_SECONDS
            if len(self._penalties) > _MOST_PENALTIES:
                del self._penalties[next(iter(self._penalties))]  # whose last failure is the oldest

    def _forget_stranger(self, origin: str, stream: socket.socket) -> None:
        with self._lock, suppress(ValueError):
            self._strangers.remove((origin, stream))

    def _complete(self, stream: socket.socket, hello: dict[str, Any]) -> Line | None:
        """Put the two streams of a call together; None: the other one has yet to arrive."""
        direction, streams = hello["direction"], {hello["direction"]: stream}
        if direction != "both":
            with self._lock:
                other = self._halves.pop(hello["pair"], None)
                if other is None:
                    now = time.monotonic()
                    for pair, (_, half, began) in list(self._halves.items()):
                        if now - began > _GREETING_SECONDS:
                            del self._halves[pair]
                            half.close()
                    self._halves[hello["pair"]] = (direction, stream, now)
                    return None
            streams[other[0]] = other[1]
        return Line(streams.get("out", stream), streams.get("in", stream))  # "in" is where the other end reads


def _network(address: str) -> str:
    """Whose address it is: by IPv6 one machine has 2^64 of them."""
    found = ipaddress.ip_address(address)
    is_one_of_many = isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped is None
    return str(int(found) >> 64) if is_one_of_many else address


def _tune(stream: socket.socket) -> None:
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # Routers forget connections that are silent for minutes, and most pairs say nothing between two evaluations.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):  # macOS gives it another name
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30)
