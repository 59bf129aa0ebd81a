"""The list of those who take part. Each change, whatever its cause, is the next list."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

LEFT = "it has ended its run"
"""The reason of a worker that left the list of members of its own will."""

SILENT = "it has not answered"
"""How the reason begins of a worker that may train on where the others cannot reach it."""

ENDED = "its process has ended"
"""The reason of a worker whose connection was closed at its end."""

_REMEMBERED = 50  # workers that are gone: a run may see thousands come and go


class PeerError(RuntimeError):
    """Something about the other workers keeps this one from going on."""


class WorkerLost(PeerError):
    """Another worker is gone, where all of them are needed."""


class GivenUp(PeerError):
    """The others go on without this worker."""


class WorkerFailed(PeerError):
    """The code of another worker has raised an error; its traceback is in the text."""


@dataclass(frozen=True)
class Card:
    """How to reach a worker.

    Attributes:
        machine: the same for those who can use each other's Unix sockets; empty: not known.
        socket_name: names its Unix socket.
        address: where other machines reach it; empty: they cannot.
        port: where it listens to other machines.
        host: its machine's name, for people.
    """

    machine: str = ""
    socket_name: str = ""
    address: str = ""
    port: int = 0
    host: str = ""


@dataclass(frozen=True)
class Members:
    """A list of members. It is written by the first worker on it; of two lists the newer one counts.

    Attributes:
        number: grows with each list.
        workers: the numbers of those who take part, sorted.
        guests: the numbers of those who are connected and will take part soon.
        given: how many numbers have been given to workers; none is given twice.
        apart: pairs that cannot reach each other, lower number first: they are never made neighbours.
        gone: why those who are no longer on the list left it.
        cards: how to reach each worker.
        run: tells this run, and both sides if it is split, from one that begins anew at the same address.

    Example:
        >>> members = Members(1, (0, 1, 2)).without({1: "its process has ended"})
        >>> members.number, members.workers, members.newer_than(Members(1, (0, 1, 2)))
        (2, (0, 2), True)
        >>> members = members.with_guest(Card(host="laptop"))
        >>> members.guests, members.with_worker(3).workers
        ((3,), (0, 2, 3))
        >>> Members.from_json(members.to_json()) == members
        True
    """

    number: int = 0
    workers: tuple[int, ...] = ()
    guests: tuple[int, ...] = ()
    given: int = 0
    apart: frozenset[tuple[int, int]] = frozenset()
    gone: Mapping[int, str] = field(default_factory=dict)
    cards: Mapping[int, Card] = field(default_factory=dict)
    run: str = ""

    @property
    def everybody(self) -> frozenset[int]:
        """Workers and guests."""
        return frozenset((*self.workers, *self.guests))

    @property
    def sockets(self) -> set[str]:
        """The workers' socket names. Unlike numbers, the two sides of a split never give the same to somebody new."""
        return {self.cards[worker].socket_name for worker in self.workers}

    @property
    def mark(self) -> int:
        """15 bits that tell lists of one number apart: two workers may each write the next one at the same moment."""
        return zlib.crc32(repr((self.workers, sorted(self.apart))).encode()) >> 17

    def newer_than(self, other: Members) -> bool:
        """Whether this list replaces the other one; all must prefer the same of two with one number."""
        first = other.workers[0] if other.workers else 0
        return (self.number, -self.workers[0], self.to_json()) > (other.number, -first, other.to_json())

    def without(self, gone: Mapping[int, str]) -> Members:
        """The next list, without these workers and guests."""
        workers, guests = (
            tuple(worker for worker in group if worker not in gone) for group in (self.workers, self.guests)
        )
        left = {worker: reason for worker, reason in gone.items() if worker in self.workers}
        return replace(self, number=self.number + 1, workers=workers, guests=guests, gone={**left, **self.gone})

    def with_guest(self, card: Card) -> Members:
        """The next list, with one more guest, whose number is the highest."""
        guest = max(self.given, *(worker + 1 for worker in self.everybody))
        here = self.everybody | {guest}
        gone = dict([*self.gone.items()][:_REMEMBERED])  # the latest come first
        cards = {worker: known for worker, known in self.cards.items() if worker in here or worker in gone}
        return replace(
            self,
            number=self.number + 1,
            guests=(*self.guests, guest),
            given=guest + 1,
            apart=frozenset(pair for pair in self.apart if here.issuperset(pair)),
            gone=gone,
            cards={**cards, guest: card},
        )

    def with_worker(self, guest: int) -> Members:
        """The next list, on which a guest takes part."""
        workers = tuple(sorted((*self.workers, guest)))
        guests = tuple(other for other in self.guests if other != guest)
        return replace(self, number=self.number + 1, workers=workers, guests=guests)

    def parted(self, pairs: Iterable[tuple[int, int]]) -> Members:
        """The next list, on which these pairs cannot reach each other."""
        pairs = {(min(pair), max(pair)) for pair in pairs}
        return replace(self, number=self.number + 1, apart=self.apart | pairs)

    def are_apart(self, one: int, other: int) -> bool:
        """Whether two workers cannot reach each other."""
        return (min(one, other), max(one, other)) in self.apart

    def unreachable_from(self, worker: int) -> set[int]:
        """The members that a worker can reach neither directly nor through one other member.

        Example:
            >>> Members(1, (1, 2, 3), apart=frozenset({(1, 2), (1, 3)})).unreachable_from(1)
            {2, 3}
        """
        direct = {other for other in self.workers if not self.are_apart(worker, other)}
        return {other for other in self.workers if all(self.are_apart(other, between) for between in direct)}

    def within_reach(self, worker: int) -> Members:
        """This list or a later one, without those whom some cannot reach; of two who cannot, this worker stays.

        Example:
            >>> Members(1, (1, 2, 3), apart=frozenset({(1, 2), (1, 3)})).within_reach(2).workers
            (2, 3)
        """
        reason = f"{SILENT} all of the others"
        for one in sorted(self.workers, key=lambda other: other != worker):
            if unreachable := self.unreachable_from(one):
                return self.without(dict.fromkeys(unreachable, reason)).within_reach(worker)
        alone = [guest for guest in self.guests if all(self.are_apart(guest, other) for other in self.workers)]
        return self.without(dict.fromkeys(alone, reason)) if alone else self

    def to_json(self) -> bytes:
        """The list as it travels."""
        fields = {**vars(self), "apart": sorted(self.apart), "cards": {w: vars(card) for w, card in self.cards.items()}}
        return json.dumps(fields).encode()

    @classmethod
    def from_json(cls, text: str | bytes) -> Members:
        """What `to_json` returned; raises a ValueError, TypeError or KeyError if it is something else."""
        fields: dict[str, Any] = json.loads(text)
        fields["workers"], fields["guests"] = tuple(fields["workers"]), tuple(fields["guests"])
        fields["apart"] = frozenset(map(tuple, fields["apart"]))
        fields["gone"] = {int(worker): reason for worker, reason in fields["gone"].items()}
        fields["cards"] = {int(worker): Card(**card) for worker, card in fields["cards"].items()}
        return cls(**fields)
