"""Where a run is, and what somebody who is not one of its workers can ask there."""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from lightning_decgan.invitation import Invitation, explain_failed_call
from lightning_decgan.peers.greeting import DIAL_SECONDS, Line, call, connect
from lightning_decgan.peers.members import Card, PeerError
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.security import tls_contexts

_log = logging.getLogger("lightning_decgan")

_RETRY_SECONDS, _BUSY_SECONDS = 0.05, 0.5  # between two calls, and if a worker that trains has refused the last one
_OTHER_KEY_SECONDS = 2.0  # or the workers of a machine would be taken for a flood, and no longer hear what is wrong
_NEWS_SECONDS = 10.0  # between two messages about a run that does not answer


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
    line, answer = call_until_there(place, tls_contexts(place.key)[1], hello, seconds)
    line.close()
    return answer


def call_until_there(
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
            pause = _BUSY_SECONDS if is_busy else _RETRY_SECONDS
            time.sleep(_OTHER_KEY_SECONDS if isinstance(error, ssl.SSLError) else pause)
            continue
        if refusal := answer.get("refusal"):
            line.close()
            raise PeerError(f"the run does not take this worker: {refusal}")
        return line, answer


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return address == "localhost"


def _advice(error: OSError, place: Place) -> str:
    """What keeps a worker from reaching the run, and what to do about it."""
    if not place.address:
        return f"nobody of this user's run {place.run!r} listens on this machine [{error}]"
    return explain_failed_call(error, place.address, place.port, meets=place.worker >= 0)
