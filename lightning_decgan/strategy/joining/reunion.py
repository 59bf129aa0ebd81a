"""How a run of `decgan run` becomes one again after the network has split it.

Every few seconds each worker looks at the addresses of those whom it has lost. Where it finds another side of the run,
both apply the same rule (`Side.should_join`), and the workers of one side join the other like newcomers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple

from lightning_decgan.invitation import Invitation
from lightning_decgan.peers import Members, Mesh, PeerError, Place, answers, look
from lightning_decgan.peers.members import LEFT, Card

_MOST_LOOKS = 10  # at a side that should come, and does not
_FAR_BEHIND = 0.9  # of the other's steps
_MOST_INVITATIONS = 16


@dataclass(frozen=True)
class Side:
    """Workers that reach each other, and what those of them who have answered say of themselves.

    Example: one worker has run ahead of two since step 400, but the two have trained on more batches together.
        >>> two = Side(Members(2, (0, 1)), [{"steps": 1000, "split_step": 400}] * 2)
        >>> two.is_behind(Side(Members(2, (2,)), [{"steps": 1300}]))
        False
        >>> two.is_behind(Side(Members(2, (2,)), [{"steps": 1700}]))
        True
    """

    members: Members
    abouts: Sequence[Mapping[str, Any]]

    @classmethod
    def of(cls, answer: Mapping[str, Any]) -> Side:
        """From what `Mesh.ask_everybody` returns."""
        return cls(Members.from_json(answer["members"]), [about for about in [*answer["about"].values()] if about])

    def is_behind(self, other: Side) -> bool:
        """Whether this side has done far fewer steps, and fewer batches since the split: it has slept, say."""
        # Within an epoch, slow machines are far behind the fast ones of their own side.
        own = max(self.abouts, key=itemgetter("steps"), default={})
        its = min(other.abouts, key=itemgetter("steps"), default={})
        if not _is_ahead(its, own, _FAR_BEHIND):
            return False
        split = min(own["steps"], max(about.get("split_step", 0) for about in self.abouts))
        return len(self.members.workers) * (own["steps"] - split) < len(other.members.workers) * (its["steps"] - split)

    def should_join(self, other: Side, has_waited: bool = False) -> bool:
        """Whether this side's workers go to the other: if it is behind, or smaller, or the other cannot come."""
        if self.is_behind(other):
            return True
        is_ahead = other.is_behind(self)
        if has_waited or all(about.get("cannot_call") in self.members.sockets for about in other.abouts):
            # A single worker that has slept comes by itself, and must not set this one back.
            return not (is_ahead and len(other.members.workers) == 1)
        return not is_ahead and self._size < other._size

    @property
    def _size(self) -> tuple[int, int, str]:
        """Of two sides, both take the same for the larger."""
        return len(self.members.workers), -self.members.workers[0], min(self.members.sockets)


class Move(NamedTuple):
    """Whom a worker joins after its batch, and whether it brings its own weights along or takes a copy."""

    to: Invitation
    keeps_weights: bool = False


class Lookout:
    """Looks for other sides of a worker's run, and for those who went on while it began anew in the place of one.

    Args:
        mesh: the worker's own side.
        first: where the run was begun, as all workers know.

    Attributes:
        cannot_call: the socket name of somebody who has looked here, and of whose side nobody answers: they are behind
            a router, say. They read it in what this worker says of itself, and come.
    """

    def __init__(self, mesh: Mesh, first: Invitation) -> None:
        self.mesh, self._first = mesh, first
        self.cannot_call: str | None = None
        self._looks = 0  # in a row that have found another side

    def look_around(self, known: Sequence[Invitation]) -> Move | None:
        """Look at these places, and wherever else there may be workers of another side; returns whom to join."""
        members, key = self.mesh.members, self._first.key
        here = {invitation_to(members.cards[worker], key) for worker in members.workers}
        lost = [members.cards[worker] for worker, reason in members.gone.items() if reason != LEFT]
        visitor, self.mesh.visitor = self.mesh.visitor, None  # whoever still trains looks again
        cards = [Card(**visitor["card"]), *lost] if visitor else lost  # who looks here is looked at in return
        places = (self._first, *(invitation_to(card, key) for card in cards), *known)
        has_seen = False
        for invitation in answering(place for place in places if place not in here):
            with suppress(PeerError, TimeoutError):
                abouts = Side.of(self.mesh.ask_everybody()).abouts  # first: it may take two seconds
                there, own = self._look_at(invitation), Side(self.mesh.members, abouts)
                if there is None or there.members.sockets & own.members.sockets:
                    continue
                if there.members.run == own.members.run:
                    has_seen = True
                    if own.should_join(there, has_waited=self._looks > _MOST_LOOKS):
                        return Move(invitation, keeps_weights=not own.is_behind(there))
                elif any(_is_ahead(about, self.mesh.about()) for about in there.abouts):
                    return Move(invitation)
        self._looks = self._looks + 1 if has_seen else 0
        if has_seen:
            self.cannot_call = None
        elif visitor:
            self.cannot_call = visitor["card"]["socket_name"]
        # Nobody comes to a single worker that has slept, or to a run that has begun anew. If it cannot call the
        # visitor, it waits where the run was begun: the visitor looks there as well, and invites it.
        if visitor and (visitor["run"] != members.run or len(members.workers) == 1):
            share = _FAR_BEHIND if visitor["run"] == members.run else 1.0
            if _is_ahead(visitor["about"], self.mesh.about(), share):
                return Move(self._first)
        return None

    def _look_at(self, invitation: Invitation) -> Side | None:
        """The workers who train there, if any. Somebody who looks for a run is invited."""
        answer = look(Place.of(invitation), 0, self.mesh)
        there = Side.of(answer)
        if not there.members.workers:
            self.mesh.invite(Card(**{**answer["card"], "address": invitation.address, "port": invitation.port}))
            return None
        (who, about), *_ = answer["about"].items()
        # Else it has yet to take part, is leaving, or has finished.
        return there if int(who) in there.members.workers and about else None


def invitation_to(card: Card, key: str) -> Invitation | None:
    """None if other machines cannot call that worker."""
    return Invitation(card.address, card.port, key) if card.address else None


def distinct(invitations: Iterable[Invitation | None]) -> list[Invitation]:
    """Each invitation once, without `None`; at most `_MOST_INVITATIONS`."""
    return list(dict.fromkeys(invitation for invitation in invitations if invitation is not None))[:_MOST_INVITATIONS]


def answering(invitations: Iterable[Invitation | None]) -> Iterator[Invitation]:
    """Those at whose address somebody answers, each as soon as it has; all are called at once."""
    pool = ThreadPoolExecutor(_MOST_INVITATIONS)
    calls = {pool.submit(answers, Place.of(invitation)): invitation for invitation in distinct(invitations)}
    pool.shutdown(wait=False)
    return (calls[call] for call in as_completed(calls) if call.result())


def _is_ahead(other: Mapping[str, Any], own: Mapping[str, Any], share: float = 1.0) -> bool:
    """Whether another worker trains the same thing, and this one has done less than a share of its steps."""
    are_alike = own and other and other.get("description") == own.get("description")
    return bool(are_alike) and own["steps"] < share * other["steps"]
