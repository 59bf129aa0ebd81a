"""Workers that meet, exchange, and lose each other: real processes, on one machine and over TLS."""

from __future__ import annotations

import io
import math
import os
import random
import resource
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, suppress
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_reduce

from benchmarks.attack import attack_ports, record_a_greeting
from lightning_decgan.gossip import Neighborhood
from lightning_decgan.peers import GivenUp, PeerError, Place, WorkerLost, machine, meet, memory
from lightning_decgan.peers.backend import make_default_group
from lightning_decgan.peers.connection import Frame, Kind, ProtocolError, read_frame, write_frame
from lightning_decgan.peers.greeting import Reception, call, connect
from lightning_decgan.peers.members import SILENT, Card
from lightning_decgan.peers.security import tls_contexts
from lightning_decgan.topology import Ring
from tests.peers.crew import KEY, die, freeze, run

pytestmark = pytest.mark.processes
both_ways = pytest.mark.parametrize("network", [False, True], ids=["one machine", "network"])


def _numbers(worker: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(worker)
    shapes = [((300, 7), torch.float32), ((5,), torch.float64), ((40_000,), torch.float32), ((3,), torch.complex64)]
    return [torch.randn(shape, dtype=dtype, generator=generator) for shape, dtype in shapes]


def _collectives(mesh, collectives, swaps):
    make_default_group(collectives)
    worker, workers = mesh.worker, len(mesh.members.workers)
    own, found = torch.tensor([worker + 1.0]), {}
    for name, operation in (("sum", dist.ReduceOp.SUM), ("max", dist.ReduceOp.MAX), ("mean", dist.ReduceOp.AVG)):
        value = own.clone()
        dist.all_reduce(value, operation)
        found[name] = value.item()
    large = torch.arange(100_001) * (worker + 1)
    dist.all_reduce(large)
    found["large"] = torch.equal(large, torch.arange(100_001) * (workers * (workers + 1) // 2))
    objects = [None] * workers
    dist.all_gather_object(objects, {"worker": worker})
    found["objects"] = [one["worker"] for one in objects]
    value = own.clone()
    dist.broadcast(value, src=1)
    found["broadcast"] = value.item()
    everybodys = torch.empty(workers)
    dist.all_gather_into_tensor(everybodys, own)
    found["everybodys"] = everybodys.tolist()
    mixed = own.to([torch.float16, torch.bfloat16, torch.float32][worker])  # as machines hold a metric
    gathered = [torch.empty_like(mixed) for _ in range(workers)]
    dist.all_gather(gathered, mixed)
    found["mixed"] = [one.item() for one in gathered]
    dist.reduce_scatter_tensor(value, everybodys)
    found["scattered"] = value.item()
    weight = torch.ones(1, requires_grad=True)
    loss = weight * 2
    dist.all_reduce(loss)
    loss.backward()
    found["gradient"] = weight.grad.item()
    swapped = torch.empty(workers)
    dist.all_to_all_single(swapped, 10 * own + torch.arange(workers))
    found["swapped"] = swapped.tolist()
    found["functional"] = (all_reduce(own, "sum", dist.group.WORLD) + 0).item()
    after, before = (worker + 1) % workers, (worker - 1) % workers
    for request in [dist.irecv(value, before), dist.isend(own, after)]:
        request.wait()
    found["of the last"] = value.item()
    pair = dist.new_group([0, workers - 1])
    if worker in (0, workers - 1):
        value = own.clone()
        dist.all_reduce(value, group=pair)
        found["pair"] = value.item()
        dist.destroy_process_group(pair)
    if worker == 0:
        dist.send(own, 1, tag=7)
    elif worker == 1:
        dist.recv(value, 0, tag=7)
        found["received"] = value.item()
    average = collectives.average(_numbers(worker), counted=2)
    found["means"] = [mean.tolist() for mean in average.means]
    found["distance"], found["norm"] = average.distance, average.norm
    dist.destroy_process_group()
    return found


@both_ways
def test_collectives_are_those_of_torch_distributed(network):
    workers = 3
    answers = run(workers, _collectives, network=network)
    assert sorted(answers) == [0, 1, 2], "whoever has crashed has no answer"
    everybodys = [_numbers(worker) for worker in range(workers)]
    means = [sum(one[place].to(torch.complex128) for one in everybodys) / workers for place in range(4)]
    away = sum((one[place] - means[place]).abs().square().sum() for one in everybodys for place in range(2)) / workers
    norm = sum(means[place].abs().square().sum() for place in range(2))
    for worker, found in answers.items():
        assert "error" not in found, found.get("error")
        assert (found["sum"], found["max"], found["mean"]) == (6.0, 3.0, 2.0)
        assert found["large"]
        assert found["objects"] == [0, 1, 2]
        assert found["broadcast"] == 2.0
        assert (found["everybodys"], found["scattered"]) == ([1.0, 2.0, 3.0], 3.0 * (worker + 1))
        assert found["mixed"] == [1.0, 2.0, 3.0]
        assert found["swapped"] == [10.0 + worker, 20.0 + worker, 30.0 + worker]
        assert (found["functional"], found["of the last"]) == (6.0, (worker - 1) % workers + 1)
        assert found["gradient"] == 2.0, "of this worker's own loss, as with torch's own backends"
        assert found.get("pair", 4.0) == 4.0
        assert found.get("received", 1.0) == 1.0
        for mean, expected in zip(found["means"], means, strict=True):
            torch.testing.assert_close(torch.tensor(mean).to(torch.complex128), expected, rtol=1e-6, atol=1e-6)
        assert found["distance"] == pytest.approx(float(away) ** 0.5, rel=1e-6)
        assert found["norm"] == pytest.approx(float(norm) ** 0.5, rel=1e-6)
        assert found["means"] == answers[0]["means"], f"worker {worker} has other bits"


def _places():
    return [Place(worker, 3, f"started again {os.getpid()}") for worker in range(3)]


def test_worker_0_may_be_started_again_before_all_have_come():
    has_come, places = threading.Event(), _places()

    def end_once_somebody_has_come():
        if has_come.is_set():
            raise InterruptedError

    with ThreadPoolExecutor() as pool:
        first = pool.submit(meet, places[0], 5.0, 20.0, end_once_somebody_has_come)
        waiting = pool.submit(meet, places[1], 5.0, 20.0, has_come.set)
        with pytest.raises(InterruptedError):
            first.result()
        all_three = [waiting, *(pool.submit(meet, places[worker], 5.0, 20.0) for worker in (0, 2))]
        for peers in [each.result() for each in all_three]:
            assert peers.mesh.members.workers == (0, 1, 2)
            pool.submit(peers.mesh.close)


def test_a_worker_that_is_started_again_takes_the_place_of_its_old_connection():
    is_there, has_come, places = threading.Event(), threading.Event(), _places()
    hello = {"purpose": "join", "worker": 1, "workers": 3, "card": vars(Card(machine.name(), "1"))}
    with ThreadPoolExecutor() as pool:
        met = [pool.submit(meet, places[0], 5.0, 20.0, is_there.set)]
        assert is_there.wait(20)
        before, _ = call(Card(socket_name="0"), places[0].run, None, hello)
        met.append(pool.submit(meet, places[1], 5.0, 20.0, has_come.set))
        assert has_come.wait(20)
        before.close()
        met.append(pool.submit(meet, places[2], 5.0, 20.0))
        for peers in [each.result() for each in met]:
            assert peers.mesh.members.workers == (0, 1, 2)
            pool.submit(peers.mesh.close)


def _send_to_some(send, told, worker, *share):
    if worker in told:
        send(worker, *share).wait()


def _die_in_a_collective(mesh, collectives, swaps, seed):
    collectives.outlive_losses = True
    draw = random.Random(seed)
    victim, at = draw.randrange(4), draw.randrange(1, 30)
    results = []
    for number in range(40):
        if mesh.worker == victim and number == at:
            # Some of the others get its share and some do not.
            told = draw.sample([w for w in range(4) if w != victim], draw.randrange(4))
            mesh.send = partial(_send_to_some, mesh.send, told)
            collectives.on_wait = die
        shares = collectives.gather(torch.tensor([mesh.worker, number], dtype=torch.uint8))
        results.append(sorted(shares))
    return results


@pytest.mark.parametrize("seed", range(6))
def test_survivors_of_a_death_in_a_collective_have_one_result(seed):
    answers = run(4, _die_in_a_collective, seed)
    assert len(answers) == 3
    results = list(answers.values())
    assert all(isinstance(result, list) for result in results), answers
    assert results[0] == results[1] == results[2]
    assert len(results[0][0]) == 4
    assert results[0][-1] == sorted(answers)


def _average_on_two_lists_of_one_number(mesh, collectives, swaps):
    collectives.outlive_losses, mesh.patience = True, 20
    collectives.gather_values(None)
    time.sleep(0.5)  # all have finished that
    final = mesh.members.without({3: "lost"})
    if mesh.worker == 3:
        time.sleep(3)
        return None
    if mesh.worker == 1:  # has got another list first, and hears of the one that counts while it averages
        mesh.members = mesh.members.parted([])
        threading.Timer(1, mesh.adopt, [final]).start()
    else:
        mesh.members = final
    return collectives.average([torch.arange(12.0) + mesh.worker], counted=1).means[0].tolist()


def test_workers_agree_on_an_average_if_two_have_written_the_next_list_at_once():
    answers = run(4, _average_on_two_lists_of_one_number)
    assert [answers[worker] for worker in range(3)] == [[*range(1, 13)]] * 3


def _lose_somebody_needed(mesh, collectives, swaps):
    if mesh.worker == 1:
        die()
    with pytest.raises(WorkerLost, match="worker 1 was lost: its process has ended"):
        collectives.gather(torch.zeros(1, dtype=torch.uint8))
    return True


@both_ways
def test_where_everybody_is_needed_a_loss_is_an_error(network):
    assert run(3, _lose_somebody_needed, network=network) == {0: True, 2: True}


def _gossip(mesh, collectives, swaps, seed):
    """Averages of pairs: workers are late, leave rounds out, and have made more or fewer when all meet."""
    draw, schedule = random.Random(seed * 10 + mesh.worker), random.Random(seed)
    value, taken = torch.full((10_000,), float(2**mesh.worker), dtype=torch.float64), 0
    snapshot = memory.take(value.nbytes)  # on one machine the neighbour reads it in place
    for phase in range(8):
        orders = [schedule.sample(range(4), 4) for _ in range(60)]
        for round, order in enumerate(orders[: draw.randint(40, 60)], start=60 * phase):
            time.sleep(draw.random() * 0.002)
            neighbor = order[order.index(mesh.worker) ^ 1]
            # Now and then this worker thinks that it has no neighbour in this round.
            for partner in swaps.begin(round, 1, [neighbor] if draw.random() < 0.9 else []):
                sent = swaps.post(partner, round, 1.0, snapshot.copy_(value.view(torch.uint8)))
                arrived = swaps.take(partner, round)
                if arrived is not None:
                    taken += 1
                    value += 0.5 * (arrived.payload.view(torch.float64) - value)
                    del arrived
                swaps.wait_until_sent(partner, sent)
        collectives.gather_bytes(b"")
    assert (value == value[0]).all(), "all elements of one snapshot"
    return value[0].item(), taken


@both_ways
@pytest.mark.parametrize("seed", range(3))
def test_swaps_keep_the_mean_whoever_leaves_rounds_out(network, seed):
    answers = run(4, _gossip, seed, network=network)
    assert all(isinstance(answer, tuple) for answer in answers.values()), answers
    values, taken = zip(*answers.values(), strict=True)
    assert sum(values) == pytest.approx(15.0, abs=1e-12)
    assert max(values) - min(values) < 1e-6
    assert min(taken) > 200


def test_workers_swap_where_there_are_no_linux_sockets_and_files():
    answers = run(4, _gossip, 0, platform="darwin")
    assert sum(value for value, _ in answers.values()) == pytest.approx(15.0, abs=1e-12)


def _uneven(mesh, collectives, swaps):
    """Worker 0 has fewer rounds than its neighbour and waits for it in a collective."""
    refused = 0
    for round in range(5 + mesh.worker):
        swaps.begin(round, 1, [1 - mesh.worker])
        swaps.post(1 - mesh.worker, round, 1.0, torch.zeros(8, dtype=torch.uint8))
        refused += swaps.take(1 - mesh.worker, round) is None
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    return refused


def test_a_worker_with_fewer_rounds_does_not_hold_up_its_neighbour():
    assert run(2, _uneven) == {0: 0, 1: 1}


def _keeps_waiting(mesh, collectives, swaps):
    seen = []
    if mesh.worker == 1:
        with mesh.changed:
            mesh.changed.wait_for(lambda: collectives.keeps_others_waiting, 5)
        seen.append(collectives.keeps_others_waiting)
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    return [*seen, collectives.keeps_others_waiting]


def test_a_worker_knows_whether_others_wait_for_it() -> None:
    assert run(2, _keeps_waiting) == {0: [False], 1: [True, False]}


def _fail_after_many_changes(mesh, collectives, swaps):
    for _ in range(3):
        make_default_group(collectives)
    collectives.gather(torch.zeros(0, dtype=torch.uint8))  # whoever leaves earlier changes the ranks of the others
    with io.StringIO() as text, redirect_stderr(text):
        sys.excepthook(ValueError, ValueError("wrong"), None)
        dist.destroy_process_group()
        return text.getvalue()


def test_a_traceback_names_the_rank_once():
    assert run(2, _fail_after_many_changes) == {rank: f"[rank{rank}]: ValueError: wrong\n" for rank in range(2)}


def _die_while_receiving(mesh, collectives, swaps, folder):
    if mesh.worker == 1:
        with mesh.changed:  # whoever receives waits for it, so the second message arrives in part only
            (folder / "ready").touch()
            time.sleep(1.0)
            die()
    while not (folder / "ready").exists():
        time.sleep(0.01)
    swaps.begin(0, 1, [1])
    for sent in [swaps.post(1, round, 1.0, torch.zeros(1 << 24, dtype=torch.uint8)) for round in range(2)]:
        swaps.wait_until_sent(1, sent)
    return "went on"


@both_ways
def test_nobody_waits_for_a_message_that_its_receiver_did_not_live_to_read(network, tmp_path):
    assert run(2, _die_while_receiving, tmp_path, network=network) == {0: "went on"}


def _freeze_one(mesh, collectives, swaps, seconds):
    collectives.outlive_losses = True
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    if mesh.worker == 0:
        freeze(seconds)
    try:
        for _ in range(round(seconds / 0.05)):  # so long that the others are there when worker 0 wakes up
            members = sorted(collectives.gather(torch.zeros(0, dtype=torch.uint8)))
            time.sleep(0.05)
    except GivenUp as error:
        with pytest.raises(GivenUp):
            Neighborhood(mesh.worker, Ring(3), mesh.newest_members)
        return str(error)
    return members


@both_ways
def test_a_worker_frozen_for_long_is_given_up_and_learns_it(network):
    answers = run(3, _freeze_one, 10.0, network=network, timeout=6.0)
    assert answers[1] == answers[2] == [1, 2]
    assert "worker 0 was given up: it has not answered for 6 s" in answers[0]


def test_a_worker_frozen_for_less_than_the_deadline_stays():
    assert run(3, _freeze_one, 0.8) == {worker: [0, 1, 2] for worker in range(3)}


def _be_late(mesh, collectives, swaps):
    if mesh.worker == 0:
        time.sleep(9.0)
    return sorted(collectives.gather(torch.zeros(1, dtype=torch.uint8)))


@both_ways
def test_a_worker_that_is_only_late_is_waited_for(network):
    assert run(3, _be_late, network=network, timeout=6.0) == {worker: [0, 1, 2] for worker in range(3)}


def _compute_without_answering(mesh, collectives, swaps):
    if mesh.worker == 0:
        sum(range(3 * 10**8))  # in C: no other thread of this process runs meanwhile
    return sorted(collectives.gather(torch.zeros(1, dtype=torch.uint8)))


def test_a_worker_that_computes_and_cannot_answer_is_waited_for():
    assert run(3, _compute_without_answering, timeout=2.0) == {worker: [0, 1, 2] for worker in range(3)}


def _come_too_late(mesh, collectives, swaps, is_open):
    collectives.outlive_losses = collectives.gives_up_the_late = is_open
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    mesh.patience = 2.0
    time.sleep(0.0 if mesh.worker else 5.0)  # it answers meanwhile
    try:
        return sorted(collectives.gather(torch.zeros(0, dtype=torch.uint8)))
    except (PeerError, TimeoutError) as error:
        return str(error)


def test_who_answers_but_does_not_come_is_an_error_and_is_given_up_where_others_can_join():
    answers = run(3, _come_too_late, False)
    for worker in (1, 2):
        assert "for workers [0] to take part in what all workers do together; they are alive" in answers[worker]
    answers = run(3, _come_too_late, True)
    assert "the others have waited too long for it" in answers.pop(0)
    assert answers == {1: [1, 2], 2: [1, 2]}


def _cut_a_link(mesh, collectives, swaps, reason="cut by this test"):
    collectives.outlive_losses = True
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    if mesh.worker == 1:
        mesh.connections[2].close(reason)
    until = time.monotonic() + 10
    while not mesh.members.apart and time.monotonic() < until:
        time.sleep(0.01)
    values = [list(collectives.gather(torch.tensor([mesh.worker], dtype=torch.uint8))) for _ in range(5)]
    return sorted(mesh.members.apart), values


@pytest.mark.parametrize("reason", ["cut by this test", f"{SILENT} for 5 s"])
def test_two_that_cannot_reach_each_other_are_served_by_a_third(reason):
    answers = run(3, _cut_a_link, reason, network=True)
    assert answers == {worker: ([(1, 2)], [[0, 1, 2]] * 5) for worker in range(3)}


def _answer_late(mesh, collectives, swaps):
    answer = mesh._try_to_reach
    mesh._try_to_reach = lambda question: (time.sleep(2.0), answer(question))  # as behind a large message
    mesh._still_there = lambda worker: None  # it cannot be called
    return _cut_a_link(mesh, collectives, swaps)


def test_an_answer_that_takes_long_is_waited_for_before_anybody_is_given_up():
    answers = run(3, _answer_late, network=True, timeout=4.0)
    assert answers == {worker: ([(1, 2)], [[0, 1, 2]] * 5) for worker in range(3)}


def _who_is_there(mesh, collectives, swaps):
    return sorted(mesh.members.apart), list(collectives.gather(torch.zeros(0, dtype=torch.uint8)))


def test_two_that_cannot_reach_each_other_at_the_start_take_part():
    answers = run(4, _who_is_there, network=True, apart=(1, 3))
    assert answers == {worker: ([(1, 3)], [0, 1, 2, 3]) for worker in range(4)}


def _lose_the_only_way(mesh, collectives, swaps):
    members = _cut_a_link(mesh, collectives, swaps)[0]
    if mesh.worker == 0:
        die()
    return members, [list(collectives.gather(torch.zeros(1, dtype=torch.uint8))) for _ in range(3)][-1]


def test_two_who_reached_each_other_by_way_of_a_lost_worker_go_on_alone():
    assert run(3, _lose_the_only_way, network=True) == {1: ([(1, 2)], [1]), 2: ([(1, 2)], [2])}


def _do_something_else(mesh, collectives, swaps):
    if mesh.worker:
        return collectives.average([torch.ones(3)], counted=1)
    with pytest.raises(RuntimeError, match="worker 0 does something else than workers \\[1\\]"):
        collectives.gather_values("the end")
    mesh.fail("it stops")
    return None


def test_workers_that_part_are_told_so_and_do_not_wait():
    assert "it stops" in run(2, _do_something_else, seconds=60.0)[1]["error"]


def _resign_together(mesh, collectives, swaps):
    send = mesh.send

    def send_late(worker, frame, *payload):  # so that the two reports cross
        if frame.kind is Kind.REPORT:
            time.sleep(0.3)
        return send(worker, frame, *payload)

    mesh.send = send_late
    collectives.gather_values(None)
    swaps.resign("its parameters are not finite")
    with pytest.raises((WorkerLost, GivenUp), match="its parameters are not finite"):  # whose report came first
        mesh.check()


def test_two_that_leave_at_the_same_moment_do_not_wait_for_each_other():
    assert run(2, _resign_together, seconds=60.0) == {0: None, 1: None}


def _fail(mesh, collectives, swaps):
    collectives.gather(torch.zeros(0, dtype=torch.uint8))
    if mesh.worker == 1:
        mesh.fail("Traceback ...\nZeroDivisionError: division by zero")
        return "told"
    began = time.monotonic()
    try:
        collectives.gather(torch.zeros(0, dtype=torch.uint8))
    except RuntimeError as error:
        seconds = time.monotonic() - began
        time.sleep(0.5)  # the other one may not have heard of it yet
        return str(error), math.ceil(seconds)


def test_an_error_in_one_workers_code_reaches_all():
    answers = run(3, _fail)
    for worker in (0, 2):
        text, seconds = answers[worker]
        assert text.startswith("worker 1 has failed")
        assert text.endswith("ZeroDivisionError: division by zero")
        assert seconds <= 5


def _average_among_strangers(mesh, collectives, swaps, attacked):
    ports = [card.port for card in mesh.members.cards.values()]
    others = [worker for worker in range(3) if worker != mesh.worker]
    value, draw = torch.zeros(1000, dtype=torch.float64), torch.Generator().manual_seed(mesh.worker)
    attack, before = None, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if attacked and mesh.worker == 1:
        with pytest.raises((PeerError, TimeoutError), match="key"):
            meet(Place(1, 2, "a run", "127.0.0.1", ports[0], key="not the key"), timeout=1, patience=2)
        addresses = [("127.0.0.1", port) for port in ports]
        attack = ThreadPoolExecutor().submit(attack_ports, addresses, record_a_greeting(addresses[0], KEY))
    most_files = round = 0
    while collectives.gather_bytes(b"more" if round < 300 or (attack and not attack.done()) else b"").count(b"more"):
        for _ in range(10):
            swaps.begin(round, 1, others)
            for other in others:
                swaps.post(other, round, 1.0, value.view(torch.uint8).clone())
            arrived = [swaps.take(other, round).payload.view(torch.float64) for other in others]
            if round < 300:
                value += sum((its - value) / 3 for its in arrived)
                value += torch.randn(1000, generator=draw, dtype=torch.float64)
            round += 1
        most_files = max(most_files, len(os.listdir("/proc/self/fd")))
    if attack:
        attack.result()  # raises what has ended it early
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    return value.tolist(), {"files": most_files, "kilobytes": grown}


def test_strangers_neither_join_nor_disturb():
    quiet = run(3, _average_among_strangers, False, network=True)
    attacked = run(3, _average_among_strangers, True, network=True)
    assert {worker: answer[0] for worker, answer in attacked.items()} == {w: answer[0] for w, answer in quiet.items()}
    for worker in (0, 2):  # the strangers are in worker 1's process
        assert attacked[worker][1]["files"] < quiet[worker][1]["files"] + 50
        assert attacked[worker][1]["kilobytes"] < 50_000


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_a_flood_gets_few_handshakes_and_keeps_no_other_address_out():
    def answer(line, hello):
        write_frame(line.outgoing, Frame(Kind.WELCOME))
        return False

    listener, (listening, calling) = socket.create_server(("127.0.0.1", 0)), tls_contexts(KEY)
    reception, address = Reception([listener], listening, answer), listener.getsockname()
    recording, card = record_a_greeting(address, KEY), Card(address=address[0], port=address[1])

    def gets_a_handshake():
        with socket.create_connection(address, 20.0, ("127.0.0.2", 0)) as stranger, suppress(ConnectionError):
            stranger.sendall(recording)
            return bool(stranger.recv(1))
        return False

    began, handshakes = time.monotonic(), 0
    for number in range(1000):
        handshakes += gets_a_handshake()
        if number % 5 == 0:  # more often than strangers may fail
            connect(card, calling, 20.0, 20.0).close()  # as those do who look whether a run is there
            call(card, "", calling, {}, 20.0)[0].close()
    assert handshakes <= 100 + 32 + 10 * (time.monotonic() - began)
    time.sleep(4.0)
    assert gets_a_handshake()
    reception.close()


def test_as_many_workers_as_a_run_has_may_call_at_once():
    name, workers = f"calls at once {os.getpid()}", 40

    def answer(line, hello):
        write_frame(line.outgoing, Frame(Kind.WELCOME))
        return False

    reception = Reception([machine.listen(name, "0")], None, answer, workers)
    callers = [machine.call(name, "0", 20.0) for _ in range(2 * workers)]
    for caller in reversed(callers):  # when the last is answered, all are there
        write_frame(caller, Frame(Kind.HELLO), b'{"direction": "both"}')
        assert read_frame(caller)[0].kind is Kind.WELCOME
        caller.close()
    reception.close()


def test_no_memory_is_taken_for_what_somebody_announces():
    sender, receiver = socket.socketpair()
    write_frame(sender, Frame(Kind.MESSAGE), bytes(100))
    with pytest.raises(ProtocolError, match="a MESSAGE frame announces 100 bytes; at most 99 are expected"):
        read_frame(receiver, most_bytes=99)
