"""Workers that meet, swap, and lose each other: real processes, on one machine and over TLS."""

from __future__ import annotations

import os
import random
import resource
import threading
import time
import timeit
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer

from lightning_decgan.peers import GivenUp, PeerError
from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport import switchboard
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from tests.distributed.workers import free_port
from tests.peers.processes import CLOSED_PORTS, KEY, cut, die, freeze, run
from tests.simulation import runners
from tests.simulation.runners import run_peers

pytestmark = pytest.mark.processes
both_ways = pytest.mark.parametrize("network", [False, True], ids=["one machine", "network"])


def who_is_there(peers):
    return sorted(peers.collectives.gather_values("a test", None))


def _place(worker, workers=3):
    return Place.on_this_machine(worker, workers, f"started again {os.getpid()}")


def _close_all(met):
    everybody = [each.result() for each in met]
    assert {peers.mesh.view.workers for peers in everybody} == {(0, 1, 2)}
    for peers in everybody:
        peers.mesh.close()


def test_worker_0_may_be_started_again_before_all_have_come():
    with ThreadPoolExecutor() as pool:
        first, waiting = Mesh(_place(0)), pool.submit(meet, _place(1), 5.0, 20.0)
        first.wait(lambda: first.link_to(1), list, "")
        first.close()
        _close_all([waiting, *(pool.submit(meet, _place(worker), 5.0, 20.0) for worker in (0, 2))])


def test_a_worker_that_is_started_again_takes_the_place_of_its_old_connection():
    with ThreadPoolExecutor() as pool:
        first, old = pool.submit(meet, _place(0), 5.0, 20.0), Mesh(_place(1))
        old.wait(lambda: old.link_to(0), list, "")
        again = pool.submit(meet, _place(1), 5.0, 20.0)
        with pytest.raises(GivenUp):
            old.wait(bool, list, "")
        old.close()
        _close_all([first, again, pool.submit(meet, _place(2), 5.0, 20.0)])


def test_a_worker_that_expects_another_number_is_told_so():
    first = Mesh(_place(0))
    with pytest.raises(PeerError, match="the run does not take this worker: it expects 4 workers, the others 3"):
        meet(_place(1, workers=4), 5.0, 20.0)
    first.close()


def _overtake(peers):
    mesh, arrived = peers.mesh, []
    for lane in Lane:
        mesh.on(f"message: {lane.name}", lambda message, lane=lane: arrived.append((lane.name, len(message.body))))
    who_is_there(peers)
    with mesh.changed:
        for lane, size in ((Lane.BULK, 30_000_000), (Lane.SWAPS, 3_000_000), (Lane.CONTROL, 3)) * (not mesh.worker):
            mesh.send(1, f"message: {lane.name}", None, np.zeros(size, np.uint8), lane)
    mesh.wait(lambda: len(arrived) == 3 * mesh.worker, list, "")
    return arrived


def test_urgent_messages_overtake_large_ones():
    assert run(2, _overtake, network=True)[1] == [("CONTROL", 3), ("SWAPS", 3_000_000), ("BULK", 30_000_000)]


def _gossip(peers, seed):
    """Averages of pairs: workers are late, leave rounds out, and have made more or fewer when all meet."""
    mesh, swaps = peers.mesh, peers.swaps
    draw, schedule = random.Random(seed * 10 + mesh.worker), random.Random(seed)
    value, taken = torch.full((10_000,), float(2**mesh.worker), dtype=torch.float64), 0
    for phase in range(8):
        orders = [schedule.sample(range(4), 4) for _ in range(60)]
        for round_number, order in enumerate(orders[: draw.randint(40, 60)], start=60 * phase):
            time.sleep(draw.random() * 0.002)
            neighbor = order[order.index(mesh.worker) ^ 1]
            # Now and then this worker thinks that it has no neighbour in this round.
            for partner in swaps.begin(round_number, [neighbor] if draw.random() < 0.9 else []):
                swaps.post(partner, [], value.view(torch.uint8).clone())
                if (arrived := swaps.take(partner)) is not None:
                    taken += 1
                    value += 0.5 * (arrived.payload.view(torch.float64) - value)
        who_is_there(peers)
    assert (value == value[0]).all(), "all elements of one snapshot"
    return value[0].item(), taken


@both_ways
@pytest.mark.parametrize("seed", range(2))
def test_swaps_keep_the_mean_whoever_leaves_rounds_out(network, seed):
    answers = run(4, _gossip, seed, network=network)
    assert all(isinstance(answer, tuple) for answer in answers.values()), answers
    values, taken = zip(*answers.values(), strict=True)
    assert sum(values) == pytest.approx(15.0, abs=1e-12)
    assert max(values) - min(values) < 1e-6
    assert min(taken) > 200


def _swap_while_links_break(peers):
    mesh, swaps, draw, taken = peers.mesh, peers.swaps, random.Random(peers.mesh.worker), 0
    for round_number in range(400):
        if round_number < 300 and draw.random() < 0.03:
            mesh.later(draw.random() * 0.002, lambda: cut(mesh, 1 - mesh.worker))
        time.sleep(0.002)
        for partner in swaps.begin(round_number, [1 - mesh.worker]):
            swaps.post(partner, [round_number], torch.zeros(100_000, dtype=torch.uint8))
            if (arrived := swaps.take(partner)) is not None:
                assert arrived.head == [round_number]
                taken = round_number
    return taken, who_is_there(peers)


def test_two_workers_whose_connection_breaks_call_again_and_swap_on():
    assert run(2, _swap_while_links_break) == {0: (399, [0, 1]), 1: (399, [0, 1])}


def _uneven(peers):
    """Worker 0 has fewer rounds than its neighbour and waits for it in a collective."""
    other, refused = 1 - peers.mesh.worker, 0
    for round_number in range(6 - other):
        peers.swaps.begin(round_number, [other])
        peers.swaps.post(other, [], torch.zeros(8, dtype=torch.uint8))
        refused += peers.swaps.take(other) is None
    who_is_there(peers)
    return refused


def test_a_worker_with_fewer_rounds_does_not_hold_up_its_neighbour():
    assert run(2, _uneven) == {0: 0, 1: 1}


def _die_while_receiving(peers):
    who_is_there(peers)
    if peers.mesh.worker == 1:
        assert peers.mesh.ask(0, "ping", None, 30.0)  # so its share of that call has arrived
        with peers.mesh.changed:  # its thread can handle nothing meanwhile
            time.sleep(1.0)
            die()
    time.sleep(0.2)
    peers.swaps.begin(0, [1])
    peers.swaps.wait_until_sent(1, peers.swaps.post(1, [], torch.zeros(1 << 26, dtype=torch.uint8)))
    return peers.swaps.take(1)


@both_ways
def test_nobody_waits_for_a_message_that_its_receiver_did_not_live_to_read(network):
    assert run(2, _die_while_receiving, network=network) == {0: None}


def _freeze_one(peers, seconds, then):
    peers.collectives.outlive_losses = True
    who_is_there(peers)
    if peers.mesh.worker == 0:
        assert all(peers.mesh.ask(other, "ping", None, 30.0) for other in (1, 2))  # so it has nothing left to send
        runners.freeze(seconds)
    try:
        for _ in range(round(then / 0.05)):
            members = who_is_there(peers)
            time.sleep(0.05)
    except GivenUp as error:
        return str(error)
    return members


@pytest.mark.parametrize("then", [0.2, 4.0], ids=["after their end", "while they go on"])
def test_a_worker_frozen_for_long_is_given_up_and_learns_it(then):
    answers = run_peers(3, _freeze_one, 6.0, then, timeout=3.0)
    assert answers[1] == answers[2] == [1, 2]
    assert "192.0.2.1 (worker 0) was evicted: it has not answered for 3 s" in answers[0]


def test_a_worker_frozen_for_less_than_the_deadline_stays():
    assert run_peers(3, _freeze_one, 8.0, 0.2) == {worker: [0, 1, 2] for worker in range(3)}


def _be_late(peers):
    time.sleep(0.0 if peers.mesh.worker else 4.5)
    return who_is_there(peers)


def test_a_worker_that_is_only_late_is_waited_for():
    assert run_peers(3, _be_late, timeout=3.0) == {worker: [0, 1, 2] for worker in range(3)}


def _compute_without_answering(peers):
    if peers.mesh.worker == 0:
        seconds = timeit.timeit(lambda: sum(range(10**7)), number=1)
        sum(range(int(6 / seconds) * 10**7))  # in C: no other thread of this process runs meanwhile
    return who_is_there(peers)


def test_a_worker_that_computes_and_cannot_answer_is_waited_for():
    assert run(3, _compute_without_answering, timeout=3.0) == {worker: [0, 1, 2] for worker in range(3)}


def _come_too_late(peers, is_open):
    peers.collectives.outlive_losses = True
    who_is_there(peers)
    peers.mesh.world_timeout, peers.mesh.members.is_open = 1.0, is_open and peers.mesh.worker > 0
    time.sleep(0.0 if peers.mesh.worker else 2.5)  # it answers meanwhile
    try:
        return who_is_there(peers)
    except (PeerError, TimeoutError) as error:
        return str(error)


def test_who_answers_but_does_not_come_is_an_error_and_is_given_up_where_others_can_join():
    answers = run_peers(3, _come_too_late, False)
    assert all("for 192.0.2.1 (worker 0) in a test; they are alive" in answers[worker] for worker in (1, 2))
    answers = run_peers(3, _come_too_late, True)
    assert "the others have waited too long for it" in answers.pop(0)
    assert answers == {1: [1, 2], 2: [1, 2]}


def _part_two(peers):
    mesh = peers.mesh
    peers.collectives.outlive_losses = True
    CLOSED_PORTS.update(mesh.view.rows[worker].endpoint.port for worker in (1, 2) if mesh.worker)
    who_is_there(peers)
    if mesh.worker == 1:
        cut(mesh, 2)
    mesh.wait(lambda: mesh.view.apart, list, "")
    time.sleep(3.0)  # for which they are suspects to each other
    return sorted(mesh.view.apart), [who_is_there(peers) for _ in range(5)]


def test_two_that_cannot_reach_each_other_are_served_by_a_third():
    assert run(3, _part_two, network=True) == {worker: ([(1, 2)], [[0, 1, 2]] * 5) for worker in range(3)}


def _who_is_apart(peers):
    return sorted(peers.mesh.view.apart), who_is_there(peers)


def test_two_that_cannot_reach_each_other_at_the_start_take_part():
    assert run_peers(4, _who_is_apart, apart=(1, 3)) == {worker: ([(1, 3)], [0, 1, 2, 3]) for worker in range(4)}


def _lose_the_only_way(peers):
    peers.collectives.outlive_losses = True
    who_is_there(peers)
    if peers.mesh.worker == 0:
        time.sleep(0.3)
        die()
    return [who_is_there(peers) for _ in range(3)][-1]


def test_two_who_reached_each_other_by_way_of_a_lost_worker_go_on_alone():
    assert run_peers(3, _lose_the_only_way, apart=(1, 2), timeout=3.0) == {1: [1], 2: [2]}


def _resign_together(peers):
    who_is_there(peers)
    time.sleep(0.2)
    peers.swaps.resign("its parameters are not finite")
    with pytest.raises(GivenUp, match="its parameters are not finite"):
        peers.mesh.check()


def test_two_that_leave_at_the_same_moment_do_not_wait_for_each_other():
    assert run_peers(2, _resign_together) == {0: None, 1: None}


def _fail(peers):
    who_is_there(peers)
    if peers.mesh.worker == 1:
        time.sleep(0.2)
        peers.mesh.fail("Traceback ...\nZeroDivisionError: division by zero")
        return "told"
    with pytest.raises(PeerError) as caught:
        who_is_there(peers)
    time.sleep(0.3)  # the other one may not have heard of it yet
    return str(caught.value)


def test_an_error_in_one_workers_code_reaches_all():
    expected = "192.0.2.2 (worker 1) has failed:\n\nTraceback ...\nZeroDivisionError: division by zero"
    assert run_peers(3, _fail) == {0: expected, 1: "told", 2: expected}


def test_a_mesh_that_is_closed_leaves_no_thread_and_no_socket():
    def count():
        return threading.active_count(), len(os.listdir("/dev/fd"))

    before = count()
    with ThreadPoolExecutor() as pool:
        _close_all([pool.submit(meet, _place(worker), 5.0, 20.0) for worker in range(3)])
    assert all(now <= then for now, then in zip(count(), before, strict=True))


def _swap_through_a_third(peers):
    other, own = 3 - peers.mesh.worker, torch.full((300_000,), peers.mesh.worker, dtype=torch.uint8)
    found = []
    for round_number in range(20 * (peers.mesh.worker > 0)):
        assert peers.swaps.begin(round_number, [other]) == [other]
        peers.swaps.post(other, [round_number], own)
        arrived = peers.swaps.take(other)
        found.append((arrived.head[0], set(arrived.payload.tolist())))
    who_is_there(peers)
    return found


def test_two_that_cannot_reach_each_other_swap_through_a_third():
    answers = run_peers(3, _swap_through_a_third, apart=(1, 2))
    assert answers == {
        0: [],
        1: [(round_number, {2}) for round_number in range(20)],
        2: [(round_number, {1}) for round_number in range(20)],
    }


def _send_much_to_a_frozen_worker(peers):
    mesh, size = peers.mesh, 100_000_000
    who_is_there(peers)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if mesh.worker == 1:
        time.sleep(0.3)
        mesh.send(2, "message", None, np.ones(size, np.uint8), Lane.BULK)
    elif mesh.worker == 2:
        freeze(2.0)
        mesh.wait(lambda: mesh.inbox["message"], list, "")
        assert mesh.inbox["message"][0].body.sum() == size
    who_is_there(peers)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before


def test_a_worker_keeps_little_of_what_it_passes_on():
    kilobytes = run(3, _send_much_to_a_frozen_worker, network=True, apart=(1, 2))
    assert all(isinstance(each, int) for each in kilobytes.values()), kilobytes
    assert kilobytes[0] < 20_000


def _handle_badly(peers):
    mesh = peers.mesh
    mesh.on("broken", lambda message: len(None))
    who_is_there(peers)
    if mesh.worker == 1:
        mesh.send(0, "broken", None)
        return mesh.ask(0, "ping", None, 10.0), mesh.connection_to(0).breaks
    with pytest.raises(RuntimeError, match=r"\(worker 0\) could not handle a message: TypeError") as caught:
        mesh.wait(bool, list, "")
    time.sleep(0.5)
    return type(caught.value.__cause__)


def test_an_error_in_a_handler_is_raised_in_the_training_and_breaks_no_link():
    assert run_peers(2, _handle_badly) == {0: TypeError, 1: (True, 0)}


def test_a_full_run_refuses_a_newcomer_and_says_how_many_it_may_have(monkeypatch):
    monkeypatch.setattr(switchboard, "MOST_WORKERS", 2)
    address, keys = ("127.0.0.1", free_port()), {Key.SECRET: KEY}
    first, second = (Mesh(Place(-1, 0, [address], keys, port)) for port in (address[1], 0))
    first.wait(lambda: first.members.living, list, "")
    third = Mesh(Place(-1, 0, [address], keys))
    problem = third.wait(lambda: third.board.problems.get(address), list, "")
    assert "it has 2 workers already, as many as a run may have" in str(problem)
    for mesh in (third, second, first):
        mesh.close()


def test_a_trainer_with_too_many_workers_is_refused_with_the_number():
    with pytest.raises(ValueError, match="a run may have at most 256 workers, found 260"):
        Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=2, num_nodes=130)
