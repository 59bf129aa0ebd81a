"""A worker takes no more than it expects, over a link or through a tunnel. The workers are threads of this process."""

import asyncio
import io
import os
import socket
import struct
import tracemalloc
import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from lightning_decgan import Node
from lightning_decgan.engine.collective_calls import broadcast
from lightning_decgan.peers.protocols.transfer import Content, FileSender, download
from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport import dispatcher, limits
from lightning_decgan.peers.transport.limits import TooLarge
from lightning_decgan.peers.transport.link import Lane, Link
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place

SECONDS = 60.0


@pytest.fixture(params=["link", "tunnel"])
def pair(request, monkeypatch):
    places = [Place.on_this_machine(worker, 2, f"{request.node.name} {os.getpid()}") for worker in range(2)]
    with ThreadPoolExecutor() as pool:
        both = [*pool.map(lambda place: meet(place, SECONDS, SECONDS), places)]
    for peers in both:
        peers.begin_session()
    if request.param == "tunnel":
        router = both[0].mesh.router
        router.post = lambda envelope, *rest: router._tunnel(envelope["to"]).post(envelope, *rest)
    yield both
    monkeypatch.setattr("lightning_decgan.peers.transport.mesh.TICK_SECONDS", 0.02)  # closing takes one tick
    for peers in both:
        peers.mesh.close()


@pytest.fixture
def _one_megabyte(monkeypatch):
    monkeypatch.setenv(limits.VARIABLE, "1")


def deliver(sender, topic, size_bytes, head=None):
    """Send worker 1 a message, and return when it has been handled."""
    sender.mesh.send(1, topic, head, np.zeros(size_bytes, np.uint8), Lane.BULK)
    assert sender.mesh.ask(1, "ping", None, SECONDS, Lane.BULK)


def test_a_body_that_nobody_expects_is_skipped_and_named(pair, caplog):
    sender, receiver = pair
    deliver(sender, "copy", 200_000)
    assert not receiver.mesh.inbox["copy"]
    words = "has sent a message 'copy' of 200,000 bytes, and worker 1 expects at most 0"
    assert f"{socket.gethostname()} (worker 0) {words}" in caplog.text
    receiver.mesh.check()


@pytest.mark.parametrize("has_posted", [False, True])
def test_a_swap_is_kept_until_there_is_a_model_and_then_must_fit_it(pair, has_posted, monkeypatch):
    monkeypatch.setattr(limits, "_SWAP_EXTRA_BYTES", 0)
    sender, receiver = pair

    def post(peers, round_number, size_bytes):
        for other in peers.swaps.begin(round_number, [1 - peers.mesh.worker]):
            peers.swaps.post(other, [], torch.ones(size_bytes, dtype=torch.uint8))
            assert peers.mesh.ask(other, "ping", None, SECONDS, Lane.SWAPS)

    post(sender, 0, 100_000)
    post(receiver, 0, 1000)
    assert len(receiver.swaps.take(0).payload) == 100_000
    receiver.mesh.limits.model_bytes = 1000
    if has_posted:
        post(receiver, 1, 1000)
    post(sender, 1, 100_000)
    assert receiver.swaps.take(0) is None
    assert (sender.swaps.take(1) is not None) == has_posted
    post(sender, 2, 1000)
    post(receiver, 2, 1000)
    assert len(receiver.swaps.take(0).payload) == len(sender.swaps.take(1).payload) == 1000


def test_an_object_far_larger_than_the_model_may_arrive_before_its_broadcast_begins(pair, monkeypatch):
    monkeypatch.setattr(limits, "_SITE_EXTRA_BYTES", 0)
    sender, receiver = pair
    receiver.mesh.limits.model_bytes = 8
    with ThreadPoolExecutor() as pool:
        pool.submit(broadcast, sender, bytes(20_000_000), 0)
        receiver.mesh.wait(lambda: receiver.collectives.awaited, list, "")
        assert len(broadcast(receiver, None, 0)) == 20_000_000


def test_between_sites_the_model_limits_a_share_and_the_call_that_needs_it_raises(pair, monkeypatch):
    monkeypatch.setattr(limits, "_SITE_EXTRA_BYTES", 0)
    sender, receiver = pair
    receiver.mesh.limits.model_bytes, receiver.collectives.is_between_sites = 1000, lambda: True
    deliver(sender, "share", 16_001)
    with pytest.raises(
        TooLarge, match=r"\(worker 0\) .* 'share' of 16,001 bytes, .* 16,000\. .* DECGAN_MAX_MESSAGE_MB"
    ):
        broadcast(receiver, None, 0)


@pytest.mark.usefixtures("_one_megabyte")
def test_unread_messages_count_together_and_those_that_were_read_do_not(pair, monkeypatch):
    monkeypatch.setattr(limits, "_SWAP_EXTRA_BYTES", 0)
    sender, receiver = pair
    receiver.mesh.limits.model_bytes = 8
    for _ in range(5):
        deliver(sender, "message", 900_000)
        assert len(receiver.mesh.inbox["message"].popleft().body) == 900_000
    for tag in range(4):
        deliver(sender, f"message: {tag}", 900_000)
    with pytest.raises(TooLarge, match=r"'message: 3' that brings the unread .* of 3,60.* at most 3,000,000"):
        receiver.mesh.check()


def test_heads_cannot_fill_the_inboxes_and_no_tensor_is_pushed_out_of_one(pair, monkeypatch):
    monkeypatch.setattr(limits, "MOST_HEAD_BYTES", 25_000)
    monkeypatch.setattr(dispatcher, "_KEPT_MESSAGES", 2)
    sender, receiver = pair
    for topic in "abc":
        deliver(sender, topic, 0, "x" * 10_000)
        deliver(sender, "message", 1)
    assert [len(receiver.mesh.inbox[topic]) for topic in (*"abc", "message")] == [1, 1, 0, 3]


@pytest.mark.usefixtures("_one_megabyte")
def test_a_file_that_is_too_large_is_refused_before_its_first_byte(pair):
    sender, receiver = pair
    offer = FileSender(sender.mesh, Content(io.BytesIO(bytes(1_080_000))), "a file", [receiver.mesh.members.own.name])
    with pytest.raises(TooLarge, match=r"\(worker 0\) .* a file of 1,080,000 .* at most 1,000,000"):
        download(receiver.mesh, offer.ticket, content := Content(), "a file")
    offer.wait()
    assert content.size_bytes == 0


def test_a_probe_gets_no_more_than_a_probe_needs(pair):
    sender, _ = pair
    sizes = []
    sender.mesh.on("ping", lambda message: sizes.append(len(message.body)) or True)
    sender.mesh.send(1, "probe", {"sent": 0.0, "bytes": 1 << 39})
    assert sender.mesh.wait(lambda: sizes, list, "") == [1 << 22]


@pytest.mark.parametrize("fields", ['"to": 8', '"piece": {}', *(f'"topic": "{each}"' for each in limits._BODIES)])
def test_no_memory_is_taken_for_a_body_that_is_refused(fields, monkeypatch, caplog):
    monkeypatch.setattr(limits, "main_bytes", lambda: 1e9)

    async def receive():
        link = Link(*await asyncio.open_connection(sock=own), is_caller=True)
        tracemalloc.start()
        try:
            with pytest.raises(EOFError):
                await link.receive(Mesh(name=7).admit)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            link.close()

    head = zlib.compress(f'{{"to": 7, "worker": 0, "head": null, {fields}}}'.encode(), wbits=-14)
    own, other = socket.socketpair()
    with other:
        other.sendall(struct.pack("!BIIQ", 2, len(head), 3, 600_000_000) + head + b"abc")
    assert asyncio.run(receive()) < 100_000_000
    assert "of 600,000,000 bytes" in caplog.text


def test_a_node_expects_by_its_whole_model():
    model = torch.nn.Linear(100, 10)
    with Node(model, [torch.optim.SGD([model.bias])]) as node:
        assert node.engine._parts.peers.mesh.limits.model_bytes == 4040
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize("text", ["0", "-1", "2 GB"])
def test_a_limit_that_is_no_size_is_an_error(text, monkeypatch):
    monkeypatch.setenv(limits.VARIABLE, text)
    with pytest.raises(ValueError, match=f"DECGAN_MAX_MESSAGE_MB must be a whole number .* found '{text}'"):
        Mesh()
