"""From whom a newcomer copies, and how whole models travel between workers."""

import pytest
import torch

from lightning_decgan.gossip.joining.entry import sources
from lightning_decgan.peers.membership.members import Endpoint, Row, State
from lightning_decgan.peers.protocols.averages import copy_from_first
from lightning_decgan.peers.transport.link import NOTHING
from lightning_decgan.peers.transport.mesh import Mesh
from tests.peers.processes import run

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("why_not", ["slow", "is_waiting"])
def test_newcomers_take_turns_among_the_fast_workers_that_train(why_not):
    def source(number):
        mesh = Mesh()
        mesh.update(number=number)
        rows = [
            Row(w + 1, w, State.ACTIVE, endpoint=Endpoint(machine=str(w)), status={why_not: w == 1}) for w in range(4)
        ]
        mesh.members.hear([(row, 0.0) for row in rows])
        return sources(mesh)[0]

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


def start_from_first(peers, is_equal):
    tensors, sent = [weights_of(0 if is_equal else peers.mesh.worker), torch.arange(3)], count_sent_bytes(peers.mesh)
    copy_from_first(peers.collectives, tensors)
    return torch.equal(tensors[0], weights_of(0)), round(sum(sent) / 1e5)


@pytest.mark.parametrize(("is_equal", "sent"), [(True, [0, 0, 0, 0]), (False, [20, 20, 20, 0])])
def test_the_first_of_workers_that_begin_together_sends_its_weights_once_at_most(is_equal, sent):
    assert run(4, start_from_first, is_equal) == {worker: (True, sent[worker]) for worker in range(4)}
