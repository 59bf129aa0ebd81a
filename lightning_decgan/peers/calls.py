"""A mesh that makes its own connections: it listens, calls other workers, and answers those who call.

Of two workers the one with the higher number calls. If it cannot reach the other, it asks that one, through a third
worker, to call back. When this happens is in `meeting.py`; the first words of a call are in `greeting.py`.
"""

from __future__ import annotations

import errno
import json
import secrets
import socket
import ssl
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_decgan.invitation import is_here, listen_to_all
from lightning_decgan.peers import machine
from lightning_decgan.peers.connection import Frame, Kind, write_frame
from lightning_decgan.peers.greeting import DIAL_SECONDS, VERSION, Line, Reception, call
from lightning_decgan.peers.members import Card, GivenUp, Members, PeerError
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.place import Place
from lightning_decgan.peers.security import tls_contexts


class CallingMesh(Mesh):
    """Listens at the worker's place from the moment it is made; see `Mesh` for the other arguments."""

    def __init__(self, place: Place, timeout: float, patience: float) -> None:
        super().__init__(place.worker, Members(), timeout, patience)
        self._place = place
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
        self._reception = Reception(listeners, tls[0], self._answer_call, place.workers)

    @override
    def invite(self, card: Card) -> None:
        if invitation := self._invite(card):
            with suppress(OSError):
                hello = {**self._hello("invite"), "invitation": invitation}
                line, _ = call(card, self._place.run, self._calling, hello)
                with self.changed:
                    self.connect(invitation["worker"], *line)
                    self.send(invitation["worker"], Frame(Kind.MEMBERS), self.members.to_json())

    @override
    def stop_listening(self) -> None:
        self._reception.close()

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

    def _accept(self, invitation: dict[str, Any]) -> bool:
        """Become a guest; False: this worker is one already."""
        with self.changed:
            if self.members.number or self._place.worker >= 0:  # it begins a run of its own
                return False
            self.worker, self.members = int(invitation["worker"]), Members.from_json(invitation["members"])
            self._list = invitation["members"]
            self.changed.notify_all()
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
