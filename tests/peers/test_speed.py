"""Workers measure their connection over TLS, and `compression="auto"` follows it."""

from __future__ import annotations

import time

import pytest
import torch

from lightning_decgan.gossip import Exchange, FlatVector, Neighborhood
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.peers.transport.link import Link
from lightning_decgan.peers.transport.speed import Speedometer
from lightning_decgan.topology import Ring
from tests.peers.processes import run

pytestmark = pytest.mark.processes
ELEMENTS = 250_000


def _gossip(peers):
    """Swap 1 MB again and again; the network is fast, slow, and fast again. Returns what was sent, and the sum."""
    mesh, swaps, slow, send = peers.mesh, peers.swaps, [False], Link._send_frame

    def send_slowly(self, lane):  # 64 KB at most
        send(self, lane)
        time.sleep(0.04 * slow[0] * bool(self._outgoing[lane]))

    Link._send_frame = send_slowly
    worker, sent = mesh.worker, []
    x = torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(worker), dtype=torch.float32)
    start, vector = x.double(), FlatVector([("x", x)])
    exchange = Exchange(vector, Neighborhood(worker, Ring(2)), swaps, compression=Auto())
    for slow[0] in (False, True, False):
        while not sent or (sent[-1] > ELEMENTS * 1.1 if slow[0] else sent[-1] < 4 * ELEMENTS):
            if worker:
                time.sleep(0.05)  # a late neighbour is no slow network
            exchange.prepare(len(sent), after=FinishedStep(seconds=0.4))
            sent.append(exchange.run(len(sent), len(sent)).bytes_sent)
            exchange.add_increments()
            mesh.measure(1 - worker, every=0.0)
    return sent, (x.double() - start).numpy()


def test_messages_become_small_on_a_slow_network_and_large_again() -> None:
    (sent, moved), (its, its_move) = run(2, _gossip, network=True).values()
    assert sent == its
    assert abs(moved + its_move).max() < 1e-5
    assert abs(moved).max() > 1


def test_messages_that_arrive_at_once_after_a_lost_packet_do_not_make_a_slow_line_look_fast() -> None:
    meter = Speedometer()
    meter.latencies.extend([0.02] * 3)
    for seconds in (0.2, 0.2, 0.2, 0.9, 0.0, 0.0, 0.2, 0.8, 0.0, 0.02, 0.2):  # the line carries 45 kB a second
        meter.count(9000, seconds)
        assert meter.rough_rate < 70_000
    for _ in range(8):
        meter.count(1 << 16, 0.001)
    assert meter.speed.bytes_a_second > 6e7, "a line that stays fast is believed"
