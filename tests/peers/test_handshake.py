"""Somebody on the path between two workers, who lacks the key, gets no message to either of them."""

import asyncio
import json
import socket
import struct
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.membership.tables import encode
from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport import dial, security
from lightning_decgan.peers.transport.link import Link
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from tests.distributed.workers import free_port
from tests.peers.processes import KEY, meet_in_vain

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

    def answer(link, greeting, _):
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


def test_a_worker_with_a_key_never_does_without_it():
    address = "127.0.0.1", free_port()
    open_to_all = Mesh(Place(0, 2, [], {Key.PUBLIC: ""}, address[1], address[0]))
    with pytest.raises(TimeoutError, match="worker 0 cannot be reached"):
        meet_in_vain(Place(1, 2, [address], {Key.SECRET: KEY}))
    assert not open_to_all.members.rows
    open_to_all.close()


def test_a_call_without_a_key_is_refused_if_the_run_begins_during_its_handshake(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    address = "127.0.0.1", free_port()
    place = Place.on_machines(0, 2, address, 0, needs_key=False)
    place.listener = place.listen()  # so that the port is open, however late the thread of worker 0 starts

    async def call_slowly(pool):
        first = pool.submit(meet, place)
        reader, writer = await asyncio.open_connection(*address)
        await security.prove(reader, writer, Key.PUBLIC, "")
        both.extend([meet(Place.on_machines(1, 2, address, 0, needs_key=False)), first.result()])
        link, row = Link(reader, writer, is_caller=True), both[0].mesh.members.own
        link.post({"version": dial.VERSION, "table": encode([(row, 0.0)]), "to": 0, "workers": 2})
        try:
            await link.receive()
        finally:
            link.close()

    both = []
    with ThreadPoolExecutor() as pool, pytest.raises((EOFError, ConnectionError)):
        asyncio.run(call_slowly(pool))
    time.sleep(0.1)
    assert [peers.mesh.is_trusted for peers in both] == [True, True]
    for peers in both:
        peers.mesh.close()


def test_a_forged_row_does_not_make_a_run_without_a_secret_unpickle_again():
    mesh, row = Mesh(), Row(name=5, number=1, status={"is_public": True})
    with mesh.changed:
        mesh.hear([(row, 0.0)])
        mesh.hear([(replace(row, heartbeat=99, status={}), 0.0)])
    assert not mesh.is_trusted
