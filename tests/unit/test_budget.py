"""On a GPU, the line and the memory set the size of a message, and an exchange spans as many steps as it needs."""

import math

import pytest
import torch

from lightning_decgan.gossip import EventLog, FlatVector
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.compression.line import Interval
from lightning_decgan.gossip.exchange.budget import Budget
from lightning_decgan.gossip.model.memory import most_fragment_bytes
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.peers.transport.speed import Speed

GIGABIT, LOOPBACK = Speed(125e6, 0.0005), Speed(1e9, 0.0001)
GPT = {"millions": 124, "step_seconds": 0.046, "spare_seconds": 0.03}
DCGAN = {"millions": 6, "step_seconds": 0.0134}


class Worker:
    """A worker whose exchanges take `fixed_seconds`, and `block_seconds` for each block. Its neighbour is alike."""

    def __init__(
        self,
        millions,
        step_seconds,
        spare_seconds=0,
        max_mbit=None,
        fixed_seconds=0.004,
        block_seconds=0,
        may_span=True,
        **kind,
    ):
        vector = FlatVector([("x", torch.zeros(1).expand(millions * 10**6))])
        self.codec = Auto(max_mbit).codec(vector, (0, 1), 0, 0)
        self.budget = Budget(EventLog(0), 1, most_fragment_bytes(vector.size_bytes), **kind)
        self.step = FinishedStep(seconds=step_seconds, spare_seconds=spare_seconds, may_span=may_span)
        self.budget.begin_exchange(self.step)
        self.fixed_seconds, self.block_seconds = fixed_seconds, block_seconds

    @property
    def busy_seconds(self):
        return self.fixed_seconds + self.block_seconds * self.codec.size.blocks

    @property
    def part(self):
        return self.codec.size.blocks / self.codec.blocks.count

    @property
    def mbit(self):
        return 8e-6 * self.codec.size.bytes / (self.budget.interval_steps * self.step.seconds)

    def exchange(self, speed, times=12):
        for _ in range(times):
            self.budget.count_post(self.codec)
            busy_seconds = self.busy_seconds
            self.codec._agree(self.codec._request, self.codec._request)
            self.budget.follow(self.codec, 1, speed, 0)
            self.budget.end_exchange(self.fixed_seconds, busy_seconds)
        return self


@pytest.mark.parametrize("has_rounds", [True, False])
def test_a_fixed_cost_does_not_keep_messages_small(has_rounds):
    worker = Worker(
        **GPT, max_mbit=1000, fixed_seconds=0.009, keeps_swaps_open=not has_rounds, may_send_ahead=not has_rounds
    )
    for times in (3, 20):
        worker.exchange(LOOPBACK, times)
        assert (worker.codec.size.bits, worker.budget.interval_steps) == (1, 1)
        assert 950 < worker.mbit < 1000
        assert worker.part > 0.3


def test_a_slow_first_exchange_is_not_taken_for_the_cost_of_later_ones():
    worker = Worker(**GPT, max_mbit=1000, fixed_seconds=2.0).exchange(LOOPBACK, 1)
    worker.fixed_seconds = 0.004
    assert worker.exchange(LOOPBACK, 2).part > 0.3
    assert worker.exchange(LOOPBACK).budget.interval_steps == 1


def test_an_exchange_spans_steps_that_are_too_short_for_the_host_and_then_holds_the_whole_model():
    worker = Worker(**DCGAN, max_mbit=1000).exchange(LOOPBACK)
    assert (worker.budget.interval_steps, worker.part, worker.codec.size.bits) == (4, 1, 8)


def test_an_exchange_that_the_next_gradient_waits_for_spans_no_steps():
    worker = Worker(**DCGAN, max_mbit=1000, may_span=False)
    assert worker.exchange(LOOPBACK).budget.interval_steps == 1


def test_with_rounds_a_slow_line_gets_fewer_and_larger_messages_so_that_it_seldom_rests():
    worker = Worker(**GPT).exchange(GIGABIT._replace(bytes_a_second=12.5e6))
    assert worker.budget.interval_steps == 4
    assert 85 < worker.mbit < 100


def test_on_one_machine_the_memory_limits_a_message():
    worker = Worker(**GPT).exchange(Speed(math.inf, 0.0))
    assert (round(worker.part, 2), worker.codec.size.is_exact) == (0.5, False)


def test_messages_shrink_when_the_device_falls_behind_and_grow_again_when_it_does_not():
    worker = Worker(**GPT, block_seconds=5e-6).exchange(LOOPBACK, 30)
    assert worker.budget.interval_steps == 8
    assert worker.busy_seconds == pytest.approx(8 * GPT["step_seconds"] / 3, rel=0.02)
    worker.block_seconds = 0.0
    assert (round(worker.exchange(LOOPBACK, 30).part, 2), worker.budget.interval_steps) == (0.5, 1)


def test_with_rounds_the_longest_interval_reaches_all_workers_and_is_forgotten_when_nobody_needs_it():
    chain = [Worker(**GPT, max_mbit=1000) for _ in range(4)]

    def intervals_after(exchanges):
        for number in range(exchanges):
            for first in range(number % 2, len(chain) - 1, 2):
                pair = chain[first : first + 2]
                requests = [worker.codec._request for worker in pair]
                for worker, theirs in zip(pair, reversed(requests), strict=True):
                    worker.codec.their_interval = Interval(theirs.interval_steps, theirs.interval_age)
                    worker.exchange(LOOPBACK, 1)
        return [worker.budget.interval_steps for worker in chain]

    chain[0].fixed_seconds = 0.05
    assert intervals_after(30) == intervals_after(30) == [4] * 4
    chain[0].fixed_seconds = 0.004
    assert intervals_after(60) == [1] * 4
