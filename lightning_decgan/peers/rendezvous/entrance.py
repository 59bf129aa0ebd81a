"""Tracks the address at which others can join a run of `decgan run`, and logs when the worker there is gone."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from lightning_decgan.launch.invitation import GUIDE, Invitation, is_private
from lightning_decgan.peers.membership.members import Row, State
from lightning_decgan.peers.transport.place import Address

_log = logging.getLogger("lightning_decgan")


class Entrance:
    """Tracks the worker that joining workers connect to.

    Args:
        address: the address that `decgan run` printed, or that it was given with `--join`.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._row: Row | None = None  # the row of the worker that listens at the address
        self._is_closed = False  # whether that worker is gone, and no other one can be reached
        self._guests: set[int] = set()  # the names of the active workers on other machines

    def follow(self, own: Row, active: Sequence[Row], known: Sequence[Row]) -> None:
        """Log when the address for joining changes, or when no worker can be reached any more.

        Args:
            own: this worker's row.
            active: the rows of the workers that train, oldest first.
            known: the rows of all workers, including those that are gone.
        """
        listener = next((row for row in active if _address_of(row) == self._address), None)
        if listener is None:
            listener = _find_reachable(active, known)
            if listener is not None and active[0].name == own.name:
                invitation = Invitation(*_address_of(listener), "KEY")  # readers of the log should not learn the key
                who = "machines of the same network" if is_private(invitation.address) else "others"
                _log.info("%s can join from now on by: decgan run --join %s ...", who, invitation)
        should_log = is_first_of_machine(own, active)
        guests = {row.name for row in active if row.endpoint.machine != own.endpoint.machine}
        gone = [row for row in known if row.name in self._guests - guests]
        said_goodbye = {row.endpoint.machine for row in gone if row.state is State.LEFT}  # so their lines work
        cut_off = {row.name for row in gone if row.state is State.ACTIVE and row.endpoint.machine not in said_goodbye}
        if self._row is not None and self._row.name in cut_off and listener is not None and should_log:
            text = "this machine keeps calling %s. If the run goes on there under a new address, %s"
            _log.warning(text, self._row.endpoint.host, _explain_new_address(self._row))
        if cut_off and not guests and self._row is not None and self._row.name == own.name:
            # A machine behind a router cannot see that the router has a new address.
            _log.warning(
                "no other machine answers. They call %s, and join again by themselves when they reach it. If this"
                " machine's address has changed, leave this command running; the others %s",
                own.endpoint.address,
                _explain_new_address(own),
            )
        self._guests = guests
        if listener is not None:
            if self._is_closed and should_log:
                _log.info("the run can be reached again, on %s", listener.endpoint.host)
            self._address, self._row = _address_of(listener), listener
            self._is_closed = False
        elif self._row is not None and not self._is_closed:
            self._is_closed = True
            if should_log:
                _log.warning("%s", _explain_loss(self._row))


def is_first_of_machine(own: Row, active: Sequence[Row]) -> bool:
    """Whether this worker is the oldest on its machine, which logs the lines that should appear only once."""
    return all(row.number >= own.number for row in active if row.endpoint.machine == own.endpoint.machine)


def _address_of(row: Row) -> Address:
    return row.endpoint.address, row.endpoint.port


def _find_reachable(active: Sequence[Row], known: Sequence[Row]) -> Row | None:
    """Return the oldest worker that is not behind a router and that no worker has failed to connect to."""
    hidden_machines = {row.endpoint.machine for row in known if row.status.get("is_behind_router")}
    unreachable = {name for row in known for name in row.apart}
    return next(
        (row for row in active if row.endpoint.machine not in hidden_machines and row.name not in unreachable), None
    )


def _explain_loss(row: Row) -> str:
    host = row.endpoint.host
    return (
        f"{row.label} is gone or cut off, and it was the only one that other machines could reach."
        " This machine trains on without those that it reached through it, and nobody can join. All join again by"
        f" themselves when {host} is back: restore its connection or tunnel, or start the same command there again with"
        f" the old key (DECGAN_KEY=KEY decgan run ...). If the address of {host} has changed,"
        f" {_explain_new_address(row)} See {GUIDE}"
    )


def _explain_new_address(row: Row) -> str:
    return f"press Ctrl-C and type: decgan run --join NEW_ADDRESS:{row.endpoint.port}/KEY ..."
