"""A worker that joins learns when the run has reached its first batch, whatever happened to the messages before."""

import threading
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lightning_decgan.engine import join_state
from lightning_decgan.gossip.joining import entry
from lightning_decgan.gossip.progress.clock import BatchRecord, Clock
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.membership.members import Members, Row, State
from lightning_decgan.peers.protocols.objects import pack
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.mesh import Mesh


class Newcomer:
    """A worker without sockets. The test plays the heartbeats of the others."""

    def __init__(self):
        self.mesh = Mesh(timeout=20)
        self.mesh.begin_session()
        self.mesh.update(number=9, state=State.JOINING, run="run")
        self.clock, self.awaited, self.beats = Clock(self.mesh, is_shared=True), {}, 0
        self.group = Group(SimpleNamespace(mesh=self.mesh))

    def hear(self, number, furthest, **fields):
        self.beats += 1
        row = Row(
            number + 1, number, State.ACTIVE, heartbeat=self.beats, run="run", status={"furthest": [1, [*furthest], 0]}
        )
        with self.mesh.changed:
            self.mesh._hear_table([(replace(row, **fields), 0.0)])

    def announce_first_batch(self):
        """Begin to wait for the first batch; returns once that batch is announced."""
        peers = SimpleNamespace(mesh=self.mesh, collectives=SimpleNamespace(awaited=self.awaited))
        arguments = peers, self.group, self.clock, 0.1, bool
        thread = threading.Thread(target=entry.announce_first_batch, args=arguments, daemon=True)
        thread.start()
        self.mesh.wait(lambda: self.mesh.members.own.state is State.ACTIVE, tuple, "to announce its batch", 20)
        return thread


@pytest.fixture
def newcomer():
    worker = Newcomer()
    worker.hear(0, BatchRecord(7, 16, length=50))
    worker.clock.begin_anew(BatchRecord)
    return worker


def test_heartbeats_make_up_for_marks_that_a_broken_link_has_lost(newcomer):
    waiting = newcomer.announce_first_batch()
    assert newcomer.mesh.members.own.since == (1, 7, 24)
    assert waiting.is_alive()
    newcomer.hear(0, BatchRecord(7, 32, length=50))
    waiting.join(20)
    assert not waiting.is_alive()


def test_a_newcomer_comes_when_the_others_wait_for_it_in_a_collective(newcomer):
    waiting = newcomer.announce_first_batch()
    newcomer.awaited[0] = "a validation"
    newcomer.mesh.notify()
    waiting.join(20)
    assert not waiting.is_alive()


def test_a_worker_that_was_ahead_on_its_own_goes_by_the_progress_of_the_run(newcomer):
    newcomer.clock.publish(BatchRecord(7, 100, is_last=True, length=100))
    newcomer.clock.begin_anew(BatchRecord)
    assert (newcomer.clock.furthest.position, newcomer.clock.end.epoch) == ((7, 16), -1)
    assert BatchRecord(*newcomer.mesh.members.own.status["furthest"][1]).position == (7, 16)


def test_the_run_ignores_how_far_an_evicted_worker_has_come(newcomer):
    newcomer.hear(1, BatchRecord(7, 80, length=100), state=State.JOINING)
    assert newcomer.clock.furthest.position == (7, 16)


def test_a_group_that_joins_again_ignores_late_news_of_how_far_it_had_come(newcomer):
    mesh, clock, abandoned = newcomer.mesh, newcomer.clock, BatchRecord(7, 80, length=100)
    mesh.note(group=[mesh.members.own.name, 2])
    clock.begin_anew(BatchRecord)
    newcomer.hear(1, abandoned)
    clock._hear_message(SimpleNamespace(worker=1, head=[1, [abandoned], 1]))
    assert clock.furthest.position == (7, 16)
    clock._hear_message(SimpleNamespace(worker=1, head=[1, [BatchRecord(7, 17, length=50)], 2]))
    assert clock.furthest.position == (7, 17)


def test_an_eviction_is_disputed_until_the_evicted_worker_has_given_way(newcomer):
    newcomer.hear(1, BatchRecord(7, 80, length=100))
    newcomer.hear(0, BatchRecord(7, 16, length=50), evictions=((2, 0, "it has not answered"),))
    assert newcomer.mesh.members.is_disputed
    newcomer.hear(1, BatchRecord(7, 80, length=100), state=State.JOINING, incarnation=1)
    assert not newcomer.mesh.members.is_disputed


def test_a_newcomer_that_is_awaited_without_a_join_state_announces_a_later_batch(newcomer, monkeypatch):
    monkeypatch.setattr(join_state, "_ASK_SECONDS", 0.0)
    mesh = newcomer.mesh

    def announce_first_batch():
        mesh.update(since=(1, 7, 40))
        mesh.inbox["join state"].append(Message(0, [1, 7, 40], pack({"batch": 39}), {}))

    node = SimpleNamespace(
        connection=Mock(_mesh=mesh, world=SimpleNamespace(workers=()), collectives=newcomer),
        group=newcomer.group,
        between_batches=bool,
        wait=lambda *arguments: mesh.wait(*arguments, timeout=20),
        _joiner=SimpleNamespace(announce_first_batch=announce_first_batch),
    )
    join_states = join_state.JoinStates(node, dict)
    mesh.update(state=State.ACTIVE, since=(1, 7, 4))
    newcomer.awaited[0] = "a meeting"
    assert join_states.wait() == {"batch": 39}


@pytest.mark.parametrize(
    ("fields", "who_joins"),
    [
        ({"side": 1}, "the other"),
        ({"side": 5}, "this one"),
        ({"state": State.JOINING}, ""),
        ({"since": (1, 7, 40)}, ""),
    ],
)
def test_of_two_workers_that_have_trained_apart_one_joins_again(fields, who_joins):
    """The other may have cancelled its eviction because it has first heard from a newcomer, which it need not obey."""
    own, partner, apart = (Row(number + 1, number, State.ACTIVE, run="run") for number in range(3))
    members = Members(own, timeout=4, is_open=True)
    members.hear([(partner, 0.0), (apart, 0.0)])
    members.evict(apart.name, "it has not answered")
    returning = Members(replace(apart, heartbeat=1, incarnation=1, **fields), timeout=4, is_open=True)
    answers = members.hear(returning.table())
    assert (members.own.state is State.JOINING) == (who_joins == "this one")
    assert (2 not in members.view.rows) == (who_joins == "the other")
    if who_joins == "the other":
        returning.hear(dict(answers)[apart.name])
        assert returning.own.state is State.JOINING


def test_a_worker_keeps_no_records_of_batches_that_it_has_passed():
    clock = Clock(Mesh(timeout=20), is_shared=False)
    for batch in range(1, 100):
        clock.publish(BatchRecord(0, batch))
    assert [batch for batch in range(100) if clock.at((0, batch))] == [99]
