"""Exchanges messages between two neighbours (a swap), so that both get the other's message or neither does.

When one end begins a swap, the other end always responds: with its own message, with a refusal, or with a later swap.
So both ends agree on whether the swap took place, and they add opposite increments or none. An end abandons a swap on
its own only if a message may have been lost, as when a link breaks.

Without rounds an end may post a second swap ahead, while it waits for the answer to the first. They end in that order.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from lightning_decgan.peers.protocols.collectives import Collectives, as_tensor
from lightning_decgan.peers.protocols.shared_memory import SharedMemory
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import NOTHING, Lane
from lightning_decgan.peers.transport.mesh import ConnectionState
from lightning_decgan.peers.transport.speed import Speed

_PURPOSE = "to swap snapshots"

# A swap number holds the session in its high bits, then a counter of the `Swaps.open` calls in that session, and then
# the round. So the numbers keep growing when rounds are counted from 0 again.
_SESSION_SHIFT = 40
_NUMBERS_PER_OPEN = 1 << 32


class Arrived(NamedTuple):
    """A neighbour's message: a head of JSON values, and a `uint8` payload."""

    head: Any
    payload: Tensor


@dataclass
class _Mailbox:
    """The state of the swaps with one neighbour. Swap numbers only grow, and an end that is behind skips ahead."""

    name: int  # the ID of the neighbour's process
    connection: ConnectionState | None  # None while the neighbour is gone
    next: int = 0  # this end has posted to, or refused, all swaps before this one
    heard: int = -1  # the last swap that the other end has posted to, or refused
    count: int = 0  # the neighbour's `Collectives.count` when it sent its latest message
    open: int | None = None  # the swap whose answer this end waits for
    ahead: int | None = None  # the swap that this end has posted while that one was open
    awaited: int = -1  # the other end's `open` when it sent its latest message
    arrived: dict[int, Arrived] = field(default_factory=dict)  # by swap number


class Swaps:
    """One worker's swaps with all its neighbours.

    At equal pace, all workers go through the same rounds, and a swap has the number of its round. A message from a
    neighbour that is ahead is kept until this worker begins that round. The exception is a neighbour that this worker
    is waiting for in a collective: its swap is refused, because the two would deadlock. When workers train at their own
    pace, each pair numbers its own swaps.

    Attributes:
        memory: carries large messages between the workers of one machine.
    """

    def __init__(self, collectives: Collectives) -> None:
        self._mesh, self._collectives = collectives.mesh, collectives
        self.wake = self._mesh.notify
        self.memory = SharedMemory(self._mesh)
        self._mailboxes: dict[int, _Mailbox] = {}
        self._first = 0  # the swap number of round 0
        self._round = -1  # the swap number of the current round
        self._partners = set[int]()  # the neighbours of this round to which this worker has not posted yet
        self._accepts_swaps, self._has_rounds = True, True
        self._mesh.on("swap", self._hear)
        self._mesh.on_refusal["swap"] = self._hear_too_large
        collectives.on_wait = self._refuse_unwanted

    def open(self, has_rounds: bool = True) -> None:
        """Start accepting swaps. Rounds are counted from 0 again, as on all other workers."""
        with self._mesh.changed:
            if _session_of(self._first) != self._mesh.session:
                self._first = self._mesh.session << _SESSION_SHIFT
            else:
                self._first += _NUMBERS_PER_OPEN
            self._round = self._first - 1
            self._accepts_swaps, self._has_rounds = True, has_rounds

    def close(self) -> None:
        """Refuse all swaps that neighbours begin, until `open` is called."""
        with self._mesh.changed:
            self._accepts_swaps = False
            self._refuse_unwanted()

    def begin(self, round_number: int, neighbors: Iterable[int]) -> list[int]:
        """Enter a round, and return those of `neighbors` that can take part in it."""
        with self._mesh.changed:
            self._round = self._first + round_number
            boxes = {neighbor: self._mailbox(neighbor) for neighbor in neighbors}
            partners = [neighbor for neighbor, box in boxes.items() if box.connection and box.next <= self._round]
            self._partners = set(partners)
            self._refuse_unwanted()
            return partners

    def waiting(self) -> list[int]:
        """Return the neighbours that have begun a swap that this worker has not answered yet."""
        with self._mesh.changed:
            return [worker for worker in [*self._mailboxes] if (box := self._mailbox(worker)).heard >= box.next]

    def unanswered(self) -> list[int]:
        """Return the neighbours whose answer this worker is waiting for."""
        with self._mesh.changed:
            return [worker for worker in [*self._mailboxes] if not self._is_over(worker)]

    def new_payload(self, size_bytes: int) -> Tensor:
        """Return uninitialized `uint8` memory that `post` need not copy, and that is pinned if the worker has a GPU.

        Never change it after a `post`, because a neighbour may read it in place for as long as it likes.
        """
        return self.memory.new_payload(size_bytes)

    def post(self, neighbor: int, head: Any, payload: Tensor, is_ahead: bool = False) -> threading.Event:
        """Begin a swap, or answer one. The payload must not change until the returned event is set.

        If the swap `is_ahead`, it follows the open one; otherwise it replaces it.
        """
        payload = self.memory.share(neighbor, payload)
        with self._mesh.changed:
            box = self._mailbox(neighbor)
            number = self._round if self._has_rounds else max(box.next, box.awaited)
            self._partners.discard(neighbor)
            # Since `begin`, the neighbour may have been lost, or the swap abandoned.
            is_possible = box.connection is not None and number >= box.next and not (is_ahead and box.open is None)
            posted = number if is_possible else None
            box.open, box.ahead = (box.open, posted) if is_ahead else (posted, None)
            if not is_possible:
                already_set = threading.Event()
                already_set.set()
                return already_set
            box.next = number + 1
            limits = self._mesh.limits
            limits.sent_swap_bytes = max(limits.sent_swap_bytes, payload.nbytes)
            fields = [number, head, self._collectives.count, box.open]
            if reference := self.memory.lend(neighbor, payload):
                return self._mesh.send(neighbor, "swap", [*fields, *reference], NOTHING, Lane.SWAPS)
            return self._mesh.send(neighbor, "swap", fields, payload.numpy(), Lane.SWAPS)

    def wait_for_any(self, neighbors: list[int], is_hurried: Callable[[], bool]) -> list[int]:
        """Wait until a swap with one of `neighbors` is over or `is_hurried()` is true.

        Returns the neighbours whose swap is over. Call `wake` to have `is_hurried` checked again.
        """
        self._mesh.wait(
            lambda: is_hurried() or any(map(self._is_over, neighbors)),
            lambda: neighbors,
            _PURPOSE,
            is_in_background=True,
        )
        return [*filter(self._is_over, neighbors)]

    def _is_over(self, neighbor: int) -> bool:
        """Whether no swap with a neighbour is open, or the neighbour has responded to the open one."""
        with self._mesh.changed:
            box = self._mailbox(neighbor)
            return box.open is None or box.heard >= box.open

    def take(self, neighbor: int) -> Arrived | None:
        """Wait for the neighbour's message in the open swap. Returns None if the neighbour has refused or is gone."""
        self._mesh.wait(lambda: self._is_over(neighbor), lambda: [neighbor], _PURPOSE)
        with self._mesh.changed:
            box = self._mailbox(neighbor)
            number, box.open, box.ahead = box.open, box.ahead, None
            arrived = None if number is None else box.arrived.pop(number, None)
        if arrived is not None:
            self.memory.prepare(arrived.payload)
        return arrived

    def wait_until_sent(self, neighbor: int, sent: threading.Event) -> None:
        """Wait until the event that `post` has returned is set."""
        if not sent.is_set():  # wait twice as long: the neighbour may first wait a full timeout for another worker
            self._mesh.wait(sent.is_set, lambda: [neighbor], "to receive a snapshot", 2 * self._mesh.world_timeout)

    def is_local(self, neighbor: int) -> bool:
        """Whether a neighbour runs on this machine, and does not stand for another."""
        return self._mesh.is_local(neighbor)

    def measure(self, neighbor: int) -> Speed | None:
        """Return the speed at which messages reach a neighbour, or None if it is not known yet."""
        if self.memory.is_shared_with(neighbor) and self._mesh.is_local(neighbor):
            return Speed(math.inf, 0.0)
        return self._mesh.measure(neighbor)

    def resign(self, reason: str) -> None:
        """Leave the run, so that the others continue without this worker. Its next wait raises an error."""
        self._mesh.evict(self._mesh.worker, reason)

    def _mailbox(self, neighbor: int) -> _Mailbox:
        """Return a neighbour's mailbox, after bringing it up to date with the state of the connection."""
        connection = self._mesh.connection_to(neighbor)
        box = self._mailboxes.get(neighbor)
        if box is None or (connection and connection.name != box.name):
            box = self._mailboxes[neighbor] = _Mailbox(connection.name if connection else 0, connection)
        if box.connection != connection:  # a message may be lost, so end all swaps whose answer has not arrived
            box.connection = connection
            if box.open not in box.arrived:
                box.open = None
            if box.ahead not in box.arrived:
                box.ahead = None
            self._refuse(neighbor, box, max(box.heard, box.next - 1))
        if box.name not in self._mesh.members.rows:
            del self._mailboxes[neighbor]
        return box

    def _refuse(self, neighbor: int, box: _Mailbox, last: int) -> None:
        """Tell a neighbour that this worker refuses all swaps up to `last` that it has not already posted to."""
        _skip_up_to(box, last)
        self._mesh.send(neighbor, "swap", [last, None, 0, last], NOTHING, Lane.SWAPS)  # a refusal has no head

    def _is_wanted(self, number: int, neighbor: int) -> bool:
        """Whether to keep a swap that a neighbour has begun, rather than refuse it."""
        if self._has_rounds and number <= self._round:
            return number == self._round and neighbor in self._partners
        is_next_session = _session_of(number) > _session_of(self._first)
        # The neighbour may have finished the collective already: a large share can arrive later than its next swap.
        was_sent_before_collective = self._mailboxes[neighbor].count <= self._collectives.count
        would_deadlock = self._has_rounds and was_sent_before_collective and neighbor in self._collectives.missing
        return (self._accepts_swaps or is_next_session) and not would_deadlock

    def _refuse_unwanted(self) -> None:
        for neighbor, box in self._mailboxes.items():
            for number in sorted(box.arrived.keys() - {box.open, box.ahead}):
                if number < box.next:  # the neighbour has already been told of a later swap
                    box.arrived.pop(number, None)
                elif not self._is_wanted(number, neighbor):
                    self._refuse(neighbor, box, number)

    def _hear(self, message: Message) -> None:
        number, head, count, awaited, *reference = message.head
        sender = message.envelope["from"]
        payload = self.memory.borrow(sender, *reference) if reference else as_tensor(message.body)
        if payload is None:  # this end has closed the segment, because it took the neighbour for lost
            self._mesh.note_break(sender)
            return
        box = self._mailbox(message.worker)
        box.heard = max(box.heard, number)
        box.awaited = max(box.awaited, awaited)
        if head is None:  # the neighbour refuses
            _skip_up_to(box, number)
        elif number >= box.next or number in (box.open, box.ahead):
            box.arrived[number] = Arrived(head, payload)
            box.count = count
            self._refuse_unwanted()
        elif box.open is None:  # the neighbour is behind, and may have missed this end's last message
            self._refuse(message.worker, box, box.next - 1)

    def _hear_too_large(self, message: Message) -> None:
        """Refuse a swap that does not fit this worker's model. The neighbour's model may have grown a step earlier.

        If this end has posted to that swap already, the neighbour discards it as well, because the models differ.
        """
        number, *_ = message.head
        box = self._mailbox(message.worker)
        box.heard = max(box.heard, number)
        self._refuse(message.worker, box, number)


def _session_of(swap_number: int) -> int:
    return swap_number >> _SESSION_SHIFT


def _skip_up_to(box: _Mailbox, last: int) -> None:
    """Skip all swaps up to `last`. A swap that both ends have posted to still counts."""
    box.next = max(box.next, last + 1)
    posted = box.open, box.ahead
    box.arrived = {number: message for number, message in box.arrived.items() if number > last or number in posted}
