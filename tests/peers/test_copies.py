"""A newcomer's copy of the training, on a line where other messages queue behind it."""

import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.run.clock import BatchRecord, Clock
from lightning_decgan.gossip.run.entry import Age, _sources, make_copy, take_copy
from lightning_decgan.peers.averages import copy_from_first
from lightning_decgan.peers.link import NOTHING
from lightning_decgan.peers.members import Endpoint, Row, State
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.objects import unpack
from lightning_decgan.peers.transfer import CopyServer, fetch_copy
from tests.peers.processes import die, run
from tests.simulation.runners import run_peers

pytestmark = pytest.mark.processes


def front_after_a_copy(peers):
    peers.begin_session()
    mesh, clock = peers.mesh, Clock(peers.mesh, is_shared=True)
    peers.collectives.gather_values("both have a clock", None)
    if mesh.worker == 0:
        send = mesh.send

        def send_with_news_behind(to, topic, head, body=NOTHING, *lane):
            if topic != "piece" or len(body):
                return send(to, topic, head, body, *lane)
            with mesh.changed:  # the last piece, and a moment later what has queued behind it
                sent = send(to, topic, head, body, *lane)
                time.sleep(0.3)
                clock.publish(BatchRecord(batch=40, steps=40))
            return sent

        mesh.send = send_with_news_behind
        mesh.wait(lambda: mesh.inbox["copy"], lambda: [1], "to ask for a copy")
        training = SimpleNamespace(modules=lambda: [torch.nn.Identity()], copy=lambda: {"state_dict": {}})
        CopyServer(mesh).serve(partial(make_copy, training, Origin(), Age()))
    else:
        training = SimpleNamespace(modules=lambda: [torch.nn.Identity()], take_over=lambda copy, is_new: None)
        take_copy(mesh, training, Origin(), is_new=True)
    furthest = clock.furthest.steps
    peers.collectives.gather_values("the end", None)
    return furthest


def test_a_newcomer_knows_how_far_the_run_has_come_while_its_copy_travelled():
    assert run_peers(2, front_after_a_copy)[1] == 40


@pytest.mark.parametrize("why_not", ["slow", "is_waiting"])
def test_newcomers_take_turns_among_the_fast_workers_that_train(why_not):
    def source(number):
        mesh = Mesh()
        mesh.update(number=number)
        rows = [
            Row(w + 1, w, State.ACTIVE, endpoint=Endpoint(machine=str(w)), status={why_not: w == 1}) for w in range(4)
        ]
        mesh.members.hear([(row, 0.0) for row in rows])
        return _sources(mesh)[0]

    assert {source(number) for number in range(4, 8)} == {0, 2, 3}


def count_sent_bytes(mesh):
    sent, send = [], mesh.send

    def count(to, topic, head, body=NOTHING, *lane):
        sent.append(len(body))
        return send(to, topic, head, body, *lane)

    mesh.send = count
    return sent


def weights_of(worker):
    return torch.randn(500_000, generator=torch.Generator().manual_seed(worker))


def serve_three_in_a_row(mesh, is_chain):
    """Answer each newcomer before the next asks, and send no piece until all have found their place in the chain."""
    server, send = CopyServer(mesh), mesh.send
    answered, may_send = set(), threading.Event()

    def send_slowly(to, topic, head, body=NOTHING, *lane):
        if topic == "piece":
            answered.add(to.worker)
        if topic == "piece" and len(body):
            while not may_send.is_set():
                time.sleep(0.01)
            time.sleep(0.02)
        return send(to, topic, head, body, *lane)

    def serve_until(is_done):
        while not is_done():
            server.serve(lambda _: {"state_dict": {"x": weights_of(0)}})
            time.sleep(0.01)

    mesh.send = send_slowly
    for turn in (1, 2, 3):
        mesh.tell(turn=turn)
        serve_until(lambda turn=turn: turn in answered)
    serve_until(lambda: not is_chain or all(mesh.members.status(worker).get("is_followed") for worker in (1, 2)))
    may_send.set()
    serve_until(lambda: all(row.status.get("has_copy") for row in mesh.members.living))


def tell_when_followed(mesh):
    on = mesh.on
    mesh.on = lambda topic, handle: on(topic, lambda message: (handle(message), mesh.tell(is_followed=True)))


def copy_to_three(peers, dies=None, is_equal=False):
    """Returns whether the copy is right, and the megabytes sent."""
    mesh, sent, is_right = peers.mesh, count_sent_bytes(peers.mesh), True
    peers.collectives.outlive_losses = True
    peers.begin_session()
    if mesh.worker == 0:
        serve_three_in_a_row(mesh, is_chain=not is_equal)
    else:
        mesh.wait(lambda: mesh.members.status(0).get("turn", 0) >= mesh.worker, list, "")
        tell_when_followed(mesh)
        if mesh.worker == dies:
            send = mesh.send
            mesh.send = lambda *message: die() if sum(sent) else send(*message)
        own = weights_of(0 if is_equal else mesh.worker)
        copy = unpack(fetch_copy(mesh, 0, {"x": own}))
        is_right = torch.equal(copy["state_dict"].get("x", own), weights_of(0))
        mesh.tell(has_copy=True)
    peers.collectives.gather_values("the end", None)
    return is_right, round(sum(sent) / 1e6)


def test_newcomers_with_weights_of_their_own_pass_one_copy_on_to_each_other():
    assert run_peers(4, copy_to_three) == {0: (True, 2), 1: (True, 2), 2: (True, 2), 3: (True, 0)}


def test_a_newcomer_whose_chain_breaks_gets_a_copy_from_the_source():
    found = run_peers(4, copy_to_three, 2)
    assert found.pop(1)[0]  # how much it has passed on depends on when it notices the death
    assert found == {0: (True, 4), 3: (True, 0)}


def test_newcomers_that_have_the_weights_already_copy_nothing():
    assert run_peers(4, copy_to_three, None, True) == dict.fromkeys(range(4), (True, 0))


def start_from_first(peers, is_equal):
    tensors, sent = [weights_of(0 if is_equal else peers.mesh.worker), torch.arange(3)], count_sent_bytes(peers.mesh)
    copy_from_first(peers.collectives, tensors)
    return torch.equal(tensors[0], weights_of(0)), round(sum(sent) / 1e5)


@pytest.mark.parametrize(("is_equal", "sent"), [(True, [0, 0, 0, 0]), (False, [20, 20, 20, 0])])
def test_the_first_of_workers_that_begin_together_sends_its_weights_once_at_most(is_equal, sent):
    assert run(4, start_from_first, is_equal) == {worker: (True, sent[worker]) for worker in range(4)}
