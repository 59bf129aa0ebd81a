"""Guests enter a run that goes on: they get a copy, take part from a batch on, and leave nothing behind."""

from __future__ import annotations

import gc
import io
import itertools
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import torch

from lightning_decgan.cli.main import main
from lightning_decgan.invitation import Invitation
from lightning_decgan.peers import (
    GivenUp,
    Members,
    Mesh,
    PeerError,
    Peers,
    Place,
    WorkerFailed,
    alone,
    enter,
    greeting,
    look,
    machine,
    meet,
)
from lightning_decgan.peers.connection import Frame, Kind
from lightning_decgan.peers.greeting import call
from lightning_decgan.peers.members import Card
from lightning_decgan.peers.security import tls_contexts
from lightning_decgan.strategy import start
from lightning_decgan.strategy.joining import handover
from lightning_decgan.strategy.joining.open_run import OpenRun
from lightning_decgan.strategy.joining.reunion import Lookout, Move, Side
from lightning_decgan.topology import Ring, rebuild
from tests.distributed.workers import free_port

GUESTS = int(os.environ.get("GUESTS", "300"))
WAITS = timedelta(seconds=5), timedelta(seconds=30)
COPY = {"weights": torch.arange(100_000.0), "steps": 7}


def _standing() -> bytes:
    file = io.BytesIO()
    torch.save({"batch": 7}, file)
    return file.getvalue()


@contextmanager
def _a_run(
    key: str, gives_up_first_guest: bool = False, copy: Callable[[], dict[str, Any]] = lambda: COPY
) -> Iterator[tuple[Peers, Invitation]]:
    """A run of one worker, which lets others in every millisecond."""
    invitation = Invitation("127.0.0.1", 31_000 + os.getpid() % 1000, key)
    host, has_ended = meet(Place.of(invitation, 0), timeout=5.0), threading.Event()

    def train() -> None:
        if gives_up_first_guest:
            while 1 not in host.mesh.connections and not has_ended.wait(0.001):
                pass
            host.mesh.give_up(1, "it was frozen")
        while not has_ended.wait(0.001):
            host.entrance.let_in(copy, _standing)

    thread = threading.Thread(target=train)
    thread.start()
    try:
        yield host, invitation
    finally:
        has_ended.set()
        thread.join()
        host.mesh.close()


def test_a_guest_gets_a_copy_and_takes_part() -> None:
    with _a_run("a-guest") as (host, invitation):
        host.mesh.about = lambda: {"steps": 7}
        guest = enter(Place.of(invitation), timeout=5.0)
        assert (guest.mesh.worker, host.mesh.members.guests, host.mesh.members.workers) == (1, (1,), (0,))
        copy = torch.load(guest.entrance.get_copy(), weights_only=True)
        assert torch.equal(copy["weights"], COPY["weights"])
        assert guest.entrance.take_part() == _standing()
        assert guest.mesh.members.workers == host.mesh.members.workers == (0, 1)
        assert look(Place.of(invitation))["about"]["0"] == {"steps": 7}
        guest.mesh.close()


def test_a_newcomer_answers_whoever_repeats_a_collective_that_the_lost_first_member_had_finished() -> None:
    lost = alone().background
    lost.gather_values("what it has found")
    with _a_run("repeats") as (host, invitation):
        guest = enter(Place.of(invitation), timeout=5.0)
        guest.entrance.take_part()
        threading.Timer(0.2, guest.background.load_state_dict, [lost.state_dict()]).start()
        assert host.background.gather_values("something else") == ["what it has found"]
        guest.mesh.close()


def test_weights_that_a_guest_has_do_not_travel() -> None:
    frozen, other, trained = torch.zeros(100_000), torch.ones(3), torch.ones(5)
    state = {"frozen": frozen, "other": other, "trained": trained}
    with _a_run("known", copy=lambda: {"state_dict": dict(state)}) as (_, invitation):
        guest = enter(Place.of(invitation), timeout=5.0)
        file = guest.entrance.get_copy({"frozen": frozen.clone(), "other": 2 * other, "gone": other})
        assert file.seek(0, io.SEEK_END) < frozen.nbytes
        file.seek(0)
        assert torch.load(file, weights_only=True)["state_dict"].keys() == {"other", "trained"}
        guest.mesh.close()


def test_a_guest_may_be_another_user_of_the_same_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    with _a_run("another-user") as (host, invitation):
        monkeypatch.setattr(os, "getuid", lambda: 12345)
        guest = enter(Place.of(invitation), timeout=5.0)
        guest.entrance.take_part()
        assert host.mesh.members.workers == (0, 1)
        guest.mesh.close()


def test_guests_that_enter_together_do_not_throw_each_other_out() -> None:
    with _a_run("together") as (host, invitation):
        guests = [enter(Place.of(invitation), timeout=5.0) for _ in range(4)]
        for guest in guests:
            assert torch.load(guest.entrance.get_copy(), weights_only=True)["steps"] == 7
        for guest in guests:
            guest.entrance.take_part()
        assert host.mesh.members.workers == (0, 1, 2, 3, 4)
        assert all(set(guest.mesh.connections) == {0, 1, 2, 3, 4} - {guest.mesh.worker} for guest in guests)
        for guest in guests:
            guest.mesh.close()


def test_whoever_comes_after_the_end_is_told_so() -> None:
    with _a_run("the-end") as (host, invitation):
        guest = enter(Place.of(invitation), timeout=5.0)
        host.entrance.close()
        with pytest.raises(PeerError, match="the training has ended"):
            guest.entrance.take_part()
        guest.mesh.close()


def test_status_says_who_is_there_or_why_nobody_answers(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for wait in ("_SECONDS", "_BETWEEN_SECONDS"):
        monkeypatch.setattr(f"lightning_decgan.cli.status.{wait}", 0.0)
    with _a_run("status") as (host, invitation):
        host.mesh.about = lambda: {"steps": 7, "seconds": time.time()}
        assert main(["status", str(invitation)]) == 0
        assert capsys.readouterr().out.splitlines()[0] == "1 worker"
        assert main(["status", str(replace(invitation, key="another"))]) == 2
        assert "does not know this run's key" in capsys.readouterr().err
    assert main(["status", str(invitation)]) == 2
    assert "nobody listens at 127.0.0.1" in capsys.readouterr().err


def test_an_address_with_a_dot_too_many_is_a_name_that_nobody_knows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("lightning_decgan.cli.status._SECONDS", 0.0)
    assert main(["status", "192.168..5:7117/key"]) == 2
    assert "the name '192.168..5' is not known on this machine" in capsys.readouterr().err


def test_a_guest_that_is_given_up_while_it_enters_tries_again(tmp_path: Path) -> None:
    with _a_run("impatient", gives_up_first_guest=True) as (host, invitation):
        run = OpenRun([invitation], 5.0, False, tmp_path / "invitations")
        try:
            guest, standing = run.join(MagicMock(), *WAITS)
            assert standing == {"batch": 7}
            assert guest.mesh.worker == 2
            assert host.mesh.members.workers == (0, 2)
        finally:
            start.disconnect()


def test_a_newcomer_waits_for_no_machine_that_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    has_joined, gone, given_up = threading.Event(), Invitation("127.0.0.1", free_port(), "gone"), []

    def answers_unless_gone(place: Place) -> bool:
        if place.port == gone.port and not has_joined.wait(10):
            given_up.append(place)
        return place.port != gone.port

    monkeypatch.setattr("lightning_decgan.strategy.joining.reunion.answers", answers_unless_gone)
    with _a_run("gone") as (host, invitation):
        try:
            OpenRun([gone, invitation], 5.0, False, tmp_path / "invitations").join(MagicMock(), *WAITS)
            assert (host.mesh.members.workers, given_up) == ((0, 1), [])
        finally:
            has_joined.set()
            start.disconnect()


def test_two_behind_routers_soon_know_that_they_cannot_reach_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    connect, rings = greeting.connect, []

    def connect_to_host_alone(card: Card, tls: Any, seconds: float, ring_seconds: float) -> socket.socket:
        if card.port != invitation.port:
            rings.append(ring_seconds)
            raise TimeoutError
        return connect(card, tls, seconds, ring_seconds)

    monkeypatch.setattr(machine, "name", partial(next, map(str, itertools.count())))  # no two share one
    monkeypatch.setattr(greeting, "connect", connect_to_host_alone)
    monkeypatch.setattr("lightning_decgan.peers.calls.DIAL_SECONDS", 30.0)  # whoever waits for a call is seen to
    with _a_run("two-routers") as (host, invitation), ThreadPoolExecutor() as pool:
        first = enter(Place.of(invitation), timeout=5.0)
        first.entrance.take_part()
        second = pool.submit(enter, Place.of(invitation), 5.0).result(timeout=20)
        second.entrance.take_part()
        assert (host.mesh.members.workers, host.mesh.members.apart) == ((0, 1, 2), {(1, 2)})
        assert len(rings) == 2
        assert max(rings) < greeting.DIAL_SECONDS
        for guest in first, second:
            guest.mesh.close()


def test_a_newcomer_does_not_wait_for_a_guest_that_has_never_come(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lightning_decgan.peers.calls.DIAL_SECONDS", 30.0)
    with _a_run("never-come") as (host, invitation), ThreadPoolExecutor() as pool:
        host.mesh.report(guest=Card("elsewhere", "ghost", "127.0.0.1", free_port()))
        guest = pool.submit(enter, Place.of(invitation), 5.0).result(timeout=20)
        guest.entrance.take_part()
        assert host.mesh.members.everybody == {0, 2}
        guest.mesh.close()


def test_a_newcomer_compares_itself_with_one_worker_as_others_may_be_silent(tmp_path: Path) -> None:
    with _a_run("one-is-enough") as (host, invitation):
        host.mesh.about = lambda: {"description": ["rounds: 1"], "code": {}}
        silent, questions = enter(Place.of(invitation), timeout=5.0), []
        silent.entrance.take_part()
        silent.mesh.handlers[Kind.ABOUT] = lambda frame, payload: questions.append(frame)
        run = OpenRun([invitation], 5.0, False, tmp_path / "invitations")
        with pytest.raises(SystemExit):
            run.check({"description": ["rounds: 2"], "code": {}})
        assert not questions
        silent.mesh.close()


def test_a_look_leaves_no_socket_open(recwarn: pytest.WarningsRecorder) -> None:
    with _a_run("closed") as (_, invitation):
        gc.collect()
        recwarn.clear()
        look(Place.of(invitation))
        assert not [warning for warning in recwarn if warning.category is ResourceWarning]


def test_whoever_can_reach_nobody_enters_through_a_members_call() -> None:
    with _a_run("behind-routers") as (host, invitation):
        port = free_port()
        with ThreadPoolExecutor() as pool:
            entering = pool.submit(enter, Place.of(replace(invitation, port=port)), 5.0)
            while not entering.done():
                with suppress(TimeoutError):
                    seeker = look(Place.of(replace(invitation, port=port)), 0.0)["card"]
                    host.mesh.invite(Card(**{**seeker, "address": "127.0.0.1"}))
                time.sleep(0.1)
        guest = entering.result()
        assert guest.entrance.take_part() == _standing()
        assert host.mesh.members.workers == (0, 1)
        assert host.mesh.members.cards[1].port == port
        guest.mesh.close()


def test_numbers_are_not_mixed_up_with_those_who_had_them_before() -> None:
    with _a_run("the-next") as (host, invitation):
        guest = enter(Place.of(invitation), timeout=5.0)
        run, tls = Place.of(invitation).run, tls_contexts(invitation.key)[1]
        there = replace(host.mesh.members.cards[0], machine="another", address="127.0.0.1")
        card = host.mesh.members.cards[1]

        def ask(of: Card, by: Card) -> str | None:
            return call(of, run, tls, {"purpose": "ask", "worker": 1, "workers": 1, "card": vars(by)})[1].get("refusal")

        assert ask(there, card) is None
        assert ask(there, replace(card, socket_name="before")) == "another worker has its number"
        with pytest.raises(ConnectionResetError):
            ask(replace(there, socket_name="before"), card)
        guest.mesh.close()


def test_a_worker_that_comes_back_listens_at_its_old_port() -> None:
    with _a_run("the-port") as (_, invitation), socket.create_server(("", 0)) as free:
        place = replace(Place.of(invitation), own_port=free.getsockname()[1])
        free.close()
        for worker in range(1, 5):
            guest = enter(place, timeout=5.0)
            assert guest.mesh.members.cards[worker].port == place.own_port
            guest.mesh.stop_listening()
            threading.Thread(target=guest.mesh.close).start()


def test_who_has_left_takes_no_more_calls() -> None:
    """Else a worker that comes back may wait for the one that it was before."""
    mesh = Mesh(0, Members(1, (0,)))
    mesh.close()
    own, others = socket.socketpair()
    others.settimeout(5.0)
    mesh.connect(1, own, own)
    assert others.recv(1) == b""


def test_who_was_given_up_while_it_slept_does_not_write_itself_back() -> None:
    members = Members(1, (0, 1, 2)).without({2: "it was frozen"})
    mesh = Mesh(1, members)
    mesh.adopt(Members(5, (1, 2)), source=2)  # which takes 0 for lost, since it has heard of nobody
    assert (mesh.members.workers, mesh.members.number) == ((0, 1), 6)
    mesh.adopt(Members(9, (2, 3)), source=2)  # on the other side of a split
    assert mesh.members.workers == (0, 1)


def test_who_has_failed_in_the_next_run_already_is_not_waited_for() -> None:
    mesh = Mesh(0, Members(1, (0, 1)))
    mesh.handlers[Kind.FAILED](Frame(Kind.FAILED, source=1, number=1), torch.tensor([*b"no such file"]).byte())
    mesh.check()
    mesh.begin_session()
    with pytest.raises(WorkerFailed, match="no such file"):
        mesh.check()


def test_after_a_pause_of_its_own_a_worker_gives_nobody_up_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    now, pauses, (own, _silent) = time.monotonic(), iter([0.5, 0.0, 0.1, 0.0]), socket.socketpair()
    monkeypatch.setattr("lightning_decgan.peers.mesh.time", SimpleNamespace(monotonic=lambda: now))
    mesh = Mesh(0, Members(1, (0, 1)), timeout=0.8)
    connection = mesh.connect(1, own, own)

    def has_paused() -> bool:
        nonlocal now
        pause = next(pauses)
        now += pause
        return not pause

    mesh.wait(has_paused, lambda: [1], "to come")
    now += 2.0
    mesh.wait(has_paused, lambda: [1], "to come")
    assert not connection.ended


def test_a_worker_that_cannot_go_on_itself_does_not_end_the_run_for_others() -> None:
    with _a_run("leaving") as (host, invitation):
        host.mesh.fail("an error")
        with pytest.raises(TimeoutError, match="no worker of the run could be reached"):  # yet: others may answer
            enter(Place.of(invitation), timeout=5.0, seconds=0.2)


def test_who_comes_while_others_wait_for_each_other_does_not_wait_for_their_swaps() -> None:
    with _a_run("meanwhile") as (host, invitation):
        first, second = (enter(Place.of(invitation), timeout=5.0) for _ in range(2))
        first.entrance.take_part()
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(host.collectives.gather_bytes, b"host")
            while not host.collectives.missing:
                time.sleep(0.001)
            second.entrance.take_part()
            second.swaps.restart()
            assert second.swaps.begin(0, version=1, neighbors=[0]) == [0]
            second.swaps.post(0, 0, 1.0, torch.ones(3, dtype=torch.uint8))
            assert pool.submit(second.swaps.take, 0, 0).result(timeout=4) is None
            while first.mesh.members != host.mesh.members:
                time.sleep(0.001)
            others = [pool.submit(guest.collectives.gather_bytes, b"guest") for guest in (first, second)]
            assert [each.result(timeout=4) for each in (waiting, *others)] == 3 * [[b"host", b"guest", b"guest"]]
        first.mesh.close()
        second.mesh.close()


def test_a_worker_that_finds_nobody_any_more_goes_on_alone_and_can_be_joined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lightning_decgan.strategy.joining.open_run._ALONE_SECONDS", 0.5)
    with _a_run("lonely") as (host, invitation):
        run = OpenRun([invitation], 5.0, False, tmp_path / "invitations")
        before, _ = run.join(MagicMock(), *WAITS)
        run.follow(before.mesh)
        host.mesh.stop_listening()
        name = host.mesh.members.run
    start.disconnect()
    try:
        alone, standing = run.join(MagicMock(), *WAITS, _standing())
        assert (standing, alone.mesh.members.workers, alone.mesh.members.run) == ({"batch": 7}, (0,), name)
        own = alone.mesh.members.cards[0]
        guest = enter(Place.of(replace(invitation, port=own.port)), timeout=5.0)
        assert guest.mesh.members.workers == (0,)
        guest.mesh.close()
    finally:
        start.disconnect()


@pytest.mark.parametrize(("steps", "copied"), [(50, [7]), (95, [])])
def test_who_comes_from_the_other_side_of_a_split_keeps_its_weights_unless_it_is_far_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int, copied: list[int]
) -> None:
    monkeypatch.setattr("lightning_decgan.strategy.joining.open_run._LOOK_SECONDS", 0.0)
    copies: list[dict] = []
    monkeypatch.setattr(handover, "take_over", lambda _, copy: copies.append(copy))
    with _a_run("far-behind") as (host, invitation):
        host.mesh.about = lambda: {"steps": 100}
        mesh = Mesh(1, Members(1, (1,), cards={1: Card(socket_name="behind")}, run=host.mesh.members.run))
        mesh.about = lambda: {"steps": steps}
        run = OpenRun([invitation], 5.0, False, tmp_path / "invitations")
        run.follow(mesh)
        until = time.monotonic() + 30
        while run.move is None and time.monotonic() < until:
            time.sleep(0.001)
        assert run.move is not None
        try:
            run.join(MagicMock(), *WAITS)
            assert [copy["steps"] for copy in copies] == copied
        finally:
            start.disconnect()


def _side(workers: tuple[int, ...], steps: int) -> Side:
    cards = {worker: Card(socket_name=f"of-{worker}") for worker in workers}
    return Side(Members(2, workers, cards=cards), [{"steps": steps, "split_step": 400}] * len(workers))


@pytest.mark.parametrize(
    ("stays", "joins", "keeps_weights"),
    [
        pytest.param(_side((1, 2), 1000), _side((0,), 1000), True, id="smaller"),
        pytest.param(_side((0, 3), 1000), _side((1, 2), 1050), True, id="as large"),
        pytest.param(_side((0, 1), 1170), _side((2,), 1435), True, id="alone and faster"),
        pytest.param(_side((0, 1), 1170), _side((2,), 700), False, id="alone and slow"),
        pytest.param(_side((4,), 1000), _side((0, 1, 2, 3), 410), False, id="four that have slept"),
    ],
)
def test_one_side_of_a_split_joins_the_other(stays: Side, joins: Side, keeps_weights: bool) -> None:
    assert (stays.should_join(joins), joins.should_join(stays)) == (False, True)
    assert joins.is_behind(stays) != keeps_weights


def test_the_larger_side_comes_at_its_second_look_if_the_smaller_one_cannot_call_it() -> None:
    with _a_run("behind-a-router") as (host, invitation):
        smaller = Lookout(host.mesh, invitation)
        host.mesh.about = lambda: {"steps": 100, "cannot_call": smaller.cannot_call}
        cards = {worker: Card(socket_name=f"of-{worker}", address="127.0.0.1", port=free_port()) for worker in (1, 2)}
        mesh = Mesh(1, Members(1, (1, 2), cards=cards, run=host.mesh.members.run))
        mesh.about = lambda: {"steps": 100}
        larger = Lookout(mesh, invitation)
        assert larger.look_around([]) is None
        assert smaller.look_around([]) is None
        assert larger.look_around([]) == Move(invitation, keeps_weights=True)


def test_who_looks_at_its_own_side_by_another_address_is_not_taken_for_one_behind_a_router() -> None:
    with _a_run("own-side") as (host, invitation):
        guest = enter(Place.of(invitation), timeout=5.0)
        guest.entrance.take_part()
        look(Place.of(invitation), 5.0, guest.mesh)
        lookout = Lookout(host.mesh, invitation)
        assert (lookout.look_around([]), lookout.cannot_call) == (None, None)
        guest.mesh.close()


def test_a_worker_that_was_given_up_and_forgotten_looks_for_nobody() -> None:
    with _a_run("forgotten") as (_, invitation):
        mesh = Mesh(1, Members(1, (0, 1), cards={0: Card(socket_name="first"), 1: Card(socket_name="second")}))
        mesh.adopt(Members(60, (0,), cards={0: Card(socket_name="first")}))
        assert Lookout(mesh, invitation).look_around([]) is None


def test_a_list_of_somebody_who_has_not_heard_of_a_loss_leaves_nobody_on_it_whom_only_the_lost_one_reached() -> None:
    mesh = Mesh(0, Members(5, (0, 2, 3), gone={1: "it has not answered"}))
    mesh.adopt(Members(6, (0, 1, 2, 3), apart=frozenset({(0, 3), (2, 3)})), source=2)
    assert mesh.members.workers == (0, 2)


def test_whichever_ways_are_cut_the_workers_of_the_next_list_can_gossip() -> None:
    draw, pairs = random.Random(0), list(itertools.combinations(range(8), 2))
    for _ in range(300):
        mesh = Mesh(worker := draw.randrange(8), Members(1, tuple(range(8))))
        mesh.report(apart=draw.sample(pairs, draw.randrange(12, 24)))
        members = mesh.members
        assert worker in members.workers
        assert not any(map(members.unreachable_from, members.workers))
        assert rebuild(Ring(8), members.workers, members.apart).workers == len(members.workers)


def test_of_two_workers_whose_connection_breaks_the_first_one_goes_on() -> None:
    with _a_run("two-cut-apart") as (host, invitation):
        for _ in range(12):  # either may notice it first
            guest = enter(Place.of(invitation), timeout=5.0)
            guest.entrance.take_part()
            guest.mesh.connections[0].close("cut by this test")
            with pytest.raises(GivenUp, match="was given up"):
                guest.mesh.wait(lambda: None, lambda: [], "to be given up", patience=10)
            until = time.monotonic() + 10
            while host.mesh.members.workers != (0,) and time.monotonic() < until:
                time.sleep(0.001)
            host.mesh.check()
            assert host.mesh.members.workers == (0,)


@pytest.mark.slow
def test_many_guests_leave_nothing_behind() -> None:
    def held() -> tuple[int, int, int]:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return threading.active_count(), len(os.listdir("/proc/self/fd")), pages

    with _a_run("many-guests") as (host, invitation):
        for number in range(GUESTS):
            if number == 100:
                before = held()
            guest = enter(Place.of(invitation), timeout=5.0)
            guest.entrance.take_part()
            if number % 2:
                guest.mesh.close()
            else:  # as if it had died
                for connection in list(guest.mesh.connections.values()):
                    connection.close("cut by this test")
                guest.mesh.close()
            until = time.monotonic() + 10
            while host.mesh.members.workers != (0,) and time.monotonic() < until:
                time.sleep(0.001)
            assert host.mesh.members.workers == (0,)
        time.sleep(1)
        after = held()
        assert len(host.mesh.members.to_json()) < 20_000
    assert all(later <= earlier * 1.02 + 1 for earlier, later in zip(before, after, strict=True)), (before, after)


ENDS_DURING_A_LOOK = """
import atexit, pathlib, sys, threading, time
from lightning_decgan.invitation import Invitation
from lightning_decgan.peers import Place, meet
from lightning_decgan.strategy.joining.open_run import OpenRun
from lightning_decgan.strategy.joining.reunion import Lookout

looks, ends, look_around = threading.Event(), threading.Event(), Lookout.look_around

def late(*arguments):
    looks.set()
    ends.wait()
    return look_around(*arguments)

Lookout.look_around = late
here, lost = (Invitation("127.0.0.1", int(port), "key") for port in sys.argv[1:3])
peers = meet(Place.of(here, 0))
OpenRun([here, lost], 5.0, False, pathlib.Path(sys.argv[3])).follow(peers.mesh)
assert looks.wait(60)
atexit.register(lambda: ends.set() or time.sleep(1))  # as when it says goodbye
"""


@pytest.mark.processes
def test_a_worker_that_ends_while_it_looks_for_lost_ones_prints_no_traceback(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ENDS_DURING_A_LOOK, str(free_port()), str(free_port()), str(tmp_path / "known")]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert "Traceback" not in ended.stderr
