"""`compression="auto"`: both ends of an edge follow their line, alike, and the mean stays."""

from __future__ import annotations

import copy
import itertools
import math
import threading
import time
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gossip import EventLog, Exchange, FlatVector, Gossiper, Neighborhood, OuterNesterov
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.compression.line import Line, Size, choose, choose_streamed
from lightning_decgan.gossip.exchange import budget
from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.link import Head, Link
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors.fragments import BLOCK, Fragments
from lightning_decgan.gossip.workers.weighting import Weight, Weighting
from lightning_decgan.peers.transport.speed import Speed, Speedometer
from lightning_decgan.topology import build_topology
from tests.simulated_swaps import SimulatedSwaps
from tests.unit.threads import in_threads

SIZE, STEP = 100_000, 0.1
FAST, MIDDLE, SLOW, SLOWER = (Speed(8 * SIZE * share / STEP, 0.001) for share in (8, 1 / 10, 1 / 200, 1 / 1000))


@pytest.fixture(autouse=True)
def no_real_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Arithmetic takes no time in these simulations."""
    end = budget.Budget.end_exchange
    monkeypatch.setattr(budget.Budget, "end_exchange", lambda self, *_: end(self, 0.0, 0.0))
    monkeypatch.setattr(budget.Budget, "spend", lambda *_: None)


class Workers:
    """Workers whose connections are as fast as one says."""

    def __init__(self, workers, spec="one_peer_exponential", rounds=1, outer=None, apart=1.0, auto=Auto()) -> None:  # noqa: B008
        queues: dict[Any, Any] = {}
        topology, generator = build_topology(spec, workers, seed=1), torch.Generator().manual_seed(0)
        common, *own = torch.randn(workers + 1, SIZE, generator=generator, dtype=torch.float64)
        self.x = [common + apart * each for each in own]
        self.vectors = [FlatVector([("x", x)]) for x in self.x]
        self.swaps = [SimulatedSwaps(worker, queues) for worker in range(workers)]
        self.logs = [EventLog(worker) for worker in range(workers)]
        self.exchanges = [
            Exchange(vector, Neighborhood(worker, topology), swaps, rounds, auto, outer, drift=Drift(log))
            for worker, (vector, swaps, log) in enumerate(zip(self.vectors, self.swaps, self.logs, strict=True))
        ]
        self.number = 0  # of the next exchange
        self.step = FinishedStep(seconds=STEP)
        self.sent: dict[tuple[int, ...], list[int]] = defaultdict(list)  # bytes, by round and edge
        for worker, swaps in enumerate(self.swaps):
            swaps.post = self._watch(worker, swaps.post)

    def _watch(self, worker, post):
        def watched(neighbor, head, payload):
            round_number = self.exchanges[worker]._links[neighbor].posted.number
            self.sent[round_number, min(worker, neighbor), max(worker, neighbor)].append(len(payload))
            return post(neighbor, head, payload)

        return watched

    def gossip(self, steps: int, *speeds: Speed | None) -> list[int]:
        """Gossip so often, with these speeds at the workers in turn; returns the bytes of worker 0's last messages."""
        for swaps, speed in zip(self.swaps, itertools.cycle(speeds), strict=False):
            swaps.speed = speed

        def run(worker: int) -> None:
            for number in range(self.number, self.number + steps):
                self.exchanges[worker].prepare(number, after=self.step)
                self.exchanges[worker].run(number, number)
                self.exchanges[worker].add_increments()

        in_threads(len(self.x), run)
        self.number += steps
        return [sizes[0] for (_, low, _), sizes in self.sent.items() if not low][-steps:]

    def mean(self) -> np.ndarray:
        return torch.stack(self.x).mean(0).numpy()

    def distance(self) -> float:
        points = torch.stack(self.x).numpy()  # torch's `std` over so few rows takes longer than an exchange
        return float(points.var(0, ddof=1).mean() ** 0.5)


def test_a_message_fills_at_least_half_of_its_room_until_it_has_eight_bits() -> None:
    for blocks, room in itertools.product((1_000, 10_000, 600_000), np.logspace(3, 10, 200)):
        size = choose(room, blocks, 32)
        assert size.bytes <= room
        assert size.bytes >= room / 2 or size.bits >= 8
        assert size.blocks == blocks or size.bits == 1


def test_a_second_bit_never_costs_more_than_a_fifth_of_the_blocks() -> None:
    room_bytes = Size(1000, bits=1).bytes / 1.2  # streamed messages may be 1.2 times as large
    sizes = {blocks: choose_streamed(room_bytes, blocks, 10_000, 32) for blocks in range(520, 1000, 20)}
    assert all(size.blocks >= 0.8 * blocks for blocks, size in sizes.items())
    assert {size.bits for size in sizes.values()} == {1, 2}


@pytest.mark.parametrize(("blocks", "bits"), [(1000, 2), (5000, 4)], ids=["time", "memory"])
def test_a_streamed_message_has_more_than_two_bits_only_if_it_holds_half_of_the_model(blocks, bits) -> None:
    assert choose_streamed(Size(blocks, bits=4).bytes, blocks, 10_000, 32) == (blocks, bits)


def test_a_long_latency_makes_exchanges_late_and_not_tiny() -> None:
    for latency in np.linspace(0, 2, 50):
        line = Line(1e6, latency, STEP)
        assert latency + line.room_bytes / 1e6 <= line.steps * STEP
        assert line.room_bytes >= 0.499 * 1e6 * line.steps * STEP


def test_messages_follow_the_line_and_a_change_is_told_once() -> None:
    workers = Workers(2)
    for speed in (MIDDLE, SLOW, SLOWER):
        assert 0.35 < workers.gossip(12, speed)[-1] / (speed.bytes_a_second * STEP) < 0.9
    assert workers.gossip(12, FAST)[-1] > 8 * SIZE
    choices = [
        "6.4 Mbit/s, latency 1 ms, steps of 100 ms: messages of 50.8 kB carry the whole model in 4 bits a number",
        "0.32 Mbit/s, latency 1 ms, steps of 100 ms: messages of 3.13 kB carry 24 % of the model in 1 bit a number",
        "0.064 Mbit/s, latency 1 ms, steps of 100 ms: messages of 0.612 kB carry 4.6 % of the model in 1 bit a number",
        "512 Mbit/s, latency 1 ms, steps of 100 ms: messages of 801 kB carry the whole model exactly",
    ]
    details = [event.detail for event in workers.logs[0].events]
    assert details == [f"{choice} (chosen by compression='auto')" for choice in choices]
    assert not workers.logs[1].events


def test_a_fast_line_is_told_only_when_a_message_was_large_enough_to_time_it() -> None:
    workers, meter = Workers(2), Speedometer()
    meter.latencies.extend([0.001] * 3)
    for _ in range(6):  # each probe is as large as the last one suggests
        meter.count(meter.timed_bytes, meter.timed_bytes / 1e9)
        workers.gossip(10, meter.speed)
    assert [event.detail.partition(", ")[0] for event in workers.logs[0].events] == ["8,000 Mbit/s"]


@pytest.mark.parametrize(("spec", "workers"), [("one_peer_exponential", 2), ("ring", 3)])
def test_max_mbit_leaves_the_rest_of_the_line_free(spec, workers) -> None:
    capped = Workers(workers, spec, auto=Auto(max_mbit=0.5))
    capped.gossip(4, FAST)
    assert 0.3e6 < 8 * sum(capped.gossip(workers - 1, FAST)) / STEP < 0.5e6


@pytest.mark.parametrize("spec", ["one_peer_exponential", "ring"])
def test_max_mbit_neither_limits_nor_counts_messages_within_a_machine(spec) -> None:
    capped = Workers(4, spec, auto=Auto(max_mbit=0.5))
    for worker, swaps in enumerate(capped.swaps):
        swaps.is_local = lambda neighbor, worker=worker: neighbor // 2 == worker // 2
    capped.gossip(20, FAST)
    last = [
        (high, sizes[0]) for (round_number, low, high), sizes in capped.sent.items() if round_number >= 18 and not low
    ]
    assert min(size for neighbor, size in last if neighbor == 1) > 8 * SIZE
    assert 0.3e6 < 8 * sum(size for neighbor, size in last if neighbor != 1) / (2 * STEP) < 0.5e6


@pytest.mark.parametrize("latency_seconds", [0.0, 0.04, 0.3])
@pytest.mark.parametrize("times_as_fast", [1.1, 2, 100])
def test_messages_that_follow_each_other_at_once_use_max_mbit_and_no_more(latency_seconds, times_as_fast) -> None:
    line = Line(times_as_fast * 1e6, latency_seconds, STEP)
    size_bytes = line.allowed_bytes(1e6)
    seconds = max(STEP, latency_seconds + size_bytes / line.bytes_a_second)
    assert 0.95e6 < size_bytes / seconds < 1e6 or (size_bytes > line.room_bytes and size_bytes / seconds < 1e6)


def test_max_mbit_must_be_positive() -> None:
    with pytest.raises(ValueError, match=r"max_mbit must be .* found 0"):
        Auto(max_mbit=0)


@pytest.mark.parametrize(
    "settings",
    [{}, {"spec": "ring"}, {"spec": "ring", "rounds": 2}, {"spec": "random_matching"}, {"outer": OuterNesterov(1, 0)}],
    ids=str,
)
def test_both_ends_always_choose_alike_and_the_mean_stays(settings) -> None:
    """Whatever each of them measures: here, something else at each worker and in each round."""
    workers = Workers(6, **settings)
    mean, random = workers.mean(), np.random.default_rng(0)
    for _ in range(16):
        workers.gossip(1, *random.choice(np.array([FAST, FAST, MIDDLE, SLOW, SLOWER, None], dtype=object), 6))
        np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)
    assert all(one == other for one, other in workers.sent.values())
    assert len({sizes[0] for sizes in workers.sent.values()}) >= 3


@pytest.mark.parametrize(("speed", "steps", "left"), [(FAST, 8, 1e-12), (MIDDLE, 12, 0.01), (SLOW, 225, 0.03)])
def test_workers_come_together(speed, steps, left) -> None:
    workers = Workers(4)
    workers.gossip(steps, speed)
    assert workers.distance() < left


def test_the_rounding_of_a_new_link_is_a_twentieth_of_the_weights_at_most_and_fades() -> None:
    """As in a fine-tuning, where the public point of zero is a hundred times as far away as the neighbour."""
    workers = Workers(2, apart=0.01)
    for _ in range(36):
        assert max(workers.gossip(4, SLOW)) < 8 * SIZE / 10, "no message is a whole model"
        assert workers.distance() < 0.05
    assert workers.distance() < 0.005


def test_the_worker_with_the_slower_direction_decides() -> None:
    assert Workers(2).gossip(4, FAST, SLOW) == Workers(2).gossip(4, SLOW)


def test_a_bad_message_is_rejected_and_spoils_nothing_that_follows() -> None:
    workers = Workers(2)
    workers.gossip(12, MIDDLE)
    mean, run = workers.mean(), workers.exchanges[0].run
    workers.exchanges[0].run = lambda *args: run(*args, lambda snapshot: snapshot.sections[0].fill_(math.inf))
    workers.gossip(1, MIDDLE)
    assert [log.events[-1].kind for log in workers.logs] == ["payload_rejected"] * 2
    workers.exchanges[0].run = run
    workers.x[0] += 1
    workers.gossip(8, MIDDLE)
    np.testing.assert_allclose(workers.mean(), mean + 0.5, rtol=0, atol=1e-13)
    assert workers.distance() < 0.01


BLOCK_SECONDS = 1e-5  # of a core


def settled_size(monkeypatch, bytes_a_second, training_load=1.0, core_share=1.0):
    """Swap a model of 100 M weights in steps of 0.3 s, and return the size on which the messages settle."""
    monkeypatch.undo()
    clocks = {"perf_counter": itertools.count().__next__, "thread_time": itertools.count(0, training_load).__next__}
    monkeypatch.setattr(budget, "time", SimpleNamespace(**clocks))
    vector = FlatVector([("x", torch.zeros(1).expand(10**8))])
    codec, its, fragments = Auto().codec(vector, (0, 1), 0, 0), budget.Budget(EventLog(0), rounds=1), Fragments(vector)
    its.begin_exchange(FinishedStep(seconds=0.3))
    for step in range(4):
        its.spend(0.0)
        its.count_post(codec)
        core_seconds = codec.size.blocks * BLOCK_SECONDS
        fragments.take([codec.span])
        codec.encode(step, fragments, message := torch.zeros(codec.message_bytes, dtype=torch.uint8))
        codec.decode(step, message, message, fragments)
        its.end_exchange(core_seconds, core_seconds / core_share)
        its.follow(codec, 1, Speed(bytes_a_second, 0.0), step)
    return codec.size


def test_links_that_come_to_share_a_round_take_turns_until_they_fit_into_a_device_together(monkeypatch) -> None:
    most_blocks, taken, take = 120, [], Fragments.take
    monkeypatch.setattr("lightning_decgan.gossip.compression.auto._FEW_BLOCKS", 1)
    monkeypatch.setattr(Fragments, "take", lambda self, *more: (take(self, *more), taken.append(self.parts)))
    workers = Workers(4)
    for exchange in workers.exchanges:
        exchange.budget._device_bytes = most_blocks * BLOCK * 8
    workers.gossip(8, FAST)
    assert [span.blocks for span, _ in taken[-1]] == [most_blocks]
    taken.clear()
    for exchange in workers.exchanges:
        exchange.neighborhood.weights = lambda _, own=exchange.neighborhood.worker: {own ^ 1: 1 / 3, own ^ 2: 1 / 3}
    mean = workers.mean()
    workers.gossip(8, FAST)
    assert max(sum(span.blocks for span, _ in parts) for parts in taken) == most_blocks
    assert [span.blocks for span, _ in taken[-1]] == [most_blocks // 2] * 2
    np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)


def test_on_a_device_a_small_message_is_not_charged_for_reading_a_large_one(monkeypatch) -> None:
    monkeypatch.undo()
    codec = Auto().codec(FlatVector([("x", torch.zeros(1).expand(10**8))]), (0, 1), 0, 0)
    its = budget.Budget(EventLog(0), rounds=1, device_bytes=10**9, keeps_swaps_open=True)
    its.begin_exchange(FinishedStep(seconds=0.3))
    for _ in range(3):
        its.count_post(codec)
        its.end_exchange(0.0, busy_seconds=0.08, decoded_blocks=100_000)
    its.follow(codec, 1, Speed(math.inf, 0.0), 0)
    assert codec._request.blocks == pytest.approx(125_000, abs=1)


def test_an_exchange_that_is_limited_by_its_time_sends_four_bits_although_eight_would_fit(monkeypatch) -> None:
    size = settled_size(monkeypatch, bytes_a_second=5e6)
    assert size._replace(bits=8).bytes < 0.5 * 5e6 * 0.3
    assert size.bits == 4


@pytest.mark.parametrize(
    ("training_load", "core_share", "seconds"),
    [(1.0, 1.0, 0.02), (0.1, 1.0, 0.1), (0.1, 0.1, 0.02)],
    ids=["training needs the core", "the core is idle", "other processes need it"],
)
def test_an_exchange_takes_more_time_only_on_an_idle_core(monkeypatch, training_load, core_share, seconds) -> None:
    size = settled_size(monkeypatch, math.inf, training_load, core_share)
    assert size.blocks * BLOCK_SECONDS == pytest.approx(seconds, rel=1e-3)


class Touched(TorchDispatchMode):
    """Counts the numbers that operations make or change."""

    numbers = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **(kwargs or {}))
        is_view = operation.is_view or "detach" in str(operation)
        self.numbers += result.numel() if isinstance(result, torch.Tensor) and not is_view else 0
        return result


def test_the_work_of_an_exchange_follows_the_message_and_not_the_model() -> None:
    def work(tensors: int) -> int:
        vector = FlatVector([(str(place), torch.randn(300, BLOCK)) for place in range(tensors)])
        codec, snapshot, increments = Auto().codec(vector, (0, 1), 0, 0), Fragments(vector), Fragments(vector)
        codec.follow(Line(1e5, 0.0, STEP))
        for _ in range(2):
            with Touched() as touched:
                snapshot.take([codec.span])
                codec.encode(0, snapshot, message := torch.zeros(codec.message_bytes, dtype=torch.uint8))
                codec.decode(0, message, message, increments)
                increments.add_to_vector()
        return touched.numbers

    assert work(40) == pytest.approx(work(4), abs=10)  # a sum more where a fragment wraps around
    assert work(4) > 0


def test_a_message_that_has_not_left_is_not_written_over() -> None:
    vector = FlatVector([("x", torch.ones(10))])
    link = Link(1, vector, lambda: Auto().codec(vector, (0, 1), 0, 0), 0)
    first = link.message(0, vector.write(vector.new_buffer()), Head(0, 1.0, 0.5)).message
    link.is_sent, sent = threading.Event(), first.clone()
    link.message(1, vector.new_buffer(), Head(0, 1.0, 0.5))
    assert torch.equal(first, sent)


def test_steps_do_not_wait_for_messages_that_take_longer_than_a_step() -> None:
    workers = Workers(2)
    mean, gossipers = workers.mean(), [Gossiper(*pair) for pair in zip(workers.vectors, workers.exchanges, strict=True)]
    for swaps in workers.swaps:
        swaps.speed = Speed(1e9, 60.0)

    def train(worker: int) -> None:
        while gossipers[worker].number < 5:
            time.sleep(0.005)
            gossipers[worker].step()

    in_threads(2, train)
    for _ in range(20):
        gossipers[0].step()
    while gossipers[1].number < gossipers[0].number:
        gossipers[1].step()
    for gossiper in gossipers:
        gossiper.finish()
    np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)


@pytest.mark.parametrize(("latency_seconds", "may_be_late"), [(0.0, False), (0.01, True)])
def test_exact_messages_are_late_because_of_the_line_and_never_of_a_busy_processor(latency_seconds, may_be_late):
    vector = FlatVector([("weight", torch.zeros(100))])
    codec = Auto().codec(vector, edge=(0, 1), worker=0, seed=0)
    codec.follow(Line(math.inf, latency_seconds, step_seconds=0.005, busy_seconds=0.02))
    message = torch.zeros(codec.message_bytes, dtype=torch.uint8)
    codec.encode(0, vector.new_buffer(), message)
    codec.decode(0, message, message, vector.new_buffer())
    assert codec.size.is_exact
    assert (codec.allowed_delay > 0) == may_be_late


def test_rare_exchanges_have_larger_messages() -> None:
    workers = Workers(2)
    usual = workers.gossip(4, SLOWER)[-1]
    workers.step = FinishedStep(seconds=STEP, every=8)
    assert 7 < workers.gossip(4, SLOWER)[-1] / usual < 9
    assert [exchange.allowed_delay for exchange in workers.exchanges] == [8, 8]


@pytest.mark.parametrize("speed", [FAST, MIDDLE, SLOW])
def test_a_resumed_run_goes_on_with_the_messages_that_it_had(speed) -> None:
    whole, resumed = Workers(4), Workers(4)
    whole.gossip(8, speed)
    resumed.number = whole.number
    for old, new in zip(whole.exchanges, resumed.exchanges, strict=True):
        new.load_state_dict(copy.deepcopy(old.state_dict()))
    assert whole.gossip(5, speed) == resumed.gossip(5, None), "the resumed run has not measured anything yet"


def test_the_state_of_a_release_that_sent_whole_messages_opens() -> None:
    codec = Auto().codec(Workers(1).vectors[0], (0, 1), 0, 0)
    first = codec.message_bytes
    codec.load_state_dict({"place": 2, "wish": 2, "codec": {"public": torch.zeros(SIZE), "tag": 5}})
    assert codec.message_bytes == first


def test_an_end_that_has_begun_anew_is_joined_by_the_other() -> None:
    workers = Workers(2)
    workers.gossip(6, SLOW)
    mean = workers.mean()
    workers.exchanges[1]._links.clear()
    workers.gossip(6, FAST)
    np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)
    assert workers.distance() < 1e-12


def test_max_mbit_asks_for_automatic_messages_and_may_differ_between_workers() -> None:
    assert DecentralizedGossipStrategy(max_mbit=5).compression == Auto(max_mbit=5)
    assert Settings(max_mbit=5).describe() == Settings(compression="auto").describe()
    with pytest.raises(ValueError, match="compression must be 'auto' with max_mbit"):
        DecentralizedGossipStrategy(compression="int8", max_mbit=5)


@pytest.mark.parametrize(("size", "stakes"), [(1_000_000, [1, 1, 1]), (1000, [1 / 3] * 3)])
def test_open_swaps_share_a_workers_mass_only_if_they_carry_the_same_numbers(size, stakes) -> None:
    vector, everybody = FlatVector([("x", torch.zeros(size))]), Neighborhood(0, build_topology("complete", 4))
    swaps = SimulatedSwaps(0, {})
    swaps.waiting = lambda: [1, 2, 3]
    exchange = AsynchronousExchange(Weighting, everybody, vector, everybody, swaps, 1, Auto())
    assert exchange.plan(is_due=True)
    assert [*exchange._planned.values()] == stakes


def test_a_worker_may_find_itself_behind_between_a_snapshot_and_its_message() -> None:
    vector, everybody = FlatVector([("x", torch.ones(SIZE))]), Neighborhood(0, build_topology("complete", 2))
    swaps = SimulatedSwaps(0, {})
    swaps.waiting, swaps.wait_for_any = lambda: [1], lambda *_: []
    exchange = AsynchronousExchange(Weighting, everybody, vector, everybody, swaps, 1, Auto())
    exchange._link(1).auto._first += 7  # as after some swaps
    exchange.plan(is_due=True)
    exchange.prepare(0)
    exchange._freshness.is_stale = True
    exchange.run(0, 0)
    assert exchange.has_open_swaps


def test_exact_fragments_have_made_a_pass_only_when_every_block_has_had_its_turn() -> None:
    vector = FlatVector([("x", torch.ones(8 * 1024 * 256))])
    codec, snapshot, passes = Auto().codec(vector, (0, 1), 0, 0), vector.new_buffer(), []
    codec.follow(Line(1e12, 0.0, 0.1), blocks=1024)
    for number in range(9):  # the first message is tiny
        vector.write(snapshot)
        codec.encode(number, snapshot, message := torch.zeros(codec.message_bytes, dtype=torch.uint8))
        codec.decode(number, message, message, snapshot)
        passes.append(codec.passes)
    assert codec.size == (1024, 32)
    assert passes == pytest.approx([number / 8 for number in range(9)], abs=0.01)


def test_a_worker_with_many_neighbours_keeps_few_public_points_and_all_still_agree(monkeypatch) -> None:
    monkeypatch.setattr("lightning_decgan.gossip.exchange.rounds.most_points", lambda _: 2)
    workers = Workers(5, "complete")
    mean, distance = workers.mean(), workers.distance()
    workers.gossip(40, Speed(SLOW.bytes_a_second * 10, SLOW.latency_seconds))
    points = [sum(link.auto.has_point for link in exchange._links.values()) for exchange in workers.exchanges]
    assert max(points) == 2
    np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)
    assert workers.distance() < distance / 10


@pytest.mark.parametrize(("is_open", "pace", "is_kept"), [(True, 1, True), (False, 1 / 175, True), (False, 1, False)])
def test_a_link_lasts_while_a_swap_is_open_and_for_many_steps_of_its_slower_end(is_open, pace, is_kept) -> None:
    vector, everybody = FlatVector([("x", torch.ones(8))]), Neighborhood(0, build_topology("complete", 2))
    weighting = Weighting({0: Weight(), 1: Weight(pace)})
    exchange = AsynchronousExchange(lambda: weighting, everybody, vector, everybody, SimulatedSwaps(0, {}), 1, Auto())
    link, exchange._open = exchange._link(1), {1: [1.0]} if is_open else {}
    for _ in range(3000):
        exchange.plan(is_due=False)
    assert (exchange._link(1) is link) == is_kept


def begin_from(workers, *origins):
    for exchange, values in zip(workers.exchanges, origins, strict=True):
        exchange._origin = Origin()
        exchange._origin.take(exchange._vector, {"x": values})


def test_links_that_begin_from_the_common_weights_never_push_close_workers_apart() -> None:
    def farthest(has_origin):
        workers, distances = Workers(2, apart=0.005), []
        if has_origin:
            begin_from(workers, *[(workers.x[0] + workers.x[1]) / 2] * 2)
        first = workers.distance()
        for _ in range(10):
            workers.gossip(5, SLOW)
            distances.append(workers.distance() / first)
        return max(distances), distances[-1]

    (most, last), (most_from_zero, _) = farthest(True), farthest(False)
    assert most < 1 < 2 < most_from_zero
    assert last < 0.3


def test_ends_whose_public_points_differ_notice_it_and_come_together() -> None:
    workers = Workers(2)
    begin_from(workers, torch.zeros(SIZE), torch.ones(SIZE))
    mean, distance = workers.mean(), workers.distance()
    workers.gossip(60, SLOW)
    first, second = (exchange._link(1 - worker).auto._public for worker, exchange in enumerate(workers.exchanges))
    assert torch.equal(first, second)
    np.testing.assert_allclose(workers.mean(), mean, rtol=0, atol=1e-13)
    assert workers.distance() < distance / 10


def test_two_ends_whose_points_hold_the_same_blocks_in_another_order_add_nothing() -> None:
    weights = torch.randn(40, BLOCK)
    vectors = [FlatVector([("x", values)]) for values in (weights, weights.flip(0))]
    ends, messages = [Auto().codec(vector, (0, 1), 0, 0) for vector in vectors], []
    for end, vector in zip(ends, vectors, strict=True):
        end.origin = Origin()
        end.origin.take(vector)
        messages.append(torch.zeros(end.message_bytes, dtype=torch.uint8))
        end.encode(0, vector.new_buffer(), messages[-1])
    assert ends[0].size.blocks == len(weights)
    assert ends[0].decode(0, *messages, vectors[0].new_buffer()) == 0
