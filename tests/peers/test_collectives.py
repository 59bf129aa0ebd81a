"""What all workers do together: real processes, on one machine and over TLS."""

from __future__ import annotations

import io
import random
import sys
import time
from contextlib import redirect_stderr
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_reduce

from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.backend import make_default_group
from lightning_decgan.peers.protocols import averages
from tests.peers.processes import cut, die, run
from tests.simulation.runners import run_peers

pytestmark = pytest.mark.processes
both_ways = pytest.mark.parametrize("network", [False, True], ids=["one machine", "network"])


def _numbers(worker: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(worker)
    shapes = [((300, 7), torch.float32), ((5,), torch.float64), ((40_000,), torch.float32), ((3,), torch.complex64)]
    return [torch.randn(shape, dtype=dtype, generator=generator) for shape, dtype in shapes]


def _collectives(peers):
    make_default_group(peers)
    worker, workers = peers.mesh.worker, peers.world.size
    own, found = torch.full((1, 2), worker + 1.0)[:, 1], {}  # it counts as contiguous, with a stride of 2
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
    lists = dist.group.WORLD.gather_lists("lists", {"odd": [own, own.expand(2), own[:0], (own * 1j).conj()]})
    found["lists"] = [[tensor.resolve_conj().tolist() for tensor in each["odd"]] for each in lists]
    dist.all_to_all(received := [torch.empty(1) for _ in range(workers)], [own] * workers)
    found["from all"] = torch.cat(received).tolist()
    mixed = own.to([torch.float16, torch.bfloat16, torch.float32][worker], copy=True)  # as machines hold a metric
    gathered = [torch.empty_like(mixed) for _ in range(workers)]
    dist.all_gather(gathered, mixed)
    found["mixed"] = [one.item() for one in gathered]
    dist.all_reduce(mixed)
    found["mixed sum"] = mixed.item()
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
    average = averages.average(peers.collectives, _numbers(worker), counted=2, bytes_a_second=1.0)  # several pieces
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
        assert found["lists"] == [[[value], [value] * 2, [], [-value * 1j]] for value in (1.0, 2.0, 3.0)]
        assert found["from all"] == [1.0, 2.0, 3.0]
        assert (found["everybodys"], found["scattered"]) == ([1.0, 2.0, 3.0], 3.0 * (worker + 1))
        assert (found["mixed"], found["mixed sum"]) == ([1.0, 2.0, 3.0], 6.0)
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


def _weigh(peers):
    own = torch.full((5,), 8.0 * peers.mesh.worker)
    return averages.average(peers.collectives, [own], 1, [{0: 3.0, 1: 1.0}]).means[0][0].item()


def test_an_average_counts_each_worker_by_its_weight():
    assert run_peers(2, _weigh) == {0: 2.0, 1: 2.0}


def _send_to_some(send, told, worker, *share):
    return send(worker, *share) if worker in told else None


def _die_in_a_collective(peers, seed):
    mesh, _, collectives, _ = peers
    collectives.outlive_losses, draw, results = True, random.Random(seed), []
    victim, at = draw.randrange(4), draw.randrange(1, 30)
    for number in range(40):
        if mesh.worker == victim and number == at:  # some of the others get its share and some do not
            told = draw.sample([worker for worker in range(4) if worker != victim], draw.randrange(4))
            mesh.send = partial(_send_to_some, mesh.send, told)
            collectives.on_wait = partial(mesh.later, 0.02, die)
        elif mesh.worker == victim and number > at:  # all have got its share, and it must not outrun its death
            time.sleep(60)
        if number % 2:
            own = torch.full((30_000 if seed % 2 else 9,), 12.0 * mesh.worker)  # a small mean has only one phase
            results.append(averages.average(collectives, [own], 1).means[0].unique().tolist())
        else:
            results.append(sorted(collectives.gather_values("a test", number)))
    return results


@pytest.mark.parametrize("seed", range(6))
def test_survivors_of_a_death_in_a_collective_have_one_result(seed):
    answers = run(4, _die_in_a_collective, seed)
    first, second, third = answers.values()
    assert first == second == third
    assert (first[0], first[-2]) == ([0, 1, 2, 3], sorted(answers))
    assert first[-1] == [4.0 * sum(answers)]


def _meet_while_links_break(peers, seed):
    mesh, draw, results = peers.mesh, random.Random(10 * seed + peers.mesh.worker), []
    for number in range(60):
        if number < 55 and draw.random() < 0.1:
            mesh.later(draw.random() * 0.005, partial(cut, mesh, draw.randrange(3)))
        own = torch.full((30_000,), 3.0 * mesh.worker + number)
        results.append(averages.average(peers.collectives, [own], 1).means[0].unique().tolist())
    return results


@pytest.mark.parametrize("seed", range(2))
def test_connections_that_break_lose_no_share_and_no_worker(seed):
    assert run(3, _meet_while_links_break, seed) == {w: [[3.0 + number] for number in range(60)] for w in range(3)}


def _lose_somebody_needed(peers):
    peers.collectives.gather_values("the start", None)
    if peers.mesh.worker == 1:
        time.sleep(0.2)
        die()
    with pytest.raises(WorkerLost, match=r"worker 1\)? was lost: its process has ended"):
        peers.collectives.gather_values("a test", None)
    time.sleep(0.2)
    return True


@both_ways
def test_where_everybody_is_needed_a_loss_is_an_error(network):
    assert run(3, _lose_somebody_needed, network=network) == {0: True, 2: True}


def _call_different_things(peers):
    make_default_group(peers)
    first, errors = peers.mesh.worker == 0, []
    for call in (
        dist.barrier if first else partial(dist.broadcast, torch.zeros(1), 0),
        partial(dist.all_reduce, torch.zeros(2, dtype=torch.int32 if first else torch.float32)),
        partial(dist.all_reduce, torch.zeros(2 if first else 100_000)),
        partial(dist.all_reduce, torch.zeros(2), dist.ReduceOp.SUM if first else dist.ReduceOp.MAX),
    ):
        with pytest.raises(RuntimeError) as caught:
            call()
        errors.append(str(caught.value).partition(". ")[0])
    dist.all_reduce(ones := torch.ones(1))
    return errors, ones.item()


def test_different_calls_are_an_error_that_names_both():
    answers = run(2, _call_different_things)
    assert answers[0] == (
        [
            "worker 0 called barrier, worker 1 called broadcast from rank 0 of float32",
            "worker 0 called all_reduce(SUM) of 2 int32, worker 1 called all_reduce(SUM) of 2 float32",
            "worker 0 called all_reduce(SUM) of 2 float32, worker 1 called all_reduce(SUM) of 100000 float32",
            "worker 0 called all_reduce(SUM) of 2 float32, worker 1 called all_reduce(MAX) of 2 float32",
        ],
        2.0,
    )
    assert all(error.startswith("worker 1 called") for error in answers[1][0])


def _come_or_not(peers):
    found = peers.collectives.gather_values("some", peers.mesh.worker, "any") if peers.mesh.worker else None
    return found, peers.collectives.gather_values("all", 0)


def test_a_call_for_any_who_come_goes_on_without_those_who_do_not():
    everybody = {0: 0, 1: 0, 2: 0}
    answers = run_peers(3, _come_or_not)
    assert answers == {0: (None, everybody), 1: ({1: 1, 2: 2}, everybody), 2: ({1: 1, 2: 2}, everybody)}


def _receive_by_future(peers):
    peers.collectives.gather_values("the start", None)  # nobody leaves before the other has got its rank
    make_default_group(peers)
    other, value = 1 - peers.mesh.worker, torch.zeros(1)
    dist.isend(torch.tensor([peers.mesh.worker + 1.0]), other).wait()
    (received,) = dist.irecv(value, other).get_future().wait()
    peers.collectives.gather_values("the end", None)
    return received.item()


def test_the_future_of_a_receive_holds_the_message():
    assert run(2, _receive_by_future) == {0: 2.0, 1: 1.0}


def _print_a_traceback(peers):
    peers.collectives.gather_values("the start", None)  # nobody leaves before the other has got its rank
    for _ in range(3):
        make_default_group(peers)
        dist.destroy_process_group()
    with io.StringIO() as text, redirect_stderr(text):
        sys.excepthook(ValueError, ValueError("wrong"), None)
        return text.getvalue()


def test_a_traceback_names_the_rank_once():
    assert run(2, _print_a_traceback) == {rank: f"[rank{rank}]: ValueError: wrong\n" for rank in range(2)}


def _begin_a_session_slowly(peers):
    peers.collectives.gather_values("the last call of a fit", None)
    begin = peers.mesh.begin_session
    if peers.mesh.worker:
        peers.mesh.begin_session = lambda: (begin(), time.sleep(0.5))
    else:
        time.sleep(0.2)
    peers.begin_session()
    return peers.collectives.gather_values("the first call of the next", peers.mesh.worker)


def test_a_call_waits_for_a_worker_that_is_just_beginning_the_next_fit():
    assert run_peers(2, _begin_a_session_slowly) == {0: {0: 0, 1: 1}, 1: {0: 0, 1: 1}}


def _notice_a_loss_late(peers):
    mesh = peers.mesh
    if mesh.worker == 2:  # the goodbye of worker 0 comes first
        mesh.members.evict = mesh.members.suspect = lambda *_: []
    peers.collectives.gather_values("the start", None)
    if mesh.worker == 1:
        time.sleep(0.2)
        die()
    mesh.wait(lambda: mesh.view.gone, list, "for a loss")
    with pytest.raises(WorkerLost) as caught:
        peers.collectives.check_losses()
    mesh.close()
    return str(caught.value)


def test_the_error_names_the_lost_worker_and_not_one_that_ended_because_of_it():
    assert run(3, _notice_a_loss_late) == dict.fromkeys((0, 2), "worker 1 was lost: its process has ended")
