"""Heads travel deflated."""

import asyncio
import socket
import struct
import zlib
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from lightning_decgan.peers.membership.members import Endpoint, Row
from lightning_decgan.peers.transport import dial
from lightning_decgan.peers.transport.link import NOTHING, PASSED_ON_BYTES, Lane, Link
from lightning_decgan.peers.transport.security import Key


async def _link(sock):
    return Link(*await asyncio.open_connection(sock=sock), is_caller=True)


def _receive(wire, messages):
    async def receive():
        link = await _link(own)
        try:
            return [(await link.receive())[0] for _ in range(messages)]
        finally:
            link.close()

    own, other = socket.socketpair()
    with other:
        other.sendall(wire)
        return asyncio.run(receive())


def test_heartbeats_take_a_tenth_of_their_text():
    def table(heartbeat):
        rows = (
            Row(2**60 // n, n, heartbeat=heartbeat, endpoint=Endpoint("10.0.0.1", n), step=5 * heartbeat)
            for n in (3, 5, 7)
        )
        return [(vars(row), 0.5) for row in rows]

    async def send():
        link = await _link(own)
        for head in heads:
            link.post(head)
        link.close(0.2)
        await asyncio.sleep(0.3)

    heads, (own, other) = [{"head": table(heartbeat)} for heartbeat in range(40)], socket.socketpair()
    with other:
        asyncio.run(send())
        wire = other.makefile("rb").read()
    assert len(wire) < len(str(heads)) / 10
    assert [head["head"][0][0]["heartbeat"] for head in _receive(wire, 40)] == [*range(40)]


@pytest.mark.parametrize(("megabytes", "words"), [(0, "a head is damaged"), (65, "a head has more than")])
def test_a_head_that_is_damaged_or_inflates_too_far_ends_the_link(megabytes, words):
    head = zlib.compress(bytes(megabytes << 20), wbits=-14) if megabytes else b"\xff" * 9
    with pytest.raises(ValueError, match=words):
        _receive(struct.pack("!BIIQ", 0, len(head), 0, 0) + head, 1)


def test_a_link_drops_what_it_is_to_pass_on_once_too_much_waits():
    async def send():
        link = await _link(own)
        for number in range(200):  # nothing leaves before this ends
            link.pass_on({"number": number}, np.zeros(1 << 16, np.uint8), Lane.BULK)
        link.pass_on({"number": "urgent"}, NOTHING, Lane.CONTROL)
        waiting = [len(lane) for lane in link._outgoing]
        link.close()
        return waiting

    own, other = socket.socketpair()
    with other:
        assert asyncio.run(send()) == [1, 0, PASSED_ON_BYTES >> 16]


def test_the_backlog_can_be_counted_while_the_event_loop_changes_the_queue():
    async def count():
        class Interrupted:
            """Looking at this message queues another, as the event loop may do at any time."""

            passed_on_bytes = property(lambda self: link.post({}))

        link = await _link(own)
        link._outgoing[Lane.CONTROL].extend([Interrupted(), Interrupted()])
        try:
            return link.backlog
        finally:
            link._outgoing[Lane.CONTROL].clear()
            link.close()

    own, other = socket.socketpair()
    with other:
        assert asyncio.run(count()) == 2


def test_a_call_that_is_reset_as_soon_as_it_is_accepted_fails_as_any_other(monkeypatch):
    writer = Mock(get_extra_info={"sockname": ("127.0.0.1", 1)}.get)  # asyncio then knows no "peername"
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(Mock(), writer)))
    with pytest.raises(ConnectionResetError):
        asyncio.run(dial.call("127.0.0.1", 1, Key.SECRET, "key", {}))
