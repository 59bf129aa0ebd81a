"""The workers' connections to each other, and who is still there.

Every worker is connected with every other one, by a Unix socket on one machine and by TLS between machines; whoever can
reach the other dials. All that crosses a process boundary uses these connections. Frames for a worker that cannot be
reached directly are passed on by one that can.

A worker whose connection ends is lost, unless another one still reaches it. The first worker on the list of members
then writes the next list. If the network falls apart, so does the list: each side goes on without the other. Whoever
waits for somebody asks now and then whether that one is there: who stays silent is given up.
"""

from __future__ import annotations

import json
import logging
import math
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from lightning_decgan.peers.connection import Connection, Frame, Kind, ProtocolError, Speed
from lightning_decgan.peers.members import (
    ENDED,
    LEFT,
    SILENT,
    Card,
    GivenUp,
    Members,
    PeerError,
    WorkerFailed,
    WorkerLost,
)

_log = logging.getLogger("lightning_decgan")
_T = TypeVar("_T")

_MEASURE_SECONDS, _FIRST_SECONDS = 10.0, 0.3  # between two measurements of a connection, and between the first ones
_MEASURED_SECONDS = 0.02  # by which one may delay other messages
_LOOKS = 8  # in a timeout, for whoever stays silent
_NEWS_SECONDS = 10.0  # after which the log says who is waited for, then after twice as many, and so on
_QUIET_SECONDS = 3600.0  # after which it begins with the first number again
_PASSING_SECONDS = 1.0  # that a message may need through a worker that leaves
_LEAST_BYTES, _MOST_BYTES = (1 << 16) + 1, 1 << 22  # that are sent for it


class Mesh:
    """This worker's connections and its list of members. `peers.meeting.meet` makes one.

    Args:
        worker: this worker's number.
        members: the first list.
        timeout: seconds after which a worker that answers nothing is given up.
        patience: seconds after which waiting for a worker that answers, but does not come, is an error.

    Attributes:
        changed: the lock of all that is shared with the receiving threads; notified whenever something has changed.
        connections: to all members that can be reached directly.
        session: number of the run (`fit`, `test`, ...) that goes on; all workers count alike.
        handlers: what to do with a frame, by its kind; called with the lock held, so they must be quick.
        about: what this worker says of itself to whoever asks; called on any thread.
        visitor: the run and card of somebody who has looked for a lost worker here, and what it says of itself.
    """

    def __init__(self, worker: int, members: Members, timeout: float = 30.0, patience: float = 1800.0) -> None:
        self.worker, self.members, self.timeout, self.patience = worker, members, timeout, patience
        self.changed = threading.Condition(threading.RLock())
        self.connections: dict[int, Connection] = {}
        self.session = 0
        self.about: Callable[[], dict[str, Any]] = dict
        self.visitor: dict[str, Any] | None = None
        self.handlers: dict[Kind, Callable[[Frame, Tensor], object]] = {
            Kind.MEMBERS: lambda frame, payload: self.adopt(Members.from_json(payload.numpy().tobytes()), frame.source),
            Kind.REPORT: self._hear_report,
            Kind.PING: lambda frame, payload: self.send(frame.source, Frame(Kind.PONG, number=frame.number)),
            Kind.PONG: self._hear_pong,
            Kind.REACHES: self._hear_question,
            Kind.ABOUT: self._hear_about,
            Kind.GOODBYE: lambda frame, payload: self._leaving.add(frame.source),
            Kind.FAILED: self._hear_failure,
        }
        self._leaving: set[int] = set()
        self._investigating: set[int] = set()  # workers whose connection has ended
        self._looked = 0.0  # for those who stay silent
        self._news_after = _NEWS_SECONDS  # for all waits, or a slow neighbour would fill the log
        self._told = 0.0  # when there was the last such line
        self._silent = Counter[int]()  # in how many looks in a row, by worker
        self._answers: dict[int, list[bool]] = {}
        self._abouts: dict[int, dict[str, Any]] = {}
        self._error: PeerError | None = None
        self._failed: dict[tuple[int, int], str] = {}  # the tracebacks of others, by session and worker
        self._is_closed = False

    # ---- connections ----

    def connect(self, worker: int, incoming: socket.socket, outgoing: socket.socket) -> Connection:
        """Use two streams, which may be the same, for all that is said to a worker from now on."""
        with self.changed:
            connection = Connection(worker, incoming, outgoing, self._receive, self._has_ended, self._notify)
            self.connections[worker] = connection
            if self._is_closed:  # it came too late, and nobody would close it
                connection.close("this worker has left")
            self.changed.notify_all()
            return connection

    def send(self, worker: int, frame: Frame, payload: Tensor | bytes = b"") -> threading.Event:
        """Send a frame to a worker, which must not be this one. The payload must not change until the event is set."""
        frame = frame._replace(source=self.worker, target=worker)
        with self.changed:
            connection = self.way_to(worker)
        if connection is None:
            nowhere = threading.Event()
            nowhere.set()
            return nowhere
        return connection.post(frame, payload)

    def send_all(self, frame: Frame, payload: Tensor | bytes = b"") -> None:
        """Send a frame to every other member."""
        for worker in self.members.workers:
            if worker != self.worker:
                self.send(worker, frame, payload)

    def wait(
        self, ready: Callable[[], _T], missing: Callable[[], Iterable[int]], purpose: str, patience: float | None = None
    ) -> _T:
        """Wait until `ready` returns something true, and return that. Both functions are called with the lock held.

        Args:
            ready: looks at what the receiving threads have changed.
            missing: who is being waited for. Whoever of them is silent for longer than the timeout is given up.
            purpose: completes "waiting for workers [1, 2] ...", for the error.
            patience: seconds, if not the mesh's own.

        Raises:
            TimeoutError: somebody is alive but did not come in time.
            GivenUp, WorkerFailed: this worker must not go on.
        """
        began, patience = time.monotonic(), self.patience if patience is None else patience
        if began - self._told > _QUIET_SECONDS:
            self._news_after = _NEWS_SECONDS
        with self.changed:
            while True:
                if found := ready():  # before `check`: if all meet the same error, each raises its own
                    return found
                waited_for = [worker for worker in missing() if worker != self.worker]
                self.check(waited_for)
                seconds = time.monotonic() - began
                ways = filter(None, map(self.way_to, waited_for))
                if seconds > patience and not any(way.is_busy for way in ways):  # whoever sends or reads has come
                    raise TimeoutError(
                        f"worker {self.worker} has waited {seconds:.0f} s for workers {waited_for} {purpose}; they are"
                        " alive, but have not come so far"
                    )
                if seconds > self._news_after and waited_for:
                    self._news_after, self._told = 2 * self._news_after, time.monotonic()
                    cards = self.members.cards
                    names = ", ".join(f"{w} on {cards[w].host}" if w in cards else str(w) for w in waited_for)
                    news = "worker %d has waited %.0f s for worker %s %s", self.worker, seconds, names, purpose
                    threading.Thread(target=_log.warning, args=news, daemon=True).start()  # a log may block
                if seconds > self.timeout / _LOOKS:
                    self._look_for_silent(waited_for)
                next_look = max(self._looked, began) + self.timeout / _LOOKS
                if seconds <= patience:
                    next_look = min(next_look, began + patience)
                self.changed.wait(max(0.0, next_look - time.monotonic()) + 0.001)

    def _look_for_silent(self, waited_for: Collection[int]) -> None:
        """Ask all who say nothing whether they are there; give up those waited for who have not answered in time.

        All are asked: if the network is gone, so are all, and that is noticed once. Looks are counted and not seconds,
        because nobody could reach this process while it was frozen itself.
        """
        now, last = time.monotonic(), self._looked
        if now - last < self.timeout / _LOOKS:
            return  # another thread, which waits as well, has just looked
        self._looked = now
        # Code in C may hold Python's interpreter for minutes, as SciPy's `sqrtm` does: that process cannot answer.
        computing = {connection for connection in self.connections.values() if connection.has_computed()}
        for worker in {*self.connections, *waited_for}:
            # Of somebody whose messages another one passes on, it is that one's silence that can be noticed.
            connection = self.way_to(worker)
            is_heard = connection is not None and (connection in computing or connection.heard > last)
            self._silent[worker] = 0 if is_heard else self._silent[worker] + 1
            # Somebody else may pass its messages on by now: only that one's own silence counts.
            silent = 0 if is_heard else self._silent[worker if connection is None else connection.worker]
            if silent >= _LOOKS and worker in waited_for:
                reason = f"{SILENT} for {self.timeout:g} s"
                if connection is not None:
                    connection.close(reason)
                else:  # its end was taken for that of the connection alone, and nobody passes its messages on
                    threading.Thread(target=self._investigate, args=(worker, reason), daemon=True).start()
            elif connection is not None and (connection.is_busy or not is_heard):  # who reads for long says so
                connection.post(Frame(Kind.PING, source=self.worker, target=connection.worker))

    def measure(self, worker: int, every: float = _MEASURE_SECONDS) -> Speed | None:
        """How fast the connection to a worker is; None: not known yet.

        Measures it anew after so many seconds, a slow one less often.
        """
        connection = self.connections.get(worker)
        if connection is None:
            return None
        if connection.shares_memory:
            return Speed(math.inf, 0.0)
        if (speed := connection.speed) is None:
            every = _FIRST_SECONDS
        else:
            every *= max(1.0, _LEAST_BYTES / (speed.bytes_a_second * _MEASURED_SECONDS))
        if time.monotonic() - connection.measured > every:
            connection.measured = math.inf  # until both answers have come
            self.send(worker, Frame(Kind.PING, number=time.monotonic_ns()))
        return speed

    def _hear_pong(self, frame: Frame, payload: Tensor) -> None:
        if (connection := self.connections.get(frame.source)) is None:
            return
        if not frame.number:
            connection.measured = min(connection.measured, time.monotonic())  # a look has no effect
            return
        connection.latencies.append((time.monotonic_ns() - frame.number) / 2e9)
        # The other end sees how fast this arrives.
        size = _MEASURED_SECONDS * (connection.speed or Speed(0.0, 0.0)).bytes_a_second
        self.send(frame.source, Frame(Kind.PING), bytes(int(min(max(size, _LEAST_BYTES), _MOST_BYTES))))

    def begin_session(self) -> None:
        """Another run begins, also if the last one has failed and the user's code has caught that."""
        with self.changed:
            self.session += 1
            if not isinstance(self._error, GivenUp):
                self._error = None

    def check(self, needed: Iterable[int] | None = None) -> None:
        """Raise the error that ends this run, if there is one; `needed`: whose failure counts; None: everybody's."""
        if self._error is not None:
            raise self._error
        for (session, worker), traceback in self._failed.items():
            if session == self.session and (needed is None or worker in needed):
                raise WorkerFailed(f"worker {worker} has failed:\n\n{traceback}")

    def fail(self, traceback: str) -> None:
        """Tell everybody that this worker's code has failed, so that nobody waits for it, nor it for anybody."""
        self.send_all(Frame(Kind.FAILED, number=self.session), traceback.encode()[-60_000:])
        with self.changed:
            self._error = self._error or PeerError("this worker has failed")
            self.changed.notify_all()

    def close(self) -> None:
        """Say goodbye and close all connections; may be called again."""
        self.stop_listening()  # first: this process may soon listen at the same port again
        with self.changed:
            if self._is_closed:
                return
            self._is_closed = True
            connections = list(self.connections.values())
        self.send_all(Frame(Kind.GOODBYE))
        until = time.monotonic() + self.timeout
        with self.changed:
            # Messages between those who cannot reach each other may be on their way through this worker.
            served = {worker for pair in self.members.apart if self.worker not in pair for worker in pair}
            others = self.members.without({self.worker: LEFT})
            is_only_way = any(others.unreachable_from(worker) for worker in others.workers)
            seconds = self.timeout if is_only_way else _PASSING_SECONDS
            self.changed.wait_for(lambda: not served & self.connections.keys() - self._leaving, seconds)
        # Last those whose end may be gone: the others wait for this worker until their connection ends.
        for connection in sorted(connections, key=lambda each: (each.is_busy, -each.heard)):
            connection.finish(max(until - time.monotonic(), 0.0))

    def invite(self, card: Card) -> None:
        """Have somebody enter who looks for the run, but may find no way to this worker's machine."""

    def stop_listening(self) -> None:
        """Let nobody call this worker any more."""

    def _notify(self) -> None:
        with self.changed:
            self.changed.notify_all()

    def way_to(self, worker: int) -> Connection | None:
        """The connection that messages to a worker take: its own, or if there is none, that of somebody in between."""
        connection = self.connections.get(worker)
        if (connection is None or connection.ended) and self.members.are_apart(self.worker, worker):
            able = {w for w in self.members.workers if w != worker and not self.members.are_apart(w, worker)}
            return next((way for between, way in sorted(self.connections.items()) if between in able), None)
        return connection

    def _receive(self, frame: Frame, payload: Tensor) -> None:
        if frame.target != self.worker:
            connection = self.connections.get(frame.target)
            if connection is not None:
                connection.post(frame, payload)
            return
        if frame.source in self.members.gone and frame.kind is not Kind.MEMBERS:  # it has not heard of that
            self.send(frame.source, Frame(Kind.MEMBERS), self.members.to_json())
            if frame.kind is Kind.REPORT:
                return  # it was given up itself: those whom it reports as gone may still be here
        try:
            with self.changed:
                self.handlers[frame.kind](frame, payload)
                self.changed.notify_all()
        except (ValueError, TypeError, LookupError) as error:
            raise ProtocolError(
                f"a {frame.kind.name} frame of worker {frame.source} makes no sense: {error!r}"
            ) from error

    # ---- members ----

    def adopt(self, members: Members, source: int | None = None) -> None:
        """Go by this list, which some worker has sent, if it is newer than what is known."""
        with self.changed:
            if not members.newer_than(self.members):
                return
            # By name too: both sides of a split may have given the same number to somebody new.
            ours, theirs = (
                {(worker, known.cards.get(worker, Card()).socket_name) for worker in known.everybody}
                for known in (self.members, members)
            )
            if not ours & theirs and self.members.number:
                return  # of the other side of a split
            returned = {w: reason for w, reason in self.members.gone.items() if w in members.everybody}
            if returned and self.worker in members.everybody:
                # Its writer has not heard of these losses. If it was given up itself, it knows nothing of the others.
                is_lost = source in self.members.gone
                self.publish(replace(self.members, number=members.number + 1) if is_lost else members.without(returned))
                return
            for worker in self.connections.keys() & members.everybody:
                if members.are_apart(self.worker, worker) and not self.members.are_apart(self.worker, worker):
                    self.connections[worker].close("the other end gets nothing through it")
            took_part, self.members = self.worker in self.members.workers, members
            if self.worker not in (members.workers if took_part else members.everybody):
                self._end_given_up(members.gone.get(self.worker, "no reason given"))
            self.changed.notify_all()

    def _end_given_up(self, reason: str) -> None:
        """The others go on without this worker."""
        with self.changed:
            self._error = GivenUp(f"worker {self.worker} was given up: {reason}. The others go on without it.")
            self.changed.notify_all()
        # Neighbours wait for its messages as long as they are connected with it.
        threading.Thread(target=self.close, name="goodbye", daemon=True).start()

    def newest_members(self) -> Members:
        """The newest list, on which this worker is; else GivenUp is raised."""
        with self.changed:
            self.check(())
            return self.members

    def publish(self, members: Members) -> None:
        """Go by this list, and send it to all who are on it, or can still hear that they are not."""
        members = members.within_reach(self.worker)  # whoever is gone may have passed on the messages of others
        with self.changed:
            others = (self.members.everybody | members.everybody | self.connections.keys()) - {self.worker}
            self.adopt(members)  # first: whoever is gone passes no messages on
            for worker in others:
                self.send(worker, Frame(Kind.MEMBERS), members.to_json())

    def give_up(self, worker: int, reason: str) -> None:
        """See to it that the next list is without this worker."""
        self.report({worker: f"{reason} (noticed by worker {self.worker})"})

    def _has_ended(self, connection: Connection) -> None:
        worker = connection.worker
        with self.changed:
            current = self.connections.get(worker)
            if current is connection:
                del self.connections[worker]
            elif current is not None:
                return  # a newer one serves them
            self.changed.notify_all()
            if self._is_closed or worker not in self.members.everybody or self.members.are_apart(self.worker, worker):
                return
        # A thread of its own, as finding out what has happened may take a while.
        threading.Thread(target=self._investigate, args=(worker, connection.ended), daemon=True).start()

    def _investigate(self, worker: int, reason: str) -> None:
        """The connection to a worker has ended: is it gone, or can only this worker not reach it?"""
        with self.changed:
            if worker in self._investigating:
                return  # its answers belong to the one who has asked first
            self._investigating.add(worker)
        with suppress(PeerError, TimeoutError):  # whoever trains here meets the same error
            self._find_out(worker, reason)
        self._investigating.discard(worker)

    def _still_there(self, worker: int) -> bool | str | None:
        """True: it counts this worker as a member; text: why not; False: its process has ended; None: cannot tell."""
        return None

    def _find_out(self, worker: int, reason: str) -> None:
        if worker in self._leaving:
            self.report({worker: LEFT})
            return
        found = None if reason.startswith(SILENT) else self._still_there(worker)
        are_two = {worker, self.worker} >= {*self.members.workers}
        if isinstance(found, str):
            others = {*self.members.workers} & self.connections.keys() - {worker}
            if others and self.worker in self.members.workers:  # if they go on without this worker too, they say so
                self.give_up(worker, f"{SILENT} for a while")
            else:
                self._end_given_up(found)
        elif found and are_two and worker < self.worker:  # both are alive: one of them goes on, always the same
            self._end_given_up(f"its connection to worker {worker} has ended")
        elif found or (found is None and self._others_reach(worker)):
            reason = "their connection was closed" if reason == ENDED else reason
            _log.warning("worker %d and worker %d can no longer reach each other: %s", self.worker, worker, reason)
            self.report(apart=[(self.worker, worker)])
        else:
            self.give_up(worker, ENDED if found is False else reason)

    def _others_reach(self, worker: int) -> bool:
        with self.changed:
            others = [w for w in self.members.workers if w not in (self.worker, worker) and w in self.connections]
            answers = self._answers[worker] = []
        for other in others:
            self.send(other, Frame(Kind.REACHES, number=worker))

        def have_answered() -> bool:
            return any(answers) or len(answers) >= sum(other in self.connections for other in others)

        self.wait(have_answered, lambda: others, "to say whom they reach")  # maybe behind a large message
        return any(answers)

    def _hear_question(self, frame: Frame, payload: Tensor) -> None:
        if frame.part:  # an answer
            self._answers[frame.number].append(bool(frame.value))
        else:
            threading.Thread(target=self._try_to_reach, args=(frame,), daemon=True).start()  # takes a while

    def _try_to_reach(self, question: Frame) -> None:
        connection, began, reaches = self.connections.get(question.number), time.monotonic(), False
        # For half of the timeout it may have left this worker's own questions unanswered.
        with self.changed:  # or a look in between would bring an old count together with a new time
            is_silent = self._silent[question.number] >= _LOOKS // 2
            is_gone = is_silent and connection is not None and connection.heard < self._looked
        if connection is not None and not is_gone:
            connection.post(Frame(Kind.PING, source=self.worker, target=question.number))
            with self.changed:
                self.changed.wait_for(lambda: connection.heard > began or connection.ended, self.timeout / 8)
                reaches = connection.heard > began
        self.send(question.source, Frame(Kind.REACHES, part=1, number=question.number, value=float(reaches)))

    def report(
        self, gone: Mapping[int, str] = {}, apart: Collection[tuple[int, int]] = (), guest: Card | None = None
    ) -> None:
        """Bring news to whoever writes the next list, until there is a list that has it.

        It is about workers that are gone and why, pairs that cannot reach each other, or somebody who wants to enter.
        """

        def known() -> bool:
            members = self.members
            is_invited = guest is None or any(card.socket_name == guest.socket_name for card in members.cards.values())
            here = [pair for pair in apart if members.everybody.issuperset(pair)]
            return is_invited and not set(gone) & members.everybody and all(members.are_apart(*pair) for pair in here)

        while not known() and not self._is_closed and self._error is None:
            with self.changed:
                able = [w for w in self.members.workers if w == self.worker or self.way_to(w)]
                writer = next((w for w in able if w not in gone), self.worker)
                if writer == self.worker:
                    self._write(gone, apart, guest)
                    return
            news = {"gone": dict(gone), "apart": list(apart), "guest": guest and vars(guest)}
            self.send(writer, Frame(Kind.REPORT, members=self.members.number), json.dumps(news).encode())

            def answered(writer: int = writer) -> bool:
                return known() or self.way_to(writer) is None or writer not in self.members.workers

            self.wait(answered, partial(list, [writer]), "to write the next list of members")

    def _hear_report(self, frame: Frame, payload: Tensor) -> None:
        news = json.loads(payload.numpy().tobytes())
        gone = {int(worker): reason for worker, reason in news["gone"].items()}
        self._write(gone, news["apart"], news["guest"] and Card(**news["guest"]))
        if frame.members >= self.members.number:  # its sender would not take this list for a newer one
            self.publish(replace(self.members, number=frame.members + 1))

    def _write(self, gone: Mapping[int, str], apart: Collection[tuple[int, int]], guest: Card | None) -> None:
        gone = {worker: reason for worker, reason in gone.items() if worker in self.members.everybody}
        apart = [pair for pair in apart if not self.members.are_apart(*pair)]
        if guest is not None and all(card.socket_name != guest.socket_name for card in self.members.cards.values()):
            self.publish(self.members.with_guest(guest))
        if gone and gone.keys() >= set(self.members.workers):
            reasons = "; ".join(f"worker {worker}: {reason}" for worker, reason in gone.items())
            self._error = WorkerLost(f"no worker is left to go on: {reasons}")
            self.changed.notify_all()
            return
        members = self.members.parted(apart) if apart else self.members
        members = members.without(gone) if gone else members
        if members is not self.members:  # once: on a list in between, some might not reach each other
            self.publish(members)

    def ask_everybody(self, visitor: dict[str, Any] | None = None) -> dict[str, Any]:
        """The list of members, and what each of them says of itself, as far as they answer in time.

        If it is somebody who looks for a lost worker, all take note of it.
        """
        with self.changed:
            self.visitor = visitor or self.visitor
            self._abouts = {self.worker: self.about()}
            self.send_all(Frame(Kind.ABOUT), json.dumps(visitor).encode())
            self.changed.wait_for(lambda: set(self.members.workers) <= self._abouts.keys(), 2.0)
            return {"members": self.members.to_json().decode(), "about": self._abouts}

    def _hear_about(self, frame: Frame, payload: Tensor) -> None:
        said = json.loads(payload.numpy().tobytes())
        if frame.part:  # an answer
            self._abouts[frame.source] = said
            return
        self.visitor = said or self.visitor
        self.send(frame.source, Frame(Kind.ABOUT, part=1), json.dumps(self.about()).encode())

    def _hear_failure(self, frame: Frame, payload: Tensor) -> None:
        self._failed.setdefault((frame.number, frame.source), payload.numpy().tobytes().decode(errors="replace"))
