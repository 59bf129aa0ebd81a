"""A run that has begun anew gives way to the one that has gone on, between any two lines of a program."""

import pytest
import torch

from lightning_decgan.peers.membership.members import Row, State
from lightning_decgan.peers.protocols.averages import average
from lightning_decgan.peers.rendezvous import meeting


@pytest.fixture
def peers():
    """Of worker 0, which has just heard from worker 1 of the older run."""
    peers = meeting.alone()
    peers.mesh.members.is_open, peers.mesh.world_timeout = True, 1.0
    peers.mesh.update(run="begun anew")
    verdict = peers.mesh.members.own.name, 0, "it trains in another run"
    older = Row(name=1, number=1, state=State.ACTIVE, run="gone on", given=2, step=500, evictions=(verdict,))
    peers.mesh.members.hear([(older, 0.0)])
    return peers


def test_a_worker_keeps_its_number_until_the_next_batch(peers):
    mesh, world, collectives, _ = peers
    assert average(collectives, [torch.ones(3)], counted=1).means[0].tolist() == [1, 1, 1]
    assert (mesh.worker, world.workers) == (0, (0,))
    world.enter((0, 1, 0))
    assert (mesh.worker, world.workers) == (2, (1, 2))
