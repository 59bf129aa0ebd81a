"""A link notices queues and random losses, and spreads its messages over stripes."""

import asyncio
import math
import socket
from contextlib import asynccontextmanager

import numpy as np
import pytest

from lightning_decgan.peers.transport import dial, stripes, tcp
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.security import Key
from lightning_decgan.peers.transport.tcp import Congestion, Flow, Sample

CALM = Sample(round_trip=102_000, window_packets=14, resent_packets=0, least_round_trip=100_000, bytes_a_second=10**6)
QUEUED = CALM._replace(round_trip=180_000)
BODY = np.random.default_rng(0).integers(0, 256, 1_000_003, dtype=np.uint8)


@pytest.mark.parametrize(
    ("sample", "is_lossy"),
    [(CALM, True), (QUEUED, False), (CALM._replace(window_packets=200), False), (Sample(900, 14, 0, 500, 1), False)],
    ids=["random losses", "a full queue", "a fast connection", "a near machine"],
)
def test_only_losses_that_keep_a_line_empty_count(sample, is_lossy):
    congestion = Congestion()
    for resent_packets in range(10):
        congestion.see(sample._replace(resent_packets=resent_packets))
    assert congestion.is_lossy == is_lossy


def test_a_queue_limits_the_rate_to_less_than_that_of_the_line_and_the_limit_fades():
    congestion = Congestion()
    congestion.see(QUEUED)
    assert congestion.most_bytes_a_second == math.inf
    for _ in range(30):
        congestion.see(QUEUED)
    assert 0.8e6 < congestion.most_bytes_a_second < 1e6
    for _ in range(100):
        congestion.see(CALM)
    assert congestion.most_bytes_a_second > 2e6


def test_a_lasting_queue_of_other_traffic_does_not_starve_a_connection():
    congestion = Congestion()
    for _ in range(1000):
        congestion.see(QUEUED._replace(bytes_a_second=min(congestion.most_bytes_a_second, 1e6)))
        assert congestion.most_bytes_a_second > 0.8e6


@pytest.mark.parametrize(("mbit", "frame_bytes"), [(10, 1 << 16), (100, 125_000), (10_000, 1 << 20)])
def test_frames_grow_with_the_usual_rate_and_not_with_a_burst(mbit, frame_bytes):
    congestion = Congestion()
    congestion.see(CALM._replace(bytes_a_second=10**10))
    assert congestion.frame_bytes == 1 << 16
    for _ in range(4):
        congestion.see(CALM._replace(bytes_a_second=mbit * 125_000))
    assert congestion.frame_bytes == frame_bytes


def test_a_fast_link_sends_a_message_in_few_frames_and_lets_the_kernel_hold_one(monkeypatch):
    monkeypatch.setattr(Flow, "is_held_back", False)
    monkeypatch.setattr(Flow, "look", lambda flow: flow._congestion.see(CALM._replace(bytes_a_second=10**9)))
    frames, ends = [], []

    def answer(link, greeting):
        link.post({})
        ends.append(link)

    async def send():
        listener = socket.create_server(("127.0.0.1", 0))
        async with asyncio.timeout(120), await dial.Door({Key.LOCAL: "key"}, answer, 2).open(listener):
            link, _ = await dial.call(*listener.getsockname(), Key.LOCAL, "key", {})
            link.on_frame = frames.append
            link.post({}, BODY, Lane.SWAPS)
            _, body = await ends[0].receive(lambda head, size: np.empty(size, np.uint8))
            unsent_bytes = link.flow.socket.getsockopt(socket.IPPROTO_TCP, tcp._NOTSENT_LOWAT)
            for end in (link, *ends):
                end.close()
            await asyncio.sleep(0.01)
        return body, unsent_bytes

    body, unsent_bytes = asyncio.run(send())
    assert np.array_equal(body, BODY)
    assert (len(frames), unsent_bytes) == (6, 1 << 20)


@pytest.fixture(autouse=True)
def lossy_loopback(monkeypatch):
    monkeypatch.setattr(dial, "_is_remote", lambda stream: True)
    monkeypatch.setattr(Flow, "is_held_back", True)


@asynccontextmanager
async def striped(sender):
    """Yield both ends of a link, what each receives, and the address, once the end `sender` has got all stripes."""
    ends, inboxes = [], [asyncio.Queue(), asyncio.Queue()]

    def answer(link, greeting):
        link.post({})
        ends.append(link)

    async def serve(link, inbox):
        try:
            while True:
                inbox.put_nowait(await link.receive(lambda head, size: np.empty(size, np.uint8)))
        except dial.FAILURES as error:
            inbox.put_nowait(error)
            link.close()

    listener = socket.create_server(("127.0.0.1", 0))
    async with asyncio.timeout(120), await dial.Door({Key.LOCAL: "key"}, answer, 2).open(listener):
        ends.append((await dial.call(*listener.getsockname(), Key.LOCAL, "key", {}))[0])
        tasks = [*map(asyncio.create_task, map(serve, ends, inboxes))]
        ends[sender].post({}, BODY, Lane.BULK)
        assert np.array_equal((await inboxes[1 - sender].get())[1], BODY)
        while any(len(end._stripes._turns) < len(stripes.NUMBERS) for end in ends):
            await asyncio.sleep(0.01)
        try:
            yield ends, inboxes, listener.getsockname()
        finally:
            ends[0].close()
            await asyncio.gather(*tasks)
            await asyncio.sleep(0.01)
    assert all(stripe.flow.transport.is_closing() for end in ends for stripe in end._stripes.open.values())


@pytest.mark.parametrize("sender", [0, 1], ids=["the listener", "the caller"])
def test_either_end_gets_stripes_and_messages_stay_whole_and_in_order(sender):
    async def send():
        async with striped(sender) as (ends, inboxes, _):
            for end, inbox in zip(ends, reversed(inboxes), strict=True):
                for size in sizes:
                    end.post({"size": size}, BODY[:size], Lane.SWAPS)
                for size in sizes:
                    head, body = await inbox.get()
                    assert head == {"size": size}
                    assert np.array_equal(body, BODY[:size])

    sizes = len(BODY), 0, 1, stripes.PIECE_BYTES, 50_000
    asyncio.run(send())


def test_a_broken_stripe_ends_the_link_at_both_ends():
    async def send():
        async with striped(0) as (ends, inboxes, _):
            ends[1]._stripes.open[5].flow.transport.abort()
            ends[0].post({}, BODY, Lane.BULK)
            return [await inbox.get() for inbox in inboxes]

    assert all(isinstance(ending, OSError | EOFError) for ending in asyncio.run(send()))


def test_a_stripe_with_another_token_is_refused_and_the_link_goes_on():
    async def send():
        async with striped(0) as (ends, inboxes, address):
            with pytest.raises((OSError, EOFError)):
                await dial.call(*address, Key.LOCAL, "key", {"stripe": 1})
            ends[0].post({}, BODY, Lane.BULK)
            return (await inboxes[1].get())[1]

    assert np.array_equal(asyncio.run(send()), BODY)
