"""Workers gossip by the mixing matrices, whatever happens: whole networks of them, simulated in threads, in float64."""

from __future__ import annotations

import copy
import os
import sys
import threading
import time
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from lightning_decgan.gossip import EventLog, Exchange, FlatVector, Gossiper, Neighborhood, OuterNesterov
from lightning_decgan.gossip.compression import Compression, Sparse
from lightning_decgan.gossip.exchange.outliers import OutlierFilter
from lightning_decgan.topology import Ring, build_topology
from tests.simulated_swaps import SimulatedSwaps
from tests.unit.threads import in_threads

SIZE = 5


def start_points(workers: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((workers, SIZE))


class Workers:
    """A network of workers, each with a vector x of its own."""

    def __init__(
        self, spec: Any, workers: int, *, rounds: int = 1, outer: OuterNesterov | None = None,
        start: np.ndarray | None = None, compression: Compression | None = None, **settings: Any,
    ) -> None:  # fmt: skip
        self.topology = build_topology(spec, workers, seed=2, rounds=rounds)
        queues: dict[Any, Any] = {}
        start = start_points(workers) if start is None else start
        self.x = [torch.from_numpy(start[worker].copy()) for worker in range(workers)]
        self.gossipers = []
        for worker, x in enumerate(self.x):
            vector = FlatVector([("x", x)])
            neighborhood = Neighborhood(worker, self.topology)
            exchange = Exchange(vector, neighborhood, SimulatedSwaps(worker, queues), rounds, compression, outer)
            self.gossipers.append(Gossiper(vector, exchange, **settings))

    def train(self, steps: int, update: float = 0.1, present: int | None = None) -> np.ndarray:
        """Pull every worker towards its own number; returns x after every step, (steps, workers, SIZE)."""

        def run(worker: int) -> list[np.ndarray]:
            x, trajectory = self.x[worker], []
            for _ in range(steps):
                x.sub_(update * (x - worker))
                self.gossipers[worker].step()
                trajectory.append(x.numpy().copy())
            return trajectory

        return np.stack(in_threads(present or len(self.x), run), axis=1)


def expected(
    workers: Workers, steps: int, every: int = 1, overlap: bool = True, outer: OuterNesterov | None = None
) -> np.ndarray:
    """The same with matrices. Increments are added at once or, overlapped, one step later."""
    topology, rounds = workers.topology, workers.gossipers[0].exchange.rounds
    x, own = start_points(topology.workers), np.arange(topology.workers)[:, None]
    due, phi, v, gossips, trajectory = np.zeros_like(x), x.copy(), np.zeros_like(x), 0, []
    for step in range(1, steps + 1):
        x = x - 0.1 * (x - own)
        if overlap:
            x, due = x + due, np.zeros_like(x)
        if step % every == 0:
            mixed = x
            for round_number in range(gossips * rounds, (gossips + 1) * rounds):
                mixed = topology.mixing_matrix(round_number) @ mixed
            gossips += 1
            if outer is not None:
                d = mixed - phi
                v = outer.momentum * v + d
                phi = mixed = phi + outer.lr * (outer.momentum * v + d)
            due = mixed - x
            if not overlap:
                x = x + due
        trajectory.append(x)
    return np.stack(trajectory)


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize(
    ("spec", "count", "rounds", "every", "outer"),
    [
        ("ring", 5, 1, 1, None),
        ("random_matching", 4, 3, 1, None),
        ("one_peer_exponential", 5, 2, 3, None),
        ("ring", 4, 1, 4, OuterNesterov()),
        ("ring", 4, 1, 4, OuterNesterov(lr=0.4, momentum=0.9)),
    ],
)
def test_workers_follow_the_matrices(
    spec: str, count: int, rounds: int, every: int, outer: OuterNesterov | None, overlap: bool
) -> None:
    workers = Workers(spec, count, rounds=rounds, outer=outer, overlap=overlap, every=every)
    found = workers.train(20)
    np.testing.assert_allclose(found, expected(workers, 20, every, overlap, outer), rtol=0, atol=1e-12)


def test_an_outer_step_does_not_count_what_a_worker_learnt_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    workers = Workers("ring", 2, outer=OuterNesterov(), overlap=False, start=np.full((2, SIZE), 100.0))
    with monkeypatch.context() as alone:
        alone.setattr(Neighborhood, "is_alone", lambda self: True)
        before = workers.train(100)[-1]
    found = workers.train(20, update=0.0)
    assert before.min() < 0.01
    assert before.max() > 0.99
    assert found.min() > -0.5
    assert found.max() < 1.5


def test_one_message_goes_to_each_neighbour_in_each_round() -> None:
    workers = Workers("ring", 4, rounds=2, overlap=False)
    workers.train(7)
    for gossiper in workers.gossipers:
        totals = gossiper.totals
        assert (totals.steps, totals.rounds, totals.swaps) == (7, 14, 28)
        assert totals.bytes_sent == 28 * 8 * SIZE


@pytest.mark.parametrize(
    ("settings", "steps"),
    [({"max_delay": 0}, 2), ({"max_delay": 3}, 5), ({"max_delay": None}, 20)],
)
def test_a_worker_waits_for_a_late_neighbour_as_long_as_it_may(settings: dict[str, Any], steps: int) -> None:
    first, second = Workers("ring", 2, **settings).gossipers
    thread = threading.Thread(target=lambda: [first.step() for _ in range(20)])
    thread.start()
    until = time.perf_counter() + 30
    while first.totals.steps < steps and time.perf_counter() < until:
        time.sleep(0.01)
    thread.join(0.2)  # time to do more than it may
    assert first.totals.steps == steps
    while thread.is_alive() or second.number < first.number:
        if second.number < first.number:
            second.step()


def test_the_neighbour_distance_is_that_of_the_snapshots() -> None:
    workers = Workers([[0.75, 0.25], [0.25, 0.75]], 2, overlap=False)  # halves the distance of the two
    distance = np.linalg.norm(start_points(2)[0] - start_points(2)[1])
    for step in range(5):
        workers.train(1, update=0.0)
        for gossiper in workers.gossipers:
            assert gossiper.last_report is not None
            assert gossiper.last_report.neighbor_distance == pytest.approx(distance / 2**step)


def test_what_cannot_be_right_is_added_by_neither_end() -> None:
    """Worker 1 sends NaN, infinity and outliers now and then: nobody's values suffer, and the mean stays."""
    workers = Workers("ring", 4, overlap=False)
    for step in range(60):
        value = {20: float("nan"), 30: float("inf"), 40: 1e6, 50: 1.0}.get(step)
        workers.gossipers[1].tamper = None if value is None else lambda sent, value=value: sent.sections[0].add_(value)
        found = workers.train(1, update=0.0)[0]
        np.testing.assert_allclose(found.mean(axis=0), start_points(4).mean(axis=0), rtol=0, atol=1e-12)
    assert np.abs(found - found.mean(axis=0)).max() < 1e-6
    rejected = [gossiper.totals.rejected for gossiper in workers.gossipers]
    assert rejected[1] == sum(rejected) - rejected[1] == 4 * 2


def test_the_two_ends_of_a_swap_judge_it_alike() -> None:
    random, added = np.random.default_rng(0), 0
    for _ in range(500):
        ends = OutlierFilter(), OutlierFilter()
        for end in ends:
            assert [end.check((1.0, 1.0), 1e-3) for _ in range(8)] == [None] * 8
        *norms, distance = (float(10**exponent) for exponent in random.uniform(-2, 2, 3))
        one, other = (end.check(each, distance) for end, each in zip(ends, [norms, norms[::-1]], strict=True))
        assert one == other
        added += one is None
    assert 100 < added < 400


def test_a_distance_that_stays_is_no_outlier_for_ever() -> None:
    """As after user code has begun a layer anew, with other random numbers on each worker."""
    outliers = OutlierFilter()
    for _ in range(10):
        assert outliers.check((10.0, 10.0), distance=0.01) is None
    reasons = [outliers.check((10.0, 10.0), distance=3.0) for _ in range(40)]
    assert [reason is None for reason in reasons] == [False] * 2 + [True] * 38
    assert all(outliers.check((10.0, 10.0), distance=5000.0) for _ in range(100)), "values from a fault never count"


def test_weights_that_begin_at_zero_may_move_after_a_while() -> None:
    outliers = OutlierFilter()
    assert [outliers.check((0.0, 0.0), 0.0) for _ in range(40)] == [None] * 40
    assert outliers.check((0.0, 0.1), 0.1) is None


def test_an_error_in_an_exchange_ends_the_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ConnectionError("cut")

    workers = Workers("ring", 2)
    monkeypatch.setattr(SimulatedSwaps, "post", fail)
    with pytest.raises(ConnectionError, match="cut"):
        workers.train(3)


def test_sparse_messages_keep_the_mean_also_where_neighbours_are_new_or_refuse_each_other() -> None:
    """Six workers meet at random, and one sends NaN now and then."""
    workers = Workers("random_matching", 6, compression=Sparse(share=0.5), overlap=False)
    for step in range(80):
        value = {20: float("nan"), 21: float("inf")}.get(step)
        workers.gossipers[1].tamper = None if value is None else lambda sent, value=value: sent.sections[0].add_(value)
        found = workers.train(1, update=0.0)[0]
        np.testing.assert_allclose(found.mean(axis=0), start_points(6).mean(axis=0), rtol=0, atol=1e-12)
    assert np.abs(found - found.mean(axis=0)).max() < 0.05 * np.abs(start_points(6)).max()
    assert workers.gossipers[1].totals.rejected == 2


def test_neighbours_who_have_not_met_for_long_agree_on_a_new_point() -> None:
    workers, sent = Workers("ring", 2, compression=Sparse(), overlap=False), []
    for number in (0, 1, 1001, 2002):
        for gossiper in workers.gossipers:
            gossiper.go_on(number)
        workers.train(1)
        sent.append(workers.gossipers[0].last_report.bytes_sent)
    whole, sparse = sent[:2]
    assert sent == [whole, sparse, sparse, whole]
    assert whole != sparse


def test_a_worker_whose_parameters_are_not_finite_sends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, post = [], SimulatedSwaps.post
    monkeypatch.setattr(SimulatedSwaps, "post", lambda self, *args: sent.append(args[-2:]) or post(self, *args))
    workers = Workers("complete", 3, overlap=False)
    workers.x[2][0] = float("nan")
    found = workers.train(30, update=0.0)[-1]
    np.testing.assert_allclose(found[:2], np.stack([start_points(3)[:2].mean(axis=0)] * 2), rtol=0, atol=1e-12)
    assert [gossiper.totals.rejected for gossiper in workers.gossipers] == [30, 30, 60]
    assert {len(payload) for head, payload in sent if not np.isfinite(head.norm)} == {0}


@pytest.mark.parametrize(("overlap", "every"), [(True, 1), (True, 2), (False, 1)])
def test_a_restored_gossiper_goes_on_as_if_never_stopped(overlap: bool, every: int) -> None:
    settings = {"rounds": 2, "overlap": overlap, "every": every}
    straight, stopped = (Workers("random_matching", 4, **settings) for _ in range(2))
    whole = straight.train(11)
    stopped.train(5)
    states = [copy.deepcopy(gossiper.state_dict()) for gossiper in stopped.gossipers]
    resumed = Workers("random_matching", 4, start=np.stack([x.numpy() for x in stopped.x]), **settings)
    for gossiper, state in zip(resumed.gossipers, states, strict=True):
        gossiper.load_state_dict(state)
    assert np.array_equal(resumed.train(6), whole[5:])
    assert np.array_equal(stopped.train(6), whole[5:]), "saving changes nothing"
    assert resumed.gossipers[0].totals.steps == 11


def test_a_state_of_other_tensors_begins_anew_and_says_so() -> None:
    def alone(name: str) -> Gossiper:
        vector = FlatVector([(name, torch.zeros(SIZE))])
        return Gossiper(vector, Exchange(vector, Neighborhood(0, build_topology("ring", 1))))

    assert alone("x").load_state_dict(alone("y").state_dict()) == "another set of exchanged tensors"


def test_a_step_goes_on_while_a_swap_may_be_late_and_waits_when_it_may_not() -> None:
    workers = Workers("ring", 2, max_delay=2)
    mine, its = workers.gossipers
    for _ in range(3):  # begins at the first, is due at the second, may be late at the second and third
        mine.step()
    assert mine.totals.rounds == 0
    waiting = threading.Thread(target=mine.step)
    waiting.start()
    waiting.join(0.3)
    assert waiting.is_alive(), "the fourth step waits"
    its.step()
    waiting.join(10)
    assert not waiting.is_alive()
    np.testing.assert_allclose(workers.x[0].numpy(), start_points(2).mean(axis=0), rtol=0, atol=1e-15)
    assert mine.totals.late_steps == 2
    its.step()


def test_other_parameters_are_taken_up_after_what_is_in_flight_has_landed() -> None:
    """Two workers gossip x, then x and y together."""
    topology, queues = build_topology("ring", 2), {}

    def run(worker: int) -> None:
        x, y = torch.full((SIZE,), float(worker)), torch.full((3,), 10.0 * worker)

        def lay_out(*named: tuple[str, Tensor]) -> tuple[FlatVector, Exchange]:
            vector = FlatVector(named)
            return vector, Exchange(vector, Neighborhood(worker, topology), SimulatedSwaps(worker, queues))

        gossiper = Gossiper(*lay_out(("x", x)))
        gossiper.step()
        assert x.tolist() == [float(worker)] * SIZE
        gossiper.finish()
        gossiper.use(*lay_out(("x", x), ("y", y)))
        assert x.tolist() == [0.5] * SIZE
        gossiper.step()
        gossiper.finish()
        assert (x.tolist(), y.tolist()) == ([0.5] * SIZE, [5.0] * 3)

    in_threads(2, run)


def test_the_gossip_thread_takes_one_core():
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        vector = FlatVector([("weight", torch.ones(3))])
        gossiper = Gossiper(vector, Exchange(vector, Neighborhood(0, Ring(1))))
        assert (gossiper._thread.submit(torch.get_num_threads).result(), torch.get_num_threads()) == (1, 2)
        gossiper.close()
    finally:
        torch.set_num_threads(before)


@pytest.mark.skipif(sys.platform != "linux" or os.sched_getscheduler(0) != os.SCHED_OTHER, reason="Linux's usual way")
def test_the_gossip_thread_does_not_interrupt_training():
    vector = FlatVector([("weight", torch.ones(3))])
    gossiper = Gossiper(vector, Exchange(vector, Neighborhood(0, Ring(1))))
    policies = gossiper._thread.submit(os.sched_getscheduler, 0).result(), os.sched_getscheduler(0)
    gossiper.close()
    assert policies == (os.SCHED_BATCH, os.SCHED_OTHER)


def test_the_last_losses_are_kept_and_the_first_of_what_happens_all_the_time():
    log = EventLog(worker=0)
    for step in range(150):
        log.add("worker_lost", step, 1, "its process has ended")
        log.add("payload_rejected", step, 1, "it is an outlier")
    steps = {
        kind: [event.step for event in log.events if event.kind == kind] for kind in ("worker_lost", "payload_rejected")
    }
    assert steps == {"worker_lost": [*range(50, 150)], "payload_rejected": [*range(100)]}
