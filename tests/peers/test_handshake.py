"""Somebody on the path between two workers, who lacks the key, gets no message to either of them."""

import asyncio
import json
import socket
import struct
import zlib
from contextlib import suppress

import pytest

from lightning_decgan.peers.transport import dial, security
from lightning_decgan.peers.transport.security import Key
from tests.peers.processes import KEY

OPENING_BYTES, SPAKE_BYTES = 8, 33


def forged_frame():
    packer = zlib.compressobj(1, wbits=-14)
    head = packer.compress(json.dumps({"version": dial.VERSION, "from": "stranger"}).encode())
    head += packer.flush(zlib.Z_SYNC_FLUSH)
    return struct.pack("!BIIQ", 0, len(head), 0, 0) + head


async def pump(reader, writer, first_bytes=0, extra=b"", recording=None):
    with suppress(OSError, EOFError):
        data = await reader.readexactly(first_bytes) + extra if first_bytes else await reader.read(1 << 16)
        while data:
            writer.write(data)
            if recording is not None:
                recording.append(data)
            data = await reader.read(1 << 16)
    writer.close()


def senders(on_path, kind=Key.SECRET, calls=1):
    """From whom a listener and a caller have had messages, if `on_path(reader, writer, address)` is between them."""
    heard = []

    def answer(link, greeting):
        heard.append(greeting["from"])
        link.post({"from": "listener"})

    async def call():
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()
        async with (
            await dial.Door({kind: KEY}, answer, 2).open(listener),
            await asyncio.start_server(lambda *stream: on_path(*stream, address), "127.0.0.1", 0) as path,
        ):
            for _ in range(calls):
                with suppress(OSError, EOFError):
                    link, greeting = await dial.call(*path.sockets[0].getsockname(), kind, KEY, {"from": "caller"})
                    heard.append(greeting["from"])
                    link.close()

    asyncio.run(call())
    return heard


def forwarder(to_listener=b"", to_caller=b""):
    async def forward(reader, writer, address):
        its_reader, its_writer = await asyncio.open_connection(*address)
        await asyncio.gather(
            pump(reader, its_writer, OPENING_BYTES + SPAKE_BYTES, to_listener),
            pump(its_reader, writer, SPAKE_BYTES, to_caller),
        )

    return forward


def test_a_path_that_changes_nothing_carries_a_call():
    assert senders(forwarder()) == ["caller", "listener"]


@pytest.mark.parametrize("target", ["to_listener", "to_caller"])
@pytest.mark.parametrize("is_noticed", [True, False], ids=["refused at once", "left in the reader"])
def test_bytes_that_come_before_tls_never_count(target, is_noticed, monkeypatch):
    if not is_noticed:  # then the proof inside TLS has to stop them
        monkeypatch.setattr(security, "_read_spake_message", lambda reader: reader.readexactly(SPAKE_BYTES))
    assert senders(forwarder(**{target: forged_frame()})) == []


def test_a_caller_does_not_take_its_own_messages_for_answers():
    async def reflect(reader, writer, _):
        await reader.readexactly(OPENING_BYTES)
        await pump(reader, writer)

    assert senders(reflect) == senders(reflect, Key.LOCAL) == []


def test_a_recorded_call_cannot_be_replayed_to_either_end():
    from_caller, from_listener = [], []

    async def record_then_replay(reader, writer, address):
        its_reader, its_writer = await asyncio.open_connection(*address)
        if not from_listener:
            await asyncio.gather(
                pump(reader, its_writer, recording=from_caller), pump(its_reader, writer, recording=from_listener)
            )
            return
        for stream, recording in ((its_writer, from_caller), (writer, from_listener)):
            for data in recording:
                stream.write(data)
                await asyncio.sleep(0.05)
            stream.close()

    assert senders(record_then_replay, calls=2) == ["caller", "listener"], "only of the first call"


def test_on_one_machine_a_challenge_cannot_be_passed_on():
    """Nothing is encrypted there, so whoever had got between the two could write what it likes."""

    async def forward(reader, writer, address):
        its_reader, its_writer = await asyncio.open_connection(*address)
        await asyncio.gather(pump(reader, its_writer), pump(its_reader, writer))

    assert senders(forward, Key.LOCAL) == []
