"""Workers that cannot all dial each other, in a simulated network.

`python -m tests.peers.simulated_routers --replay SEED` shows what happened with a seed that fails.
"""

import functools
import random
from threading import Event

import numpy as np
import pytest

from lightning_decgan.peers.transport import tunnel
from lightning_decgan.peers.transport.link import Lane
from tests.peers.simulated_members import Events
from tests.peers.simulated_routers import Network
from tests.seeds import chosen_or


def play(seed):
    """Return what does not hold in the run of a seed, and the swaps that each worker has applied."""
    problem = (network := Network(seed)).run()
    return problem, [dict(worker.applied) for worker in network.workers]


first_run = functools.cache(play)


def test_all_gossip_and_nobody_is_given_up_whoever_can_dial_whom():
    seeds = chosen_or(range(14))
    assert {seed: problem for seed in seeds if (problem := first_run(seed)[0])} == {}


def test_a_seed_replays_exactly():
    assert play(3) == first_run(3) != first_run(4)


def admit(head, size_bytes):
    return np.empty(size_bytes, np.uint8)


class LossyTunnel(Events):
    """Two ends, and between them a path that loses and reorders pieces."""

    def __init__(self, seed, loss):
        super().__init__()
        self.draw, self.loss, self.arrived, self.most_in_flight = random.Random(seed), loss, [], 0
        self.sender = tunnel.Tunnel(self._to(1), lambda lane: self.sender.pieces_in_flight(lane) < 4, admit)
        self.ends = self.sender, tunnel.Tunnel(self._to(0), lambda lane: True, admit)
        self._tick()

    def _to(self, end):
        def deliver(fields, body):
            if message := self.ends[end].receive(fields, body):
                self.arrived.append((message[0]["lane"], message[0]["number"], message[1].tobytes()))

        def send(fields, body, lane):
            self.most_in_flight = max(self.most_in_flight, self.sender.pieces_in_flight(lane))
            if self.draw.random() >= self.loss:
                self.later(0.02 + 0.1 * (self.draw.random() < self.loss), lambda: deliver(fields, body))

        return send

    def _tick(self):
        self.sender.tick()
        self.later(0.5, self._tick)

    def post(self, number, lane, size):
        body = self.draw.randbytes(size)
        self.sender.post({"lane": lane, "number": number}, np.frombuffer(body, np.uint8), lane, Event())
        return lane, number, body


@pytest.fixture
def _small_pieces(monkeypatch):
    monkeypatch.setattr(tunnel, "PIECE_BYTES", 10)


@pytest.mark.usefixtures("_small_pieces")
@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_a_tunnel_delivers_each_message_once_whole_and_in_order(loss):
    for seed in range(20):
        path = LossyTunnel(seed, loss)
        posted = [path.post(n, path.draw.choice([*Lane]), path.draw.choice([0, 7, 10, 95])) for n in range(20)]
        path.run_until(300.0)
        assert sorted(path.arrived, key=lambda message: message[0]) == sorted(posted)
        assert path.most_in_flight == 4


@pytest.mark.usefixtures("_small_pieces")
def test_a_tunnel_goes_on_after_a_message_that_was_dropped_half_way():
    path = LossyTunnel(0, 0.0)
    path.post(0, Lane.BULK, 1000)
    path.run_until(0.1)
    path.sender.drop_outgoing()
    later = path.post(1, Lane.BULK, 25)
    path.run_until(5.0)
    assert path.arrived == [later]
