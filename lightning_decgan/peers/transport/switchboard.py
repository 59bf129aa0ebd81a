"""Keeps a link to every reachable member: it connects to members that have no link, and accepts their connections.

Of two workers, the younger one connects at once and the older one tries a second later, because a router may allow
connections in one direction only. Two workers that cannot connect record that in their rows of the membership table,
and `router.py` relays their messages. All of this runs on the thread of the mesh's event loop.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import math
import time
from collections.abc import Callable, Coroutine
from typing import Any

from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import MOST_WORKERS, is_private
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.errors import PeerError
from lightning_decgan.peers.membership.members import CLOSED, ENDED, SILENT, Row, State, Table
from lightning_decgan.peers.membership.tables import decode, encode
from lightning_decgan.peers.transport import dial
from lightning_decgan.peers.transport.dispatcher import Dispatcher
from lightning_decgan.peers.transport.link import Head, Link
from lightning_decgan.peers.transport.place import Address, Place

_log = logging.getLogger("lightning_decgan")

_OLDER_WAITS_SECONDS = 1.0  # how long the older of two workers waits before it connects to the younger
_PAIR_SECONDS = 0.25  # within a machine it waits this much longer for each pair of that machine's other workers
_RETRY_SECONDS = 3.0  # the pause after a failed attempt to connect to a worker
_UNREACHABLE_RETRY_SECONDS = 30.0  # the pause if the worker is already known to be unreachable
_CONTACT_RETRY_SECONDS = 1.5  # the pause between two attempts at a contact address
_QUICK_RETRY_SECONDS = 0.05  # the pause while a starting worker waits for the contact's port to open
_TRIES = 3  # attempts if a connection is cut off, because a dying process may accept one last connection


class Switchboard:
    """Opens, accepts and closes the links of one mesh.

    Attributes:
        links: the open links, by the name of the worker at the other end.
        door: accepts incoming connections.
        problems: why the last attempt to connect to each contact address failed. None means that this worker itself
            listens there.
    """

    def __init__(self, mesh: Dispatcher, place: Place) -> None:
        self._mesh, self._members, self._place = mesh, mesh.members, place
        self.links = mesh.links
        self.problems: dict[Address, Exception | None] = {}
        self._answered: dict[Address, int] = {}  # the name of the worker that answered at each contact address
        self._due: dict[int | Address, float] = {}  # when to connect next; infinite during an attempt
        self._broken: set[int] = set()  # the workers whose link has ended, but that are not suspected yet
        self._tasks: set[asyncio.Task[None]] = set()
        self.door = dial.Door(place.keys, self._answer, place.workers)

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a background task, and report its errors to the mesh."""

        async def guarded() -> None:
            with self._mesh.reporting_errors():
                await work

        self._tasks.add(task := asyncio.create_task(guarded()))
        task.add_done_callback(self._tasks.discard)

    def follow(self) -> None:
        """Connect to the members that have no link, and close the links of workers that are gone."""
        members, now = self._members, time.perf_counter()
        own = members.own
        if own.state is State.LEFT:
            return
        if not self.links:
            self._place.read_file()
        # A machine's workers may need long to connect to each other, and calls in both directions would double that.
        local = {row.name for row in members.living if row.endpoint.machine == own.endpoint.machine}
        busy_seconds = _PAIR_SECONDS * math.comb(len(local), 2)
        for row in members.living:
            if row.name not in self.links and row.endpoint.port:
                is_older = _join_order(own) < _join_order(row)
                first_attempt = now + _OLDER_WAITS_SECONDS if is_older else now
                delay = busy_seconds if is_older and row.name in local else 0.0
                if self._due.setdefault(row.name, first_attempt) + delay <= now:
                    self.call(row)
        # Keep trying the contacts, so that a restarted first machine is found even by workers that it cannot reach.
        if members.is_open or not own.run:
            for contact in self._place.contacts:
                is_connected = self._answered.get(contact) in (*self.links, own.name)
                if not is_connected and self._due.get(contact, 0.0) <= now:
                    self._due[contact] = math.inf
                    self.start(self._call_contact(contact))
        for name in [name for name in self.links if name in members.lost]:
            if members.lost[name].reason != ENDED and members.silence(name) < members.timeout / 2 and members.is_open:
                continue  # the worker is still sending, so it will rejoin
            self.links.pop(name).close(dial.CALL_SECONDS)

    def call(self, row: Row, has_answered: bool = False) -> None:
        """Connect to a worker, unless an attempt is already in progress.

        If the worker `has_answered` before, a closed port means that it is gone.
        """
        if self._due.get(row.name) != math.inf and not self._is_replaced(row):
            self._due[row.name] = math.inf
            self.start(self._call_worker(row, has_answered))

    def is_settled(self, name: int) -> bool:
        """Whether connecting to a worker has had an outcome: either a link is up, or the attempt has failed."""
        if name in self.links:
            return name not in self._due
        return name in self._members.own.apart

    # ---- calling ----

    def _address_of(self, row: Row) -> Address:
        """Return where this worker calls another."""
        is_local = row.endpoint.machine == self._members.own.endpoint.machine
        return "127.0.0.1" if is_local else row.endpoint.address, row.endpoint.port

    def _is_replaced(self, row: Row) -> bool:
        """Whether a worker is lost, and a member listens at its address now, as after a restart of its machine.

        Anybody may answer a call for a lost worker. That member would, and the new link would replace its working one.
        """
        members = self._members
        return row.name in members.lost and self._address_of(row) in map(
            self._address_of, (members.own, *members.living)
        )

    async def _call_worker(self, row: Row, has_answered: bool) -> None:
        """Try to connect to a worker. If that fails, evict the worker or record that it is unreachable."""
        members = self._members
        is_local = row.endpoint.machine == members.own.endpoint.machine
        problem: Exception | None = None
        for _ in range(_TRIES):
            try:
                await self._call(self._address_of(row), 0 if row.name in members.lost else row.name)
                problem = None
            except (*dial.FAILURES, PeerError) as error:
                problem = error
            if not isinstance(problem, EOFError | ConnectionResetError | BrokenPipeError):
                break
        with self._mesh.changed:
            pause = _UNREACHABLE_RETRY_SECONDS if row.name in members.own.apart else _RETRY_SECONDS
            self._due[row.name] = time.perf_counter() + pause
            if row.name in self.links or row.name in members.lost:
                del self._due[row.name]
                self._mesh.notify()
            elif isinstance(problem, ConnectionRefusedError | PeerError) and (is_local or has_answered):
                reason = ENDED if isinstance(problem, PeerError) else self._why_closed(is_local)
                if reason == ENDED or not members.grace_seconds:  # otherwise a tunnel may be back in time
                    self._mesh.dispatch(members.evict(row.name, reason))
            else:
                if isinstance(problem, ConnectionRefusedError) and row.name in self._broken:
                    members.suspect(row.name, ENDED)  # if a firewall has refused the call, the worker will call soon
                self.note_unreachable(row.name)

    def _why_closed(self, is_local: bool) -> str:
        """Return the reason to record for a closed connection or port.

        Machines of an elastic run may connect through a tunnel, so there it does not prove that the process has ended.
        """
        return CLOSED if self._members.is_open and not is_local else ENDED

    def note_unreachable(self, name: int) -> None:
        """Record that connecting to a worker has failed. The other workers learn that with the next heartbeats."""
        members = self._members
        if name not in members.own.apart:
            living = {other.name for other in members.living}
            members.update(apart=tuple(sorted(living.intersection(members.own.apart) | {name})))
            self._mesh.notify()

    async def _call_contact(self, contact: Address) -> None:
        try:
            self._answered[contact] = await self._call(contact, 0)
            self.problems.pop(contact, None)
            if self._answered[contact] == self._members.own.name:
                self.problems[contact] = None
        except (*dial.FAILURES, PeerError) as error:
            self.problems[contact] = error
        awaits_port = not self._members.own.run and isinstance(self.problems.get(contact), ConnectionRefusedError)
        self._due[contact] = time.perf_counter() + (_QUICK_RETRY_SECONDS if awaits_port else _CONTACT_RETRY_SECONDS)
        self._mesh.notify()

    async def _call(self, address: Address, name: int) -> int:
        """Open a link to an address, and return the name of the worker that answered.

        If `name` is not 0, only the worker with that name accepts the link.
        """
        ((kind, key),) = self._place.keys.items()
        # A contact's port may be passing from its command to its worker, which leaves one call without an answer.
        is_patient = bool(name) or isinstance(self.problems.get(address), TimeoutError)
        link, answer = await dial.call(*address, kind, key, self._greeting() | {"to": name}, is_patient)
        if "refusal" in answer:
            link.close()
            if answer.get("is_final"):
                raise PeerError(f"the run does not take this worker: {answer['refusal']}")
            if answer["refusal"] == "itself":
                return self._members.own.name
            raise ConnectionAbortedError(answer["refusal"])
        with self._mesh.changed:
            endpoint = self._members.own.endpoint
            if not endpoint.address:
                called_host, _ = address
                own_ip = link.writer.get_extra_info("sockname")[0]
                # A loopback address is useless to others, but the host name that led to it may work.
                is_loopback = ipaddress.ip_address(own_ip).is_loopback
                endpoint = endpoint._replace(address=called_host if is_loopback else own_ip)
                if is_private(own_ip) and answer.get("seen_at", own_ip) != own_ip:
                    self._mesh.tell(is_behind_router=True)
            self._adopt(link, answer)
            if endpoint != self._members.own.endpoint:
                self._mesh.update(endpoint=endpoint)
        return link.name

    # ---- answering ----

    def _answer(self, link: Link, greeting: Head) -> None:
        """Accept or refuse a caller that has proved a key."""
        with self._mesh.changed, self._mesh.reporting_errors(but=dial.FAILURES):
            own = self._members.own
            if "table" not in greeting:  # the caller is `decgan status`
                offer = Launch.read().journal.text(Note.OFFER)
                link.post(self._greeting() | {"lost": self._mesh.describe_losses(), "offer": offer})
                link.close(dial.CALL_SECONDS)
                return
            caller, _ = decode(greeting["table"])[0]  # the sender's own row comes first
            if caller.name == own.name:
                dial.refuse(link, "itself", is_final=False)
            elif greeting["to"] not in (0, own.name) or own.state is State.LEFT:
                dial.refuse(link, "the worker that listened here has ended", is_final=bool(greeting["to"]))
            elif refusal := self._refusal(caller, greeting["workers"]):
                reason, is_final = refusal
                self.door.refusals.note(f"a worker on {caller.endpoint.host}", f'it was told "{reason}"')
                dial.refuse(link, reason, is_final)
            else:
                link.post(self._greeting(link.tables.encode) | {"seen_at": dial.address_of_caller(link.writer)})
                self._adopt(link, greeting)

    def _refusal(self, caller: Row, workers: int) -> tuple[str, bool] | None:
        """Return why a caller cannot become a member and whether that is final, or None if it can.

        `workers` is the number of workers that the caller expects, or 0 if it looks for a run that others can join.
        """
        members, own = self._members, self._members.own
        if caller.name in members.rows:
            return None
        if members.is_open and not workers:
            if len(members.living) + 1 >= MOST_WORKERS:
                return f"it has {MOST_WORKERS} workers already, as many as a run may have", True
            is_in_other_run = caller.run and own.run and caller.run != own.run
            if is_in_other_run and caller.status.get("work") != own.status.get("work"):
                return "another training goes on there", False
            return None
        if own.run and own.number == 0:
            return "another run goes on there; this one waits for its end", False
        if workers != self._place.workers:
            return f"it expects {workers} workers, the others {self._place.workers}", True
        holder = members.view.rows.get(caller.number)  # the member that already has the caller's number
        if holder is None:
            return None
        if holder.name == own.name or holder.endpoint.machine != caller.endpoint.machine:
            reason = f"there is a worker {caller.number} already: each machine needs a number (NODE_RANK) of its own"
            return reason, True
        # The worker was restarted, and this end has not seen its old link close.
        self._mesh.dispatch(members.evict(holder.name, ENDED))
        return None

    # ---- links ----

    def _greeting(self, encode: Callable[[Table], Any] = encode) -> Head:
        with self._mesh.changed:
            table = self._members.table(is_first=self._members.is_open)
        return {"table": encode(table), "workers": self._place.workers}

    def _adopt(self, link: Link, greeting: Head) -> None:
        """Put a link into service after its greeting, unless an existing link to the same worker is preferred."""
        members = self._members
        # The answer to a call begins the link's stream of tables, so that its rows are not sent again.
        table = (link.tables.decode if link.is_caller else decode)(greeting.get("table"))
        other, _ = table[0]
        link.name = other.name
        link.is_local = other.endpoint.machine == members.own.endpoint.machine
        if (old := self.links.get(link.name)) is not None:
            # If both workers connected at once, both keep the link that the one with the higher name opened. If the old
            # link was opened much earlier, it has broken unnoticed, and is replaced.
            has_higher_name = members.own.name > link.name
            prefers_old = old.is_caller == has_higher_name and old.is_caller != link.is_caller
            if prefers_old and link.opened - old.opened < dial.CALL_SECONDS:
                link.close(dial.CALL_SECONDS)
                return
            old.close()
        if not link.is_local:
            dial.end_when_unacknowledged(link.writer, members.timeout)
        self.add(link, table)
        self.start(self._serve(link))

    def add(self, link: Link, table: Table) -> None:
        """Start using a new link, and merge the membership table that came with its greeting."""
        members = self._members
        replaces_one = link.name in self.links
        self.links[link.name] = link
        self._broken.discard(link.name)
        if self._due.get(link.name, math.inf) < math.inf:
            del self._due[link.name]
        link.on_sent = self._mesh.notify
        link.on_frame = self._mesh.count_sent
        if link.name in members.own.apart:
            members.update(apart=tuple(name for name in members.own.apart if name != link.name))
        self._mesh.router.use_link(link.name)
        if replaces_one:
            self._mesh.note_break(link.name)
        self._mesh.hear(table)
        members.touch(link.name)

    def remove(self, link: Link, reason: str) -> bool:
        """Forget a link that has ended, and return whether to reconnect to its worker."""
        members = self._members
        if self.links.get(link.name) is not link:
            return False
        del self.links[link.name]
        self._mesh.note_break(link.name)
        if link.name in members.lost or members.own.state is State.LEFT:
            return False
        if link.is_local:  # its port tells whether the process has ended, and a busy one may take long to answer
            return True
        if members.is_open:
            members.suspect(link.name, reason)
        else:  # here an eviction is final, and on a clogged line a new link takes longer than a suspect has
            self._broken.add(link.name)
        return True

    async def _serve(self, link: Link) -> None:
        """Hand a link's messages to the mesh until the link ends, and then try to reconnect."""
        address = dial.address_of_caller(link.writer)
        try:
            while (message := await link.receive(self._mesh.admit)) and self.links.get(link.name, link) is link:
                self._mesh.receive(link, *message)
            return  # another link has taken its place
        except dial.FAILURES as error:
            if isinstance(error, ValueError):
                _log.warning("the link to the worker at %s was closed for what it has sent: %s", address, error)
            is_closed = isinstance(error, EOFError | ConnectionError)
            reason = self._why_closed(link.is_local) if is_closed else f"{SILENT}: {error!r}"
        finally:
            link.close()
        with self._mesh.changed:
            if self.remove(link, reason):
                row = self._members.rows[link.name]
                # With no router in between, the worker's port was open to this machine, whoever has made the call. A
                # firewall could refute that, but in an elastic run a worker that is evicted by mistake joins again.
                is_direct = self._members.is_open and address == row.endpoint.address
                self.call(row, has_answered=link.is_caller or is_direct)


def _join_order(row: Row) -> tuple[bool, int, int]:
    """Return a key that sorts workers from the oldest to the youngest. Those that have no number yet come last."""
    return row.number < 0, row.number, row.name
