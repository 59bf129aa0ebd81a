"""What a key keeps from strangers, and what a run without one refuses."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import socket
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from lightning_decgan.engine.collective_calls import broadcast
from lightning_decgan.peers import PeerError
from lightning_decgan.peers.rendezvous import meeting
from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport import dial
from lightning_decgan.peers.transport.link import Link
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key, home_key
from tests.distributed.workers import free_port, run_workers
from tests.peers.processes import KEY, meet_in_vain, run
from tests.peers.stranger import attack_ports, guess

pytestmark = pytest.mark.processes


@pytest.fixture
def first():
    mesh = Mesh(Place(0, 2, [], {Key.SECRET: KEY}, free_port(), "127.0.0.1"))
    yield "127.0.0.1", mesh.members.own.endpoint.port
    mesh.close()


def _answer_to(address, sent, source="127.0.0.1"):
    """All that a listener says to these bytes within a moment."""
    with socket.create_connection(address, 5.0, (source, 0)) as stranger, suppress(ConnectionError):
        stranger.sendall(sent)
        return stranger.recv(1 << 16)
    return b""


def test_a_caller_without_the_key_gets_only_bytes_that_are_new_each_time(first):
    recording = guess("a wrong guess")
    answers = [_answer_to(first, recording) for _ in range(3)]
    assert [len(answer) for answer in answers] == [33] * 3, "one message of SPAKE2, and no certificate"
    assert len(set(answers)) == 3
    assert _answer_to(first, b"\x16\x03\x01\x02\x00" + bytes(512)) == b"", "nor does TLS get an answer"


def test_a_worker_with_another_key_is_told_so(first):
    with pytest.raises(TimeoutError, match="does not know this run's key; set DECGAN_KEY"):
        meet_in_vain(Place(1, 2, [first], {Key.SECRET: "not the key"}))


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_a_flood_gets_few_guesses_and_keeps_no_other_address_out(first):
    async def look():
        link, answer = await dial.call(*first, Key.SECRET, KEY, {})
        link.writer.transport.abort()
        return "table" in answer

    recording, began, guesses = guess("a wrong guess"), time.perf_counter(), 0
    for number in range(400):
        guesses += bool(_answer_to(first, recording, "127.0.0.2"))
        assert number % 10 or asyncio.run(look()), "more often than a stranger may fail"
    assert guesses <= 31 + time.perf_counter() - began
    time.sleep(1.1)
    assert _answer_to(first, recording, "127.0.0.2")


def test_no_memory_is_taken_for_what_somebody_announces():
    async def receive():
        reader, writer = await asyncio.open_connection(sock=own)
        link = Link(reader, writer, is_caller=True)
        try:
            await link.receive()
        finally:
            link.close()

    own, other = socket.socketpair()
    with other, pytest.raises(ValueError, match=r"a frame announces lane 0, and 2 \+ 4503599627370496 bytes"):  # noqa: PT012
        other.sendall(struct.pack("!BIIQ", 0, 2, 0, 1 << 52))
        asyncio.run(receive())


def _average_among_strangers(peers, attacked):
    mesh, _, collectives, swaps = peers
    others = [worker for worker in range(3) if worker != mesh.worker]
    value, draw = torch.zeros(1000, dtype=torch.float64), torch.Generator().manual_seed(mesh.worker)
    attack, before = None, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if attacked and mesh.worker == 1:
        addresses = [("127.0.0.1", row.endpoint.port) for row in mesh.view.rows.values()]
        attack = ThreadPoolExecutor().submit(attack_ports, addresses, guess(KEY))  # as if it had listened in
    most_files = round_number = 0
    while any(collectives.gather_values("more", round_number < 300 or bool(attack and not attack.done())).values()):
        for _ in range(10):
            for other in swaps.begin(round_number, others):
                swaps.post(other, [], value.view(torch.uint8).clone())
            arrived = [swaps.take(other).payload.view(torch.float64) for other in others]
            if round_number < 300:
                value += sum((its - value) / 3 for its in arrived)
                value += torch.randn(1000, generator=draw, dtype=torch.float64)
            round_number += 1
        most_files = max(most_files, len(os.listdir("/dev/fd")))
    if attack:
        attack.result()  # raises what has ended it early
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    return value.tolist(), {"files": most_files, "kilobytes": grown}


def test_strangers_neither_join_nor_disturb():
    quiet = run(3, _average_among_strangers, False, network=True)
    attacked = run(3, _average_among_strangers, True, network=True)
    assert {worker: answer[0] for worker, answer in attacked.items()} == {w: answer[0] for w, answer in quiet.items()}
    for worker in (0, 2):  # the strangers are in worker 1's process
        assert attacked[worker][1]["files"] < quiet[worker][1]["files"] + 700
        assert attacked[worker][1]["kilobytes"] < 50_000


class Payload:
    """Makes a file when it is unpickled."""

    def __init__(self, path):
        self.path = Path(path)

    def __reduce__(self):
        return Path.touch, (self.path,)


def _meet_without_a_key(folder, home):
    """As under SLURM on two machines."""
    worker = int(os.environ["RANK"])
    os.environ["HOME"] = str(Path(folder, home[worker]))
    Path.home().mkdir(exist_ok=True)
    meeting._WRONG_KEY_SECONDS = 1.0
    try:
        peers = meet(Place.on_machines(worker, 2, ("127.0.0.1", int(os.environ["MASTER_PORT"])), 0))
    except PeerError as error:
        return str(error)
    received = broadcast(peers, worker, 1)
    peers.mesh.close()
    return received


def test_machines_without_a_common_secret_are_all_refused(tmp_path):
    errors = run_workers(2, _meet_without_a_key, str(tmp_path), ("one", "other"))
    assert all("set DECGAN_KEY" in error for error in errors)


def test_machines_that_share_a_home_folder_have_a_secret(tmp_path):
    assert run_workers(2, _meet_without_a_key, str(tmp_path), ("one", "one")) == [1, 1]
    assert (tmp_path / "one" / ".lightning_decgan").stat().st_mode & 0o077 == 0


def test_a_secret_that_others_can_read_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert len(home_key()) == 64
    (tmp_path / ".lightning_decgan").chmod(0o755)
    with pytest.raises(PeerError, match="set DECGAN_KEY"):
        Place.on_machines(0, 2, ("127.0.0.1", 1), 0)


@pytest.mark.parametrize("characters", [15, 16])
def test_a_short_key_gets_a_warning(monkeypatch, caplog, characters):
    monkeypatch.setenv("DECGAN_KEY", "k" * characters)
    with caplog.at_level(logging.WARNING):
        Place.on_machines(0, 2, ("127.0.0.1", 1), 0)
    assert ("the key has 15 characters" in caplog.text) == (characters == 15)
