"""How the workers of a run find each other: one address, one port each, one key.

Workers that are started together meet:

    1. Worker 0 listens; every other worker calls it until it is there, and says how it can be reached itself.
    2. When all have come, worker 0 sends everybody the first list of members.
    3. Each pair connects: the higher number calls, and if it cannot reach the other, the other calls it.
    4. Everybody tells worker 0 whom it cannot reach. Worker 0 sends a list with these pairs and begins the run.

Whoever comes later enters: it calls any member, gets a number as a guest, and connects with everybody as in step 3. The
first member puts it on the list of workers when it is ready (`entrance.py`). If all members are behind routers, it can
call nobody: it listens where the run is known to be, and a member that looks there invites it.

On one machine nothing listens to the network: workers meet at Unix sockets (`machine.py`).
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from lightning_decgan.invitation import is_here
from lightning_decgan.peers.calls import CallingMesh
from lightning_decgan.peers.collectives import Collectives
from lightning_decgan.peers.connection import Frame, Kind
from lightning_decgan.peers.entrance import Entrance
from lightning_decgan.peers.greeting import DIAL_SECONDS
from lightning_decgan.peers.members import Members
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.place import Place, call_until_there
from lightning_decgan.peers.swaps import Swaps

_log = logging.getLogger("lightning_decgan")

_LOOK_SECONDS = 0.5
_NEWS_SECONDS = 10.0  # between two messages about somebody who has not come yet
_RESEND_SECONDS = 1.0  # after which TCP tries again, if its first packet was lost


class Peers(NamedTuple):
    """What a worker shares with the others: connections and members, and what is done over them."""

    mesh: Mesh
    collectives: Collectives
    swaps: Swaps
    entrance: Entrance
    background: Collectives


def alone(worker: int = 0) -> Peers:
    """The peers of a run of one worker."""
    return _peers_over(Mesh(worker, Members(1, (worker,))))


def meet(
    place: Place, timeout: float = 30.0, patience: float = 1800.0, check_workers: Callable[[], None] = lambda: None
) -> Peers:
    """Connect this worker with all others that are started with it; every one of them must call this.

    Args:
        place: where this worker stands, and where to meet.
        timeout: seconds after which a worker that answers nothing is given up.
        patience: seconds to wait for the others.
        check_workers: called now and then; raises an error if somebody who is waited for has ended already.

    Raises:
        TimeoutError: somebody did not come, or could not be reached; the message says who, where, and what to do.
        PeerError: worker 0 does not take this worker, or its address cannot be used.
    """
    mesh = _Founder(place, timeout, patience, check_workers)
    return _begin(mesh, mesh.begin)


def enter(place: Place, timeout: float = 30.0, patience: float = 1800.0, seconds: float = 10.0) -> Peers:
    """Become a guest of a run that goes on, connected with all its workers.

    Args:
        place: where to call any of its workers.
        timeout: seconds after which a worker that answers nothing is given up.
        patience: seconds to wait for a worker that answers, but does not come.
        seconds: to wait for somebody who answers there.

    Raises:
        TimeoutError: nobody answers there; the message says what to do.
        PeerError: the run does not take this worker.
    """
    mesh = _Guest(place, timeout, patience)
    peers = _begin(mesh, partial(mesh.enter, seconds))
    peers.swaps.is_paused = True  # until it takes part, and calls `restart`
    return peers


def _begin(mesh: Mesh, begin: Callable[[], None]) -> Peers:
    # Before the first connection: this sets the handlers for frames that may come with it.
    peers = _peers_over(mesh)
    try:
        begin()
    except BaseException:
        mesh.close()
        raise
    return peers


def _peers_over(mesh: Mesh) -> Peers:
    collectives = Collectives(mesh)
    return Peers(mesh, collectives, Swaps(collectives), Entrance(mesh), Collectives(mesh, is_background=True))


class _Founder(CallingMesh):
    """The mesh of a worker that is started together with the others."""

    def __init__(self, place: Place, timeout: float, patience: float, check_workers: Callable[[], None]) -> None:
        self._check_workers, self._reported = check_workers, set[int]()
        super().__init__(place, timeout, patience)
        self.handlers[Kind.WELCOME] = lambda frame, payload: self._reported.add(frame.source)

    def begin(self) -> None:
        """Meet those who are started together: the four steps at the head of this module."""
        place = self._place
        if place.worker == 0:
            self._wait_for(lambda: set(range(1, place.workers)) - self.connections.keys(), "to come")
            everybody, run = tuple(range(place.workers)), secrets.token_hex(8)
            self.publish(Members(1, everybody, given=place.workers, cards=dict(self._cards), run=run))
            self._wait_for(lambda: set(self.members.workers[1:]) - self._reported, "to connect with each other")
            # Whoever says so again has not got the answer.
            self.handlers[Kind.WELCOME] = lambda frame, payload: self.send(frame.source, Frame(Kind.WELCOME))
            self.send_all(Frame(Kind.WELCOME))
            return
        until = time.monotonic() + self.patience
        while not self.members.number:  # worker 0 may end before all have come, and be started again
            line, _ = call_until_there(place, self._calling, self._hello("join"), until - time.monotonic())
            self.connect(0, *line)
            self._wait_for(
                lambda: set() if self.members.number else {0} & self.connections.keys(), "to send the list of members"
            )
        self.report(apart=self._connect_with(range(1, place.worker)))
        while {0} & set(self.members.workers) - self._reported:
            known = self.members.number  # if a connection breaks, and one of the two messages is lost, it grows
            self.send(0, Frame(Kind.WELCOME))
            self._wait_for(
                lambda: {0} - self._reported if self.members.number == known else set(),  # noqa: B023
                "to begin",
            )

    def _wait_for(self, missing: Callable[[], set[int]], purpose: str) -> None:
        place, began, told = self._place, time.monotonic(), time.monotonic()
        with self.changed:
            while missing():
                self.check()
                self._check_workers()
                now = time.monotonic()
                text = f"worker {place.worker} waits for workers {sorted(missing())} of {place.workers} {purpose}"
                if place.address:
                    text += f" at {place.address}, port {place.port}"
                if now - began > self.patience:
                    raise TimeoutError(f"{text}: they did not within {self.patience:g} s")
                if now - told > _NEWS_SECONDS:
                    told = now
                    _log.warning("%s", text)
                self.changed.wait(_LOOK_SECONDS)


class _Guest(CallingMesh):
    """The mesh of a worker that comes later."""

    def enter(self, seconds: float) -> None:
        """Become a guest of a run that goes on."""
        hello, patience = self._hello("enter"), 1.5 * self.timeout  # the first member may be gone, and not missed yet
        try:
            line, answer = call_until_there(self._place, self._calling, hello, seconds, patience)
        except TimeoutError:
            # A member that looks for the run at this worker's address may be about to call it: see `invite`.
            is_own = self._card.port == self._place.port and is_here(self._place.address)
            seconds = DIAL_SECONDS if self.members.number or is_own else 0.0
            with self.changed:
                if not self.changed.wait_for(lambda: self.connections, seconds):
                    raise
        else:
            line.close()
            if self._accept(answer):
                self._connect_to_contact(int(answer["contact"]))
        # Guests with higher numbers call this one.
        others = [other for other in self.members.everybody if other < self.worker and other not in self.connections]
        apart = self._connect_with(others)
        # Some may have been invited by somebody who was lost before they came.
        gone = {w: "it has not come" for w, _ in apart if w in self.members.guests and not self._others_reach(w)}
        self.report(gone, [pair for pair in apart if pair[0] not in gone])

    def _connect_to_contact(self, contact: int) -> None:
        began = time.monotonic()
        # It has answered there, whatever it knows of its address.
        here = replace(self.members.cards[contact], address=self._place.address, port=self._place.port)
        self.members = replace(self.members, cards={**self.members.cards, contact: here})
        if not self._connect_to(contact):
            raise TimeoutError(f"worker {contact} of the run answers at {here.address}, but cannot be connected")
        # That took five round trips: on a slow network other members get longer. Who is slower still calls back.
        self._ring_seconds = min(_RESEND_SECONDS + time.monotonic() - began, DIAL_SECONDS)
