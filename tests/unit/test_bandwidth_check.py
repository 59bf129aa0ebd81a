"""The choice between exact and compressed messages, on a link whose timing the test dictates."""

from types import SimpleNamespace

import pytest

from lightning_decgan.gossip.exchange import bandwidth_check
from lightning_decgan.gossip.exchange.bandwidth_check import BandwidthCheck
from lightning_decgan.peers.membership.members import Row, View
from lightning_decgan.peers.transport.speed import Speed

MODEL_BYTES, STEP_SECONDS = 1_000_000, 0.1


class Line:
    """Stands in for the mesh and the clock. The ping with the number `paused` takes half a second longer."""

    session, members = 1, SimpleNamespace(timeout=30, own=Row(name=2))
    view = View((1,), {1: Row(name=1)})

    def __init__(self, bytes_a_second, paused=None):
        self.bytes_a_second, self.paused = bytes_a_second, paused
        self.now, self.pings, self.speed = 0.0, 0, None

    def ask(self, worker, topic, head, seconds, lane, body):
        self.now += 0.002 + len(body) / self.bytes_a_second + (0.5 if self.pings == self.paused else 0.0)
        self.pings += 1
        return True

    def perf_counter(self):
        return self.now

    def measure(self, worker):
        return self.speed

    def on(self, *_):
        pass

    send_all = on


@pytest.fixture
def check_of(monkeypatch):
    def make(line):
        monkeypatch.setattr(bandwidth_check, "time", line)
        check = BandwidthCheck(line)
        return lambda: check.is_too_slow([1], MODEL_BYTES, STEP_SECONDS)

    return make


@pytest.mark.parametrize("paused", [None, *range(7)])
@pytest.mark.parametrize(("bytes_a_second", "is_too_slow"), [(1e8, False), (1e6, True)])
def test_one_pause_during_the_probes_does_not_change_the_choice(check_of, paused, bytes_a_second, is_too_slow):
    assert check_of(Line(bytes_a_second, paused))() == is_too_slow


@pytest.mark.parametrize("is_lower_bound", [False, True])
def test_a_link_is_not_thin_because_its_messages_were_too_small_to_time(check_of, is_lower_bound):
    is_too_slow = check_of(line := Line(1e8))
    assert not is_too_slow()
    line.speed = Speed(1e6, 0.001, is_lower_bound)
    assert is_too_slow() != is_lower_bound
