"""Opens connections to other workers, and accepts theirs.

A caller without the key learns nothing and costs little. After the handshake of `security.py` the caller sends a
greeting, and the listener answers with its own greeting or with a refusal. A caller's greeting gives its link a
random token. A later call with the same kind of key and that token becomes a stripe of the link (`stripes.py`).
"""

from __future__ import annotations

import asyncio
import collections
import ipaddress
import logging
import os
import secrets
import socket
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

from lightning_decgan.launch.invitation import WrongKey
from lightning_decgan.peers.transport import security, stripes
from lightning_decgan.peers.transport.link import Head, Link
from lightning_decgan.peers.transport.refusals import Refusals
from lightning_decgan.peers.transport.security import Key
from lightning_decgan.peers.transport.tcp import Flow

_log = logging.getLogger("lightning_decgan")

VERSION = 22
"""The version of the protocol."""

CALL_SECONDS = 4.0
"""The timeout for opening a TCP connection. Routers drop connection attempts silently."""

FAILURES = (OSError, EOFError, ValueError, MemoryError)
"""The errors that end a connection attempt or a link: network failures, and bytes that no worker would send."""

_GREETING_SECONDS = 10.0  # the timeout for the handshake and the greeting together
# The same within a machine. Its workers all connect to each other at once, which takes minutes if they share few cores.
_LOCAL_GREETING_SECONDS = 300.0
_MOST_STRANGERS = 64  # limit on callers that have not authenticated yet
# Checking a guessed key takes about 20 ms of CPU time. So an address may fail 30 times, and then once a second.
_MOST_GUESSES, _REMEMBERED_ADDRESSES = 30, 1024
_BUFFER_BYTES, _UNSENT_BYTES = 1 << 21, 1 << 16  # the limits of the receive buffer and of the send buffers
_STRIPES_AT_ONCE = 4  # each handshake takes CPU time, and counts as a guess until it has succeeded
_KEEPALIVE_SECONDS = 30  # idle time after which the system sends a TCP keep-alive


async def call(
    address: str, port: int, kind: Key, key: str, greeting: Head, is_patient: bool = False
) -> tuple[Link, Head]:
    """Connect to an address, prove the key, send a greeting, and return the link and the answer.

    A caller that `is_patient` waits long for its own machine to answer. Raises one of `FAILURES` if any step fails.
    """
    link = await _connect(address, port, kind, key, is_patient)
    try:
        if link.flow:
            token = secrets.token_hex(16)
            greeting = greeting | {"token": token}
            link.open_stripes = partial(_open_stripes, address, port, kind, key, token)
        link.post({**greeting, "version": VERSION})
        async with asyncio.timeout(_greeting_seconds(link.writer, is_patient)):
            answer, _ = await link.receive()
        return link, answer
    except BaseException:
        link.close()
        raise


async def _connect(address: str, port: int, kind: Key, key: str, is_patient: bool = False) -> Link:
    """Connect to an address, and prove the key."""
    try:
        opening = asyncio.open_connection(address, port, limit=_BUFFER_BYTES, happy_eyeballs_delay=0.25)
        seconds = _LOCAL_GREETING_SECONDS if is_patient and address == "127.0.0.1" else CALL_SECONDS
        reader, writer = await asyncio.wait_for(opening, seconds)
    except UnicodeError as error:  # Python does not even look up a malformed name, such as one with two dots in a row
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    try:
        async with asyncio.timeout(_greeting_seconds(writer, is_patient)):
            flow = _configure_socket(writer)
            await security.prove(reader, writer, kind, key)
            return Link(reader, writer, is_caller=True, flow=flow)
    except BaseException:
        writer.transport.abort()
        raise


def _greeting_seconds(writer: asyncio.StreamWriter, is_patient: bool) -> float:
    own_end, other_end = map(writer.get_extra_info, ("sockname", "peername"))
    if other_end is None:  # a dying process has accepted the connection, and reset it at once
        raise ConnectionResetError("the connection was reset before the greeting")
    return _LOCAL_GREETING_SECONDS if is_patient and own_end[0] == other_end[0] else _GREETING_SECONDS


async def _open_stripes(address: str, port: int, kind: Key, key: str, token: str, link: Link) -> None:
    """Give a link its further connections. It goes on without those that cannot be opened."""

    async def open_in_turn(numbers: range) -> None:
        for number in numbers:
            other = None
            try:
                other = await _connect(address, port, kind, key)
                other.post({"version": VERSION, "token": token, "stripe": number})
                _add_stripe(link, number, other)
            except FAILURES as error:
                _log.debug("a stripe was not opened: %r", error)
                if other:
                    other.writer.transport.abort()  # before its greeting leaves
                    other.close()
                return

    _log.info("the link to %s loses packets, so it gets up to %d more connections", address, len(stripes.NUMBERS))
    await asyncio.gather(*(open_in_turn(stripes.NUMBERS[first::_STRIPES_AT_ONCE]) for first in range(_STRIPES_AT_ONCE)))


def _add_stripe(link: Link, number: int, other: Link) -> None:
    """Make a new connection a stripe of a link, with the link's timeout."""
    if link.flow and (option := getattr(socket, "TCP_USER_TIMEOUT", None)):
        end_when_unacknowledged(other.writer, link.flow.socket.getsockopt(socket.IPPROTO_TCP, option) / 1000)
    link.add_stripe(number, other)


class Door:
    """Accepts incoming connections, and checks the callers' keys.

    Args:
        keys: the accepted keys, by kind. The mapping is read again for each connection.
        answer: is called with the link and the greeting of each caller that has proved a key.
        workers: how many workers may connect at the same time.

    Attributes:
        refusals: the refusals to log. Only callers that speak this protocol count, so a port scan leaves none.
    """

    def __init__(self, keys: Mapping[Key, str], answer: Callable[[Link, Head], None], workers: int) -> None:
        self._keys, self._answer = keys, answer
        self._most_strangers = _MOST_STRANGERS + workers
        self.refusals = Refusals()
        # Unauthenticated callers and their networks, oldest first.
        self._strangers: dict[asyncio.StreamWriter, str] = {}
        self._guesses_expire: dict[str, float] = {}  # by network; each guess postpones this time by a second
        self._links = weakref.WeakValueDictionary[tuple[Key, str], Link]()  # by their kind of key and their token

    async def open(self, listener: socket.socket) -> asyncio.Server:
        """Accept connections on this socket until the returned server is closed."""
        _closed_in_child.add(listener)
        return await asyncio.start_server(self._greet, sock=listener, limit=_BUFFER_BYTES, backlog=256)

    async def _greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Check a caller's key and protocol version, and hand its link and greeting to `answer`."""
        link = None
        try:
            origin = self._strangers[writer] = _network(writer.get_extra_info("peername")[0])
            # Drop the oldest caller of the busiest network, so that a flood locks no other network out.
            if len(self._strangers) > self._most_strangers:
                (busiest, _), *_ = collections.Counter(self._strangers.values()).most_common(1)
                oldest = next(stranger for stranger, network in self._strangers.items() if network == busiest)
                del self._strangers[oldest]
                oldest.transport.abort()
            async with asyncio.timeout(_greeting_seconds(writer, is_patient=True)):
                flow = _configure_socket(writer)
                kind = await self._check_key(reader, writer, origin)
                if origin in self._guesses_expire:
                    self._guesses_expire[origin] -= 1.0  # a correct key does not count as a guess
                link = Link(reader, writer, is_caller=False, flow=flow)
                try:
                    greeting, _ = await link.receive()
                except ValueError as error:
                    self.refusals.note(_describe_caller(writer), str(error))
                    raise
            if greeting.get("version") != VERSION:
                versions = f"version {greeting.get('version')} of the protocol, the others version {VERSION}"
                reason = f"it speaks {versions}: install the same lightning_decgan everywhere"
                self.refusals.note(_describe_caller(writer), reason)
                refuse(link, reason)
            elif "stripe" in greeting:
                if (first := self._links.get((kind, str(greeting.get("token"))))) is None:
                    raise ConnectionRefusedError("the caller's token belongs to no link")
                _add_stripe(first, greeting["stripe"], link)
            else:
                if "token" in greeting:
                    self._links[kind, str(greeting.pop("token"))] = link
                self._answer(link, greeting)
        except (*FAILURES, asyncio.CancelledError) as error:
            _log.debug("a call was refused: %r", error)
            if link:
                link.close()
            else:  # the handshake has not got as far as a link
                writer.transport.abort()
        finally:
            self._strangers.pop(writer, None)

    async def _check_key(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, origin: str) -> Key:
        who, has_guessed = _describe_caller(writer), False

        def may_try() -> bool:
            nonlocal has_guessed
            has_guessed = self._may_guess(origin)
            return has_guessed

        try:
            return await security.check(reader, writer, self._keys, may_try)
        except WrongKey:
            if has_guessed:
                self.refusals.note(who, "it has not shown this run's key", has_key=False)
            raise

    def _may_guess(self, origin: str) -> bool:
        """Return whether a network may try another key, and count the guess if it may."""
        now = time.perf_counter()
        expiry = max(self._guesses_expire.pop(origin, now), now)  # reinserting keeps the most recent caller last
        may_guess = expiry < now + _MOST_GUESSES
        self._guesses_expire[origin] = expiry + 1.0 if may_guess else expiry
        if len(self._guesses_expire) > _REMEMBERED_ADDRESSES:
            del self._guesses_expire[next(iter(self._guesses_expire))]
        return may_guess


def refuse(link: Link, reason: str, is_final: bool = True) -> None:
    """Tell a caller why it is refused, and close the link. Unless `is_final`, the caller may retry."""
    link.post({"refusal": reason, "is_final": is_final})
    link.close(CALL_SECONDS)


def end_when_unacknowledged(writer: asyncio.StreamWriter, seconds: float) -> None:
    """Make a connection fail if the other end acknowledges nothing for this long. Only Linux has that option.

    If the path between two workers drops all packets, each still hears of the other through third workers, so neither
    is evicted. TCP by itself would retry for a quarter of an hour before their messages could take another route.
    """
    if option := getattr(socket, "TCP_USER_TIMEOUT", None):
        with suppress(OSError):  # the connection has ended already
            milliseconds = int(min(1000 * seconds, 2**31 - 1))
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, option, milliseconds)


def address_of_caller(writer: asyncio.StreamWriter) -> str:
    """Return the caller's IP address, as this end sees it."""
    return str(writer.get_extra_info("peername")[0]).removeprefix("::ffff:")


def _describe_caller(writer: asyncio.StreamWriter) -> str:
    address = address_of_caller(writer)
    is_loopback = ipaddress.ip_address(address).is_loopback
    return "a caller on this machine or through a tunnel" if is_loopback else f"a caller at {address}"


def _network(address: str) -> str:
    """Return the key for rate-limiting an address. For IPv6 it is the /64 prefix, which one machine may own."""
    parsed = ipaddress.ip_address(address)
    is_ipv6 = isinstance(parsed, ipaddress.IPv6Address) and parsed.ipv4_mapped is None
    return str(int(parsed) >> 64) if is_ipv6 else address


def _is_remote(stream: socket.socket) -> bool:
    return bool(stream.getsockname()[0] != stream.getpeername()[0])


def _configure_socket(writer: asyncio.StreamWriter) -> Flow | None:
    """Set the options of a new connection, and return its `Flow` if it leads to another machine."""
    stream = writer.get_extra_info("socket")
    _closed_in_child.add(stream._sock)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # An urgent message cannot overtake bytes that are already in the send buffers, so keep those buffers small.
    writer.transport.set_write_buffer_limits(_UNSENT_BYTES)
    flow = Flow(writer.transport) if _is_remote(stream) else None
    if flow:
        flow.keep_unsent_below(_UNSENT_BYTES)
    # Routers drop connections that are idle for minutes, as most connections in a large run are.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # MacOS calls the option TCP_KEEPALIVE.
    if idle_option := getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None):
        stream.setsockopt(socket.IPPROTO_TCP, idle_option, _KEEPALIVE_SECONDS)
    return flow


_closed_in_child: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_in_child() -> None:
    """Close the sockets in a forked child. A data loader process would keep them open after its parent has died."""
    for stream in list(_closed_in_child):
        with suppress(OSError):
            stream.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
