"""What a stranger tries at the ports of a run; for `strangers.py` and the tests."""

from __future__ import annotations

import json
import random
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress

from lightning_decgan.peers.connection import Frame, Kind, write_frame
from lightning_decgan.peers.greeting import VERSION
from lightning_decgan.peers.security import tls_contexts

Address = tuple[str, int]
CONNECTIONS, STAY_OPEN = 3000, 300


def record_a_greeting(address: Address, key: str) -> bytes:
    """What a true worker sends to another one from the first byte on."""
    incoming, outgoing, sent = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    stream, tls = socket.create_connection(address), tls_contexts(key)[1].wrap_bio(incoming, outgoing)
    hello = {"version": VERSION, "worker": 1, "workers": 3, "card": {}, "purpose": "ask"}
    hello |= {"pair": "0", "direction": "in"}
    plain, other_end = socket.socketpair()
    write_frame(plain, Frame(Kind.HELLO), json.dumps(hello).encode())
    for step in (tls.do_handshake, lambda: tls.write(other_end.recv(1000))):
        while True:
            try:
                step()
                break
            except ssl.SSLWantReadError:
                stream.sendall(chunk := outgoing.read())
                sent += chunk
                incoming.write(stream.recv(1 << 16))
    return sent + outgoing.read()


def attack_ports(addresses: Sequence[Address], recording: bytes) -> None:
    """3,000 connections: a third says nothing, a third sends rubbish, a third repeats what a true worker has sent."""
    messages = [b"", random.Random(0).randbytes(5_000), b"\xff" * 64, b"", recording, recording]
    strangers: list[socket.socket] = []
    for number in range(CONNECTIONS):
        turn, place = divmod(number, len(addresses))  # so that each port gets every kind
        stranger = socket.create_connection(addresses[place])
        with suppress(OSError):  # the oldest are cut off while others still come
            stranger.sendall(messages[turn % len(messages)])
        strangers = [*strangers[-STAY_OPEN:], stranger]
