"""The lower half of a `Mesh`: the state that its threads share, and the delivery of messages to and from the links."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from abc import ABC, abstractmethod
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, Unpack

import numpy as np

from lightning_decgan.peers.membership.members import Members, Messages, Row, State, Table, View
from lightning_decgan.peers.membership.status import Status
from lightning_decgan.peers.membership.tables import decode
from lightning_decgan.peers.transport.emulation import EmulatedLine
from lightning_decgan.peers.transport.limits import Limits, TooLarge, has_body
from lightning_decgan.peers.transport.link import NOTHING, Head, Lane, Link
from lightning_decgan.peers.transport.router import Router
from lightning_decgan.peers.transport.tunnel import PIECE_BYTES

_log = logging.getLogger("lightning_decgan")

_KEPT_MESSAGES = 4096  # in the inbox, per topic without a body; older messages are dropped


class Message(NamedTuple):
    """A received message: the sender's worker number, the head, the body, and the envelope that a reply needs."""

    worker: int
    head: Any
    body: np.ndarray
    envelope: Head


class Dispatcher(ABC):
    """Holds a worker's membership table and links, sends messages over them, and hands arriving ones to their handlers.

    The `Switchboard` gives it the links, and `Mesh` adds the event loop and the waiting.

    Attributes:
        changed: the condition whose lock guards all state that threads share. It is notified on every change.
        members: the membership table.
        links: the open links, by the name of the worker at the other end.
        router: finds the link that leads to a worker, also through other workers.
        limits: the sizes of the messages that this worker expects.
        on_refusal: by topic, what to do about a message that is too large. It gets the message without its body.
        inbox: the messages of topics that have no handler.
        watchers: callbacks that run, with the lock held, whenever a membership table arrives.
        bytes_sent: all that this worker has sent over its links, without the headers of TLS and TCP.
        line: the emulated uplink, if the workers of this machine stand for separate machines.
    """

    def __init__(self, members: Members) -> None:
        self.members = members
        self.changed = threading.Condition(threading.RLock())
        self.links: dict[int, Link] = {}
        self.router = Router(members, self.links, self.admit, lambda seconds, function: self.later(seconds, function))
        self.limits = Limits(members)
        self.on_refusal: dict[str, Callable[[Message], None]] = {"ping": lambda message: None}
        self._refusals = 0
        self.inbox = defaultdict[str, deque[Message]](deque)
        self.watchers: list[Callable[[], None]] = []
        self.bytes_sent = 0
        self.line: EmulatedLine | None = None
        self._delayed = deque[tuple[Head, np.ndarray, Lane, threading.Event]]()  # the swaps on that line
        self._handlers: dict[str, Callable[[Message], Any]] = {
            "break": lambda message: self._breaks.update([message.envelope["from"]])
        }
        self._breaks = Counter[int]()  # how often either end has seen the link to a worker end, by worker name
        self._ignored: set[int] = set()  # the lost workers from which a message has arrived, by name
        self._error: Exception | None = None  # the first error that was raised on the mesh's thread
        self._loop: asyncio.AbstractEventLoop | None = None

    @abstractmethod
    def _connect_to(self, row: Row) -> None:
        """Try to open a link to a worker."""

    @abstractmethod
    def _follow_members(self) -> None:
        """Open and close links, because the membership has changed."""

    # ---- members ----

    @property
    def view(self) -> View:
        """A snapshot of the current membership."""
        with self.changed:
            return self.members.view

    def hear(self, table: Table) -> None:
        """Merge a table that another worker has sent; call this with the lock held."""
        self.dispatch(self.members.hear(table))

    def statuses(self, workers: Iterable[int]) -> dict[int, Status]:
        """Return the latest status of each given worker that is still a member."""
        with self.changed:
            return {worker: self.members.status(worker) for worker in workers if worker in self.members.view.rows}

    def silence(self, worker: int) -> float:
        """Return the seconds since a worker was last heard from, or infinity if it is gone."""
        with self.changed:
            row = self.members.view.rows.get(worker)
            return math.inf if row is None else self.members.silence(row.name)

    def update(self, **fields: Any) -> None:
        """Change this worker's row, and send it to all other workers."""
        with self.changed:
            self.dispatch(self.members.update(**fields))

    def tell(self, **status: Unpack[Status]) -> None:
        """Add entries to this worker's status, and send it to all other workers at once."""
        with self.changed:
            self.update(status={**self.members.own.status, **status})

    def note(self, **status: Unpack[Status]) -> None:
        """Add entries to this worker's status. The next heartbeats carry them to the others."""
        with self.changed:
            self.members.update(status={**self.members.own.status, **status})

    def describe_losses(self) -> list[Any]:
        """Return the number, host, reason and seconds of silence of each lost worker, the most recent loss first."""
        members = self.members
        rows = ((members.rows[name], loss) for name, loss in reversed(members.lost.items()) if loss.was_active)
        return [(row.number, row.endpoint.host, loss.reason, members.silence(row.name)) for row, loss in rows]

    # ---- sending ----

    def send(
        self, worker: int | Message, topic: str, head: Any, body: np.ndarray = NOTHING, lane: Lane = Lane.CONTROL
    ) -> threading.Event:
        """Send a message to a worker, or reply to the sender of a `Message`.

        The body must not change until the returned event is set.
        """
        with self.changed:
            if isinstance(worker, Message):
                name = worker.envelope["from"]
            else:
                row = self.members.view.rows.get(worker)
                name = row.name if row else 0  # no worker has the name 0, so the router drops the message
            return self._post(name, {"topic": topic, "head": head}, body, lane)

    def send_all(self, topic: str, head: Any, body: np.ndarray = NOTHING, lane: Lane = Lane.CONTROL) -> None:
        """Send a message to every other member, including those that are still joining."""
        with self.changed:
            for row in self.members.living:
                self._post(row.name, {"topic": topic, "head": head}, body, lane)

    def dispatch(self, messages: Messages) -> None:
        """Send the messages that a method of `Members` has returned; call this with the lock held."""
        onward = defaultdict[Link, list[int]](list)  # by first hop, the workers that need only this worker's row
        for name, table in messages:
            link = self.router.first_hop(name)
            if link is None and name in self.members.lost and self.members.is_open:
                self._soon(self._connect_to, self.members.rows[name])
            elif link is not None and self.router.takes_tables(link):
                if link.name != name and len(table) == 1:
                    onward[link].append(name)
                else:
                    self._soon(self.router.post_heartbeat, link, name, table)
        for link, names in onward.items():
            self._soon(self.router.post_table, link, [(self.members.own, 0.0)], {"onward": names})
        # When two parts of a run meet, one may count the other in a moment earlier, and then waits for answers.
        for name in self._ignored - self.members.lost.keys():
            self._ignored.remove(name)
            if name in self.members.rows and self.members.rows[name].state is State.ACTIVE:
                self.note_break(name)
        self.changed.notify_all()

    def note_break(self, name: int) -> None:
        """Record that messages to or from a worker may be lost, as when its link has ended, and tell that worker.

        That worker may have noticed the break already, but this worker may have lost more messages to it since then.
        """
        self._breaks[name] += 1
        self._post(name, {"topic": "break", "head": None}, NOTHING, Lane.CONTROL)
        self.changed.notify_all()

    def _post(self, name: int, envelope: Head, body: np.ndarray, lane: Lane) -> threading.Event:
        """Queue a message for the mesh's thread, and return an event that is set when the body may change again."""
        sent, own = threading.Event(), self.members.own
        envelope |= {"from": own.name, "worker": own.number, "to": name}
        if self.line is not None and lane is not Lane.SWAPS:
            self.line.send(len(body))
        if self.line is not None and lane is Lane.SWAPS and self.line.delays_swaps:
            self._delayed.append((envelope, body, lane, sent))  # timers may overtake each other, and swaps must not
            self.later(self.line.send_swap(len(body)), lambda: self._route(*self._delayed.popleft()))
        elif not self._soon(self._route, envelope, body, lane, sent):
            sent.set()
        return sent

    def count_sent(self, size_bytes: int) -> None:
        """Count a frame that a link has sent."""
        self.bytes_sent += size_bytes

    def end_round(self) -> None:
        """Note that the program has waited for messages of other workers. On an emulated line that takes time."""
        if self.line is not None:
            self.line.wait_for_answers()

    def _route(self, envelope: Head, body: np.ndarray, lane: Lane, sent: threading.Event) -> None:
        self.router.post(envelope, body, lane, sent)
        if sent.is_set():
            self.changed.notify_all()

    # ---- receiving ----

    def on(self, topic: str, handler: Callable[[Message], Any]) -> None:
        """Set the handler of a topic's messages.

        The handler runs with the lock held, and first gets the messages that wait in the inbox. Its return value is the
        answer to `ask`.
        """
        with self.changed:
            self._handlers[topic] = handler
            while self.inbox[topic]:
                self._handle(self.inbox[topic].popleft())

    def admit(self, envelope: Head, size_bytes: int) -> np.ndarray | None:
        """Return the memory for the body of an arriving message, or None if the message is larger than expected."""
        if not size_bytes and ("topic" not in envelope or envelope["topic"] in self._handlers):
            return NOTHING
        with self.changed:
            try:
                if "topic" in envelope and envelope.get("to") == self.members.own.name:
                    return self.limits.take(envelope, size_bytes)
                self.limits.check(envelope, "a relayed piece", size_bytes, PIECE_BYTES)
                return np.empty(size_bytes, np.uint8)
            except TooLarge as error:
                self._refuse(envelope, error)
                return None

    def _refuse(self, envelope: Head, error: TooLarge) -> None:
        """Log a refusal. If the program would wait for the message in vain, make its waits raise the error."""
        self._refusals += 1
        if self._refusals.bit_count() == 1:  # a flood must not fill the log
            _log.warning("a message was refused (%d so far): %s", self._refusals, error)
        topic = envelope.get("topic", "")
        if envelope.get("to") != self.members.own.name or envelope.get("from") in self.members.lost:
            return
        with self.reporting_errors():
            if topic in self.on_refusal:
                self.on_refusal[topic](Message(envelope["worker"], envelope["head"], NOTHING, envelope))
                self.changed.notify_all()
            elif has_body(topic):
                raise error

    def receive(self, link: Link, envelope: Head, body: np.ndarray) -> None:
        """Handle a message that has arrived over a link, or relay it if it is for another worker."""
        with self.changed, self.reporting_errors():
            if envelope["to"] != self.members.own.name:
                self.router.pass_on(envelope, body)
                return
            if "pieces" in envelope:
                for piece in envelope["pieces"]:
                    if piece["to"] == self.members.own.name:
                        self._deliver(piece, NOTHING)
                    else:
                        self.router.pass_on(piece, NOTHING, may_wait=True)
            elif "table" in envelope:
                is_direct = envelope["hops"] == 1
                table = link.tables.decode(envelope["table"]) if is_direct else decode(envelope["table"])
                if "alive" in envelope:
                    mask, age = envelope["alive"]
                    self.members.hear_of(link.tables.decode_names(mask), age)
                self._hear_table(table)
                self.router.relay_row(link.name, envelope.get("onward", ()))
            else:
                self._deliver(envelope, body)
            self.changed.notify_all()

    def _deliver(self, envelope: Head, body: np.ndarray) -> None:
        """Handle a message for this worker, or a piece of one."""
        if message := self.router.receive(envelope, body):
            envelope, body = message
            if envelope["topic"] == "failed" or envelope["from"] not in self.members.lost:
                self._handle(Message(envelope["worker"], envelope["head"], body, envelope))
            else:
                self._ignored.add(envelope["from"])

    def _handle(self, message: Message) -> None:
        topic = message.envelope["topic"]
        handler = self._handlers.get(topic)
        if handler is None:
            self.inbox[topic].append(message)
            if len(self.inbox[topic]) > _KEPT_MESSAGES and not has_body(topic):
                self.inbox[topic].popleft()
        elif (answer := handler(message)) is not None and "question" in message.envelope:
            self.send(message, "answer", [message.envelope["question"], answer])

    def _hear_table(self, table: Table) -> None:
        view = self.members.view
        self.hear(table)
        if self.members.view is not view:
            self._soon(self._follow_members)
        for watcher in self.watchers:
            watcher()

    # ---- threads ----

    def notify(self) -> None:
        """Wake all threads that wait on the mesh."""
        with self.changed:
            self.changed.notify_all()

    def later(self, seconds: float, function: Callable[[], None]) -> None:
        """Call a function on the mesh's thread after a delay."""
        if self._loop is not None:
            self._soon(self._loop.call_later, seconds, self._call, function)

    @contextmanager
    def reporting_errors(self, but: tuple[type[Exception], ...] = ()) -> Iterator[None]:
        """Catch an error in the block, and keep it for `check` to raise in the training thread.

        Such an error is a bug, not a network failure. The error types in `but` are not caught.
        """
        try:
            yield
        except but:
            raise
        except Exception as error:
            self._error = self._error or error
            self.notify()

    def _soon(self, function: Callable[..., Any], *arguments: Any) -> bool:
        """Schedule a function on the mesh's thread, in call order. Returns False if that thread does not run."""
        with suppress(RuntimeError):  # the loop is closed
            return self._loop is not None and bool(self._loop.call_soon_threadsafe(self._call, function, *arguments))
        return False

    def _call(self, function: Callable[..., Any], *arguments: Any) -> None:
        with self.changed, self.reporting_errors():
            function(*arguments)
