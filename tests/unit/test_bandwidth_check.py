"""The choice between exact and compressed messages, on a link whose timing the test dictates."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from lightning_decgan.gossip.exchange import bandwidth_check
from lightning_decgan.gossip.exchange.bandwidth_check import BandwidthCheck
from lightning_decgan.gossip.exchange.pauses import Pauses
from lightning_decgan.gossip.tensors import device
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


class Machine:
    """Stands in for the meshes of workers on GPUs of one machine, which pause for these fractions of a step."""

    def __init__(self, pauses):
        self.handlers = [{} for _ in pauses]
        self.pauses = [SimpleNamespace(seconds=part * STEP_SECONDS, timing=nullcontext) for part in pauses]
        self.checks = [BandwidthCheck(self.mesh(worker), its) for worker, its in enumerate(self.pauses)]

    def mesh(self, worker):
        def send_all(topic, head):
            for handlers in self.handlers[:worker] + self.handlers[worker + 1 :]:
                handlers[topic](SimpleNamespace(worker=worker, head=head))

        view = View((), {other: Row(name=other) for other in range(len(self.handlers))})
        known = {"session": 1, "members": Line.members, "view": view, "changed": nullcontext(), "worker": worker}
        return SimpleNamespace(
            **known, on=self.handlers[worker].__setitem__, send_all=send_all, is_local=lambda _: True
        )

    def step(self):
        workers = range(len(self.checks))
        for check in self.checks:
            check.timing(workers, STEP_SECONDS)
        return [check.is_too_slow(workers, MODEL_BYTES, STEP_SECONDS) for check in self.checks]


@pytest.mark.parametrize(("pauses", "is_too_slow"), [((0.05, 0.05), False), ((0.1, 0.3), True), ((0.5, 0.02), False)])
def test_gpus_switch_only_if_the_slowest_of_them_pauses_too(pauses, is_too_slow):
    assert Machine(pauses).step() == [is_too_slow] * 2


def test_pauses_that_are_over_do_not_count():
    machine = Machine((0.5, 0.0))
    machine.step()
    machine.pauses[0].seconds, machine.pauses[1].seconds = 0.0, 0.5
    assert machine.step() == [False] * 2


def test_the_pause_leaves_out_the_first_step_those_that_set_memory_up_and_a_single_delay(monkeypatch):
    monkeypatch.setattr(device, "time", clock := Line(1.0))
    setups, found = [0], []
    pauses = Pauses(torch.device("cpu"), lambda: setups[0])
    for seconds, new_setups in [(9, 0), (9, 2), (1, 0), (9, 1), (3, 0), (50, 0), (1, 0), (3, 0)]:
        with pauses.timing():
            clock.now += seconds
            setups[0] += new_setups
        found.append(pauses.seconds)
    assert found == [0] * 7 + [2]
