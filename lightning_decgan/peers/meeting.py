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

import errno
import hashlib
import ipaddress
import json
import logging
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from lightning_decgan.invitation import Invitation, explain_failed_call, is_here, listen_to_all
from lightning_decgan.peers import machine
from lightning_decgan.peers.collectives import Collectives
from lightning_decgan.peers.connection import Frame, Kind, write_frame
from lightning_decgan.peers.entrance import Entrance
from lightning_decgan.peers.greeting import DIAL_SECONDS, VERSION, Line, Reception, call, connect
from lightning_decgan.peers.members import Card, GivenUp, Members, PeerError
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.security import tls_contexts
from lightning_decgan.peers.swaps import Swaps

_log = logging.getLogger("lightning_decgan")

_RETRY_SECONDS = 0.05
_LOOK_SECONDS = 0.5
_NEWS_SECONDS = 10.0  # between two messages about somebody who has not come yet
_RESEND_SECONDS = 1.0  # after which TCP tries again, if its first packet was lost


@dataclass(frozen=True)
class Place:
    """Where a worker stands in its run, and where the run meets.

    Attributes:
        worker: its number; -1: it enters a run that goes on.
        workers: how many are started together.
        run: a name that no other run on this machine has at the same time.
        address: where other machines reach worker 0, or whoever is called to enter; empty: all are on this machine.
        port: where that worker listens.
        own_port: where this worker listens, if that port is free; else at another one.
        key: the secret that the workers share, if they are on several machines.
        own_address: where others reach this worker, unless it is worker 0; empty: the address that it calls from.
    """

    worker: int
    workers: int
    run: str
    address: str = ""
    port: int = 0
    own_port: int = 0
    key: str = ""
    own_address: str = ""

    @classmethod
    def of(cls, invitation: Invitation, worker: int = -1) -> Place:
        """Where to call a run that others can join; `worker=0`: where to begin it."""
        run = hashlib.sha256(invitation.key.encode()).hexdigest()
        return cls(worker, 1, run, invitation.address, invitation.port, invitation.port, invitation.key)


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
    return _begin(_Meeting(place, timeout, patience, check_workers), _Meeting.begin)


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
    peers = _begin(_Meeting(place, timeout, patience), partial(_Meeting.enter, seconds=seconds))
    peers.swaps.is_paused = True  # until it takes part, and calls `restart`
    return peers


def answers(place: Place) -> bool:
    """Whether somebody who knows the run's key answers there within two seconds."""
    try:
        connect(Card(address=place.address, port=place.port), tls_contexts(place.key)[1], 2.0, 2.0).close()
    except OSError:
        return False
    return True


def look(place: Place, seconds: float = 10.0, lost_by: Mesh | None = None) -> dict[str, Any]:
    """What a run's workers say of themselves, for somebody who does not take part.

    Args:
        place: where to call any of them.
        seconds: to wait for somebody who answers there.
        lost_by: a worker that looks there for somebody whom it has lost. All who are there hear of it.

    Raises:
        TimeoutError: nobody answers there; the message says what to do.
        PeerError: whoever answers speaks another version of the protocol.
    """
    hello: dict[str, Any] = {"purpose": "look"}
    if lost_by is not None:
        members = lost_by.newest_members()
        card = members.cards[lost_by.worker]
        # An address of this machine alone says nothing to others: they get the one that it has on the way.
        card = replace(card, address="" if _is_loopback(card.address) else card.address)
        hello |= {"run": members.run, "card": vars(card), "about": lost_by.about()}
    return _ask(place, hello, seconds)


def glance(place: Place, seconds: float) -> dict[str, Any]:
    """As `look`, but it is enough if the worker there says what it trains: another one may be silent."""
    return _ask(place, {"purpose": "look", "glance": True}, seconds)


def _ask(place: Place, hello: dict[str, Any], seconds: float) -> dict[str, Any]:
    line, answer = _call_until_there(place, tls_contexts(place.key)[1], hello, seconds)
    line.close()
    return answer


def _begin(mesh: _Meeting, begin: Callable[[_Meeting], None]) -> Peers:
    # Before the first connection: this sets the handlers for frames that may come with it.
    peers = _peers_over(mesh)
    try:
        begin(mesh)
    except BaseException:
        mesh.close()
        raise
    return peers


def _peers_over(mesh: Mesh) -> Peers:
    collectives = Collectives(mesh)
    return Peers(mesh, collectives, Swaps(collectives), Entrance(mesh), Collectives(mesh, is_background=True))


class _Meeting(Mesh):
    """A mesh that listens, calls, and answers those who call."""

    def __init__(
        self, place: Place, timeout: float, patience: float, check_workers: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__(place.worker, Members(), timeout, patience)
        self._check_workers = check_workers
        self._place, self._reported = place, set[int]()
        self._list = ""  # of members, on which this worker became a guest
        self._ring_seconds = DIAL_SECONDS  # for a member's machine to answer: routers drop calls without a word
        self._cannot_call: set[int] = set()  # members who were asked to call this worker, and will not
        tls = tls_contexts(place.key) if place.address else (None, None)
        self._calling: ssl.SSLContext | None = tls[1]
        # Only those who are started together know each other by number; two runs may well have the same key.
        socket_name = str(place.worker) if place.workers > 1 else secrets.token_hex(8)
        listeners = [machine.listen(place.run, socket_name)]
        if place.address:
            listeners.append(_listen(place))
        self._card = Card(
            machine.name(),
            socket_name,
            place.address if place.worker == 0 else place.own_address,
            listeners[-1].getsockname()[1] if place.address else 0,
            socket.gethostname(),
        )
        self._cards = {place.worker: self._card}  # of those who have come to meet
        self.handlers[Kind.DIAL] = self._hear_request_to_call
        self.handlers[Kind.WELCOME] = lambda frame, payload: self._reported.add(frame.source)
        self._reception = Reception(listeners, tls[0], self._answer_call, place.workers)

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
            line, _ = _call_until_there(place, self._calling, self._hello("join"), until - time.monotonic())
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

    def enter(self, seconds: float) -> None:
        """Become a guest of a run that goes on."""
        hello, patience = self._hello("enter"), 1.5 * self.timeout  # the first member may be gone, and not missed yet
        try:
            line, answer = _call_until_there(self._place, self._calling, hello, seconds, patience)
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

    def _accept(self, invitation: dict[str, Any]) -> bool:
        """Become a guest; False: this worker is one already."""
        with self.changed:
            if self.members.number or self._place.worker >= 0:  # it begins a run of its own
                return False
            self.worker, self.members = int(invitation["worker"]), Members.from_json(invitation["members"])
            self._list = invitation["members"]
            self.changed.notify_all()
            return True

    def _connect_to_contact(self, contact: int) -> None:
        began = time.monotonic()
        # It has answered there, whatever it knows of its address.
        here = replace(self.members.cards[contact], address=self._place.address, port=self._place.port)
        self.members = replace(self.members, cards={**self.members.cards, contact: here})
        if not self._connect_to(contact):
            raise TimeoutError(f"worker {contact} of the run answers at {here.address}, but cannot be connected")
        # That took five round trips: on a slow network other members get longer. Who is slower still calls back.
        self._ring_seconds = min(_RESEND_SECONDS + time.monotonic() - began, DIAL_SECONDS)

    def invite(self, card: Card) -> None:
        if invitation := self._invite(card):
            with suppress(OSError):
                hello = {**self._hello("invite"), "invitation": invitation}
                line, _ = call(card, self._place.run, self._calling, hello)
                with self.changed:
                    self.connect(invitation["worker"], *line)
                    self.send(invitation["worker"], Frame(Kind.MEMBERS), self.members.to_json())

    def stop_listening(self) -> None:
        self._reception.close()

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

    # ---- calling ----

    def _hello(self, purpose: str) -> dict[str, Any]:
        known = {"worker": self.worker, "workers": self._place.workers, "members": self.members.number}
        return {**known, "list": self._list, "card": vars(self._card), "purpose": purpose}

    def _connect_with(self, workers: Iterable[int]) -> list[tuple[int, int]]:
        """Connect with these workers at once; returns the pairs that cannot reach each other."""
        workers = list(workers)
        with ThreadPoolExecutor(max(len(workers), 1)) as pool:
            reached = dict(zip(workers, pool.map(self._connect_to, workers), strict=True))
        return [(worker, self.worker) for worker in workers if not reached[worker]]

    def _connect_to(self, worker: int) -> bool:
        """Call a worker, or have it call this one; whether there is a connection then."""
        if self._reach(worker, self._ring_seconds):
            return True
        # Ask it through the worker that this one reached first, which all others can reach.
        for between in list(self.connections.values())[:1]:
            request = Frame(Kind.DIAL, source=self.worker, target=worker, number=between.worker)
            between.post(request._replace(value=self._ring_seconds))
        return self._has_called(worker, 2 * DIAL_SECONDS)

    def _has_called(self, worker: int, seconds: float) -> bool:
        """Wait for a member to call; whether there is a connection then."""
        with self.changed:
            self.changed.wait_for(
                lambda: worker in self.connections or worker not in self.members.everybody - self._cannot_call, seconds
            )
            return worker in self.connections

    def _reach(self, worker: int, ring_seconds: float) -> bool:
        """Call a worker; whether there is a connection then."""
        if (card := self.members.cards.get(worker)) is None:  # a guest that is off the list by now
            return False
        try:
            line, answer = call(card, self._place.run, self._calling, self._hello("join"), ring_seconds=ring_seconds)
        except OSError:
            return False
        if refusal := answer.get("refusal"):
            line.close()
            raise GivenUp(f"worker {worker} does not take worker {self.worker}: {refusal}")
        self.connect(worker, *line)
        return True

    def _receive(self, frame: Frame, payload: Tensor) -> None:
        if frame.kind is Kind.DIAL and not frame.part and frame.target not in (self.worker, *self.connections):
            self._say_that_no_call_comes(frame, through=frame.source)  # of a guest that has not come, say
        else:
            super()._receive(frame, payload)

    def _say_that_no_call_comes(self, request: Frame, through: int) -> None:
        if connection := self.connections.get(through):
            connection.post(Frame(Kind.DIAL, part=1, source=request.target, target=request.source))

    def _hear_request_to_call(self, frame: Frame, payload: Tensor) -> None:
        def reach() -> None:
            with self.changed:  # of a guest this worker may not have heard yet
                is_known = self.changed.wait_for(lambda: frame.source in self.members.cards, DIAL_SECONDS)
            with suppress(PeerError):
                if is_known and self._reach(frame.source, frame.value):
                    return
            self._say_that_no_call_comes(frame, through=frame.number)

        if frame.part:  # an answer
            self._cannot_call.add(frame.source)
        else:
            threading.Thread(target=reach, daemon=True).start()

    def _still_there(self, worker: int) -> bool | str | None:
        if (card := self.members.cards.get(worker)) is None:  # a guest that is off the list by now
            return False
        try:
            line, answer = call(card, self._place.run, self._calling, self._hello("ask"))
        except OSError as error:
            return False if card.machine == machine.name() and isinstance(error, ConnectionError) else None
        line.close()
        return answer.get("refusal") or True

    # ---- answering ----

    def _answer_call(self, line: Line, hello: dict[str, Any]) -> bool:
        """Answer somebody who knows the key; returns whether the line is in use from now on."""
        purpose, worker = hello["purpose"], int(hello.get("worker", -1))
        if hello.get("card", {}).get("socket_name") == self._card.socket_name:
            return False  # this worker has called itself: at a loopback address, say
        if hello.get("to", "") not in ("", self._card.socket_name):
            return False  # it wants whoever listened here before
        if purpose == "join" and self.session and not hello.get("members", 1):
            return False  # it begins another run, and calls again until this one has ended
        if hello["version"] == VERSION and purpose != "invite" and hello.get("list") and self.members.number:
            # The list that has this guest may wait behind a large message on its way here.
            self.adopt(Members.from_json(hello["list"]), worker)
        answer: dict[str, Any] = {}
        if hello["version"] != VERSION:
            versions = f"version {hello['version']} of the protocol, the others version {VERSION}"
            answer = {"refusal": f"it speaks {versions}: install the same lightning_decgan everywhere"}
        elif hello.get("glance") and (about := self.about()):
            answer = {"members": self.members.to_json().decode(), "about": {self.worker: about}}
        elif purpose == "look":
            # Also one of this run: if it had left for the other side of a split, nobody here looks for it.
            members = self.members
            is_visitor = members.run and "run" in hello and hello["card"]["socket_name"] not in members.sockets
            answer = self.ask_everybody({n: hello[n] for n in ("run", "card", "about")} if is_visitor else None)
            answer["card"] = vars(self._card)
        elif purpose == "invite":
            if not self._accept(hello["invitation"]):
                return False
        elif purpose == "enter":
            answer = self._invite(Card(**hello["card"]))
            if not answer:
                return False
        elif refusal := self._refusal(worker, int(hello["workers"]), Card(**hello["card"])):
            answer = {"refusal": refusal}
        if answer or purpose not in ("join", "invite"):
            write_frame(line.outgoing, Frame(Kind.WELCOME), json.dumps(answer).encode())
            return False
        line.set_timeout(None)
        with suppress(BlockingIOError):  # it says nothing until it is answered
            if not socket.socket.recv(line.incoming, 1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                return False  # it has hung up, and found another way since
        with self.changed:
            self._cards[worker] = Card(**hello["card"])
            self.connect(worker, *line).post(Frame(Kind.WELCOME))
            if self.members.number:  # there may have been new ones while it called
                self.send(worker, Frame(Kind.MEMBERS), self.members.to_json())
        return True

    def _expect(self, guest: int) -> None:
        """See to it that a guest does not stay on the list if it never comes."""
        with suppress(PeerError, TimeoutError):  # whoever trains here meets the same error
            if not self._has_called(guest, self.timeout) and not self._others_reach(guest):
                self.report({guest: "it has not come"})

    def _refusal(self, worker: int, workers: int, card: Card) -> str:
        """Why a worker is not one of this run's; empty: it is."""
        if not self.members.number and self._place.worker >= 0:  # a guest hears soon who is a member
            if workers != self._place.workers:
                return f"it expects {workers} workers, the others {self._place.workers}"
            # One of the same machine was started again: the end of its first connection has not got through.
            is_another = worker in self.connections and self._cards[worker].machine != card.machine
            if not 0 < worker < workers or is_another:
                return f"there is a worker {worker} already: each machine needs a number (NODE_RANK) of its own"
            return ""
        with self.changed:  # of a guest this worker may not have heard yet
            if worker >= self.members.given:
                self.changed.wait_for(lambda: worker in self.members.everybody, DIAL_SECONDS)
            if worker not in self.members.everybody:
                return self.members.gone.get(worker, "it is not a member")
            # Both sides of a split may have given a number to somebody new.
            return "" if self.members.cards[worker].socket_name == card.socket_name else "another worker has its number"

    def _invite(self, card: Card) -> dict[str, Any]:
        """Have somebody who wants to enter put on the list as a guest; empty: this worker cannot, now or any more."""
        if self.worker not in self.members.workers:
            return {}
        self.report(guest=card)
        members = self.members
        worker = next((w for w, known in members.cards.items() if known.socket_name == card.socket_name), None)
        if worker is None:
            return {}
        threading.Thread(target=self._expect, args=(worker,), daemon=True).start()
        return {"worker": worker, "contact": self.worker, "members": members.to_json().decode()}


def _call_until_there(
    place: Place, tls: ssl.SSLContext | None, hello: dict[str, Any], seconds: float, patience: float = DIAL_SECONDS
) -> tuple[Line, dict[str, Any]]:
    """Call whom a place names until it answers."""
    card = Card(socket_name="0" if place.worker > 0 else "", address=place.address, port=place.port)
    began = told = time.monotonic()
    while True:
        try:
            line, answer = call(card, place.run, tls, hello, patience)
        except OSError as error:
            now, advice = time.monotonic(), _advice(error, place)
            if place.worker < 0 and isinstance(error, ssl.SSLError):
                raise PeerError(advice) from error  # where workers meet, it may be one of another run that is ending
            if now - began > seconds:
                raise TimeoutError(
                    f"no worker of the run could be reached within {now - began:.0f} s: {advice}"
                ) from error
            if now - told > _NEWS_SECONDS:
                told = now
                _log.warning("no worker of the run can be reached yet: %s", advice)
            # Whoever closes the line may be training, and answers each call beside that.
            is_busy = place.worker > 0 and isinstance(error, ConnectionResetError)
            time.sleep(_LOOK_SECONDS if is_busy else _RETRY_SECONDS)
            continue
        if refusal := answer.get("refusal"):
            line.close()
            raise PeerError(f"the run does not take this worker: {refusal}")
        return line, answer


def _listen(place: Place) -> socket.socket:
    """At this worker's port or, unless it is worker 0, at any other."""
    is_needed = place.worker > 0 and place.own_port == place.port and is_here(place.address)  # by worker 0
    port = 0 if is_needed else place.own_port
    try:
        return listen_to_all(port)
    except OSError as error:
        if place.worker and error.errno == errno.EADDRINUSE:  # the others learn its port from the list of members
            return listen_to_all(0)
        raise PeerError(
            f"worker {place.worker} cannot listen at port {place.own_port}: {error.strerror}. Set DECGAN_PORT to a port"
            " that is free here and open to the other machines, the same on all of them"
        ) from error


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return address == "localhost"


def _advice(error: OSError, place: Place) -> str:
    """What keeps a worker from reaching the run, and what to do about it."""
    if not place.address:
        return f"nobody of this user's run {place.run!r} listens on this machine [{error}]"
    return explain_failed_call(error, place.address, place.port, meets=place.worker >= 0)
