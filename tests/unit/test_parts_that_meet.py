"""Two races of workers that have trained apart. A storm's seed stops reaching a race when the timing changes."""

from types import SimpleNamespace

import pytest

from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.gossip.exchange.link import Head
from lightning_decgan.peers.membership.members import Row, State
from lightning_decgan.peers.transport.mesh import Mesh


@pytest.mark.parametrize(("own", "theirs", "accepted_gap"), [(100.0, 10.0, 0.0), (10.0, 100.0, 90.0)])
def test_only_the_older_end_of_a_refused_swap_accepts_its_gap(own, theirs, accepted_gap):
    head = Head(version=0, norm=1.0, stake=1.0, tolerance=5.0)
    link = SimpleNamespace(sent=head._replace(amount=own), gap=0.0)
    arrived = SimpleNamespace(head=head._replace(amount=theirs))
    AsynchronousExchange._complete(SimpleNamespace(_least_fresh_amount=0.0), link, arrived, mass=1.0, tally=None)
    assert link.gap == accepted_gap


def test_a_returning_worker_is_told_that_its_messages_were_discarded():
    mesh, posted = Mesh(), []
    mesh._post = lambda name, envelope, *_: posted.append((name, envelope["topic"]))
    mesh._ignored.add(7)  # its message came while it counted as lost
    with mesh.changed:
        mesh.hear([(Row(name=7, number=1, state=State.ACTIVE), 0.0)])
    assert posted == [(7, "break")]
