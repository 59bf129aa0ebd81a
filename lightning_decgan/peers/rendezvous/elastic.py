"""Finds or starts the run for a worker of `decgan run`, and keeps that command's journal up to date."""

from __future__ import annotations

import functools
import logging
import math
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.exits import end_after, refuse
from lightning_decgan.launch.invitation import (
    Invitation,
    WrongKey,
    explain_failed_call,
    is_here,
    is_open_run,
)
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.errors import PeerError, RunEnded
from lightning_decgan.peers.membership.members import FINISHED, TICK_SECONDS, Row, View
from lightning_decgan.peers.rendezvous import meeting
from lightning_decgan.peers.rendezvous.election import NO_BID, Election, command_of, has_company
from lightning_decgan.peers.rendezvous.entrance import Entrance
from lightning_decgan.peers.rendezvous.launcher import Launcher
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.rendezvous.script import digest_script, warn_of_other_script
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from lightning_decgan.utils import locks

_log = logging.getLogger("lightning_decgan")

_SIBLING_SECONDS = 60.0  # how long a new run waits for the next of the workers that begin with it
_PORT_SECONDS = 10.0  # how long to wait for `decgan run` to release the port that it has reserved
_MOST_CONTACTS = 16  # how many invitations are saved for a restart

_FIXED_LAUNCHER = Launcher(Launch())


def current_launcher() -> Launcher:
    """Return the launcher that has started this process."""
    return ElasticLauncher.of_this_process() or _FIXED_LAUNCHER


class ElasticLauncher(Launcher):
    """The launcher `decgan run`, whose run is elastic: workers can join and leave it at any time.

    Attributes:
        options: the flags of this machine's `decgan run`. After `connect`, the run's first worker supplies the rest.
    """

    def __init__(self, launch: Launch) -> None:
        super().__init__(launch)
        self._launch, self.options = launch, launch.options
        self._command_id = launch.invitations  # the same for all workers that one `decgan run` has started
        self._is_new = not self.journal.has(Note.CONTACTS)  # whether this machine has not taken part yet
        self._invitations, self._first_invitation = launch.contacts(), launch.first_invitations()[0]
        self._entrance = Entrance((self._first_invitation.address, self._first_invitation.port))
        self._election = Election(self.journal)
        self._view = View()  # the membership that `follow` saw last
        self._script_digest = digest_script()
        # Another command on this machine may have reserved the port, which is closed while it passes to its worker.
        self._has_port = launch.may_begin and not launch.port_is_taken

    @classmethod
    @functools.cache
    def of_this_process(cls) -> ElasticLauncher | None:
        """Return the run for which `decgan run` started this process, or None if it did not start this process."""
        if not is_open_run():
            return None
        # Python prints through `lastResort` if the script has not set up logging. Add timestamps to its output.
        if logging.lastResort is not None:
            logging.lastResort.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%Y-%m-%d %H:%M:%S%z"))
        # Signals come through the parent, which may have been killed while this process imported torch. A worker of
        # `decgan run` is the leader of its POSIX session, unlike a process that the script has started.
        is_worker = hasattr(os, "getsid") and os.getsid(0) == os.getpid()
        launch = Launch.read()
        end_after(launch.parent if is_worker and launch.parent else os.getppid())
        return cls(launch)

    def connect(self, timeout: float, world_timeout: float, founders: int = 1) -> Peers:
        """Start the run or find it. A worker that finds the run becomes a member, but does not train with it yet.

        The workers of one machine start a run. If they are fewer than `founders`, they wait for other machines.

        Raises:
            SystemExit: the run does not exist, or it refuses this worker; the log says why.
            TimeoutError: the run was not found, but this machine has taken part before, so the others may come back.
        """
        local_rank = int(os.environ.get("LOCAL_RANK", "0"))
        self.journal.add(Note.CONNECTED, local_rank)
        if self._has_port and self.journal.has(Note.STARTING):
            self._take_port()
        invitations = (*self._invitations, self._first_invitation)
        place = Place(
            worker=-1,
            workers=0,
            contacts=[*dict.fromkeys((invitation.address, invitation.port) for invitation in invitations)],
            keys={Key.SECRET: self._first_invitation.key},
            port=self._first_invitation.port if self._has_port else 0,
            address=self._launch.address,
        )
        mesh = Mesh(place, timeout, world_timeout)
        if not self._is_new:
            mesh.tell(bid=self._election.make_bid() if self._launch.may_begin else NO_BID)
        mesh.tell(planned_rank=int(os.environ.get("RANK", "0")), gathers=max(founders, _planned("WORLD_SIZE")))
        # The mesh is calling already. The others count this worker once they know its command, so that comes last.
        mesh.tell(sibling=[self._command_id, local_rank], options=self.options, script=self._script_digest)
        self.restart.on_give_up = lambda: mesh.tell(has_given_up=True)
        mesh.on("refused", functools.partial(_hear_refusal, mesh))
        self.results.serve(mesh)
        try:
            with mesh.changed:  # without the lock, the worker that was found could be gone again
                self._find(mesh, founders)
                first = meeting.find_founders(mesh) or _oldest_row(mesh)
                mesh.tell(options=first.status["options"], began_with=first.status.get("began_with", 0))
            self.options = _adopted(first.status["options"]) | self._launch.options
            warn_of_other_script(mesh.members.own, first, self.journal.file(Note.OTHER_SCRIPT))
            if meeting.find_founders(mesh):
                if command_of(first) == self._command_id:  # any other machine gets that worker's checkpoint
                    self.restart.note_alone()
                return _with_rank_variables(meeting.begin(mesh))
        except BaseException as error:
            mesh.close()
            if isinstance(error, TimeoutError | PeerError) and self._is_new:
                refuse(str(error))
            raise
        with mesh.changed:
            mesh.dispatch(mesh.members.take_number())
        return _with_rank_variables(Peers.over(mesh))

    def _find(self, mesh: Mesh, founders: int) -> None:
        """Wait until this worker sees active workers, or has become a founder of the run."""
        members, problems = mesh.members, mesh.board.problems
        listed = [(invitation.address, invitation.port) for invitation in self._invitations]
        may_begin = self._launch.may_begin and all(self._is_own(address) for address, _ in listed)
        is_bidder = bool(members.own.status.get("bid"))
        # Not every router lets a machine call itself by the address that others use.
        others = [
            (address, port)
            for address, port in listed
            if port != members.own.endpoint.port or not self._is_own(address)
        ]
        began, gathers_until, most_gathered = time.perf_counter(), math.inf, -1

        def describe_missing() -> str:
            nonlocal began, gathers_until, most_gathered
            mesh.board.door.refusals.log()
            if members.view.workers or meeting.find_founders(mesh):
                return ""
            if self.journal.has(Note.OVER):
                raise RunEnded("the training has ended; there is nothing to take part in any more")
            is_nobody_there = all(isinstance(problems.get(contact), ConnectionRefusedError) for contact in others)
            is_alone = may_begin and is_nobody_there
            if is_bidder and (is_alone or has_company(mesh)):
                if reason := self._election.explain_wait(mesh):
                    began = time.perf_counter()
                    return reason
                is_chosen = True
            else:
                is_chosen = is_alone and self._has_port
            if is_chosen:
                if len(members.living) > most_gathered:  # on a busy machine, the workers arrive over several minutes
                    gathers_until, most_gathered = time.perf_counter() + _SIBLING_SECONDS, len(members.living)
                return self._gather(mesh, founders, is_late=time.perf_counter() > gathers_until)
            # The others are starting a run, or are joining too. Those of a bidder's machine only wait for the bidder.
            if members.living and not is_bidder:
                began = time.perf_counter()
                return "the run has not begun yet"
            failed = {contact: problems[contact] for contact in others if problems.get(contact)}
            is_late = time.perf_counter() - began > self._launch.wait
            explanations = (
                explain_failed_call(error, *contact, is_final=is_late) for contact, error in failed.items() if error
            )
            advice = next(explanations, "no answer")
            if failed and all(isinstance(problems.get(contact), WrongKey | PeerError) for contact in others):
                raise PeerError(advice)
            if is_late and (len(failed) == len(others) or not may_begin):
                raise TimeoutError(f"no worker of the run could be reached within {self._launch.wait:g} s: {advice}")
            return f"no worker of the run can be reached yet: {advice}"

        meeting.wait_for(mesh, describe_missing, math.inf)  # it has a deadline for all but `min_workers`

    def _gather(self, mesh: Mesh, founders: int, is_late: bool) -> str:
        """Start the run with the other workers of this machine, or return a description of what is still missing."""
        # Only the workers of a new run, and those of a group, are started together.
        group = self.journal.group(int(os.environ.get("LOCAL_RANK", "0")))
        local_ranks = range(_planned("LOCAL_WORLD_SIZE")) if self._is_new else group
        expected = sum(not self.journal.has(Note.ABSENT, local_rank) for local_rank in local_ranks)
        # A worker that has a number has begun to join an earlier run, and will join this one too.
        looking = [row for row in mesh.members.living if row.number < 0 and command_of(row)]
        siblings = [row for row in looking if command_of(row) == self._command_id]
        if len(siblings) + 1 < expected and not is_late:
            return f"training waits a minute at most for {expected} workers; so far: {len(siblings) + 1}"
        others = sorted(siblings, key=_local_rank)
        guests = sorted((row for row in looking if row not in siblings), key=_planned_place)
        expected_guests = _planned("WORLD_SIZE") - _planned("LOCAL_WORLD_SIZE") if self._is_new else 0
        if len(others) + 1 < founders:
            others += guests
            if len(others) + 1 >= founders and len(guests) < expected_guests and not is_late:
                return f"training waits a minute at most for {expected_guests - len(guests)} more workers"
        if len(others) + 1 < founders:
            return f"training waits for {founders} workers; so far: {len(others) + 1}"
        begins_again = not self._is_new and has_company(mesh)
        was_told_to_join = self._first_invitation.address != self._launch.address
        if was_told_to_join and not begins_again:
            _log.info("%s is this machine's address, so a run begins here", self._invitations[0].address)
        own_address = mesh.place.address or self._invitations[0].address
        if begins_again:  # the first invitation may be another machine's
            own_address = mesh.members.own.endpoint.address or own_address
        mesh.update(endpoint=mesh.members.own.endpoint._replace(address=own_address))
        meeting.found(mesh, others)
        return ""

    def _take_port(self) -> None:
        """Ask `decgan run` to release the port that it reserved while this process started, and wait until it has."""
        self.journal.remove(Note.STARTING)
        address = "127.0.0.1", self._first_invitation.port
        with suppress(OSError), socket.create_connection(address, _PORT_SECONDS) as call:
            call.recv(1)  # nothing is sent here; the connection is reset when the port is closed

    def follow(self, mesh: Mesh, step: int) -> None:
        """Save the workers' addresses for restarts on this machine, and log progress, refusals and where to join."""
        view, own = mesh.view, mesh.members.own
        self.progress.follow(replace(own, step=step), view)  # after a join the row has an old step
        mesh.board.door.refusals.log()
        if view is self._view or own.number not in view.workers:
            return
        self._view = view
        active = [view.rows[worker] for worker in view.workers]
        with mesh.changed:
            self._election.remember(mesh)
            known = [own, *mesh.members.rows.values()]
            lost = [mesh.members.rows[name] for name, loss in mesh.members.lost.items() if loss.reason != FINISHED]
        self._entrance.follow(own, active, known)
        # The first machine need not save the addresses of lost workers, because they reconnect to it. Any other machine
        # saves them too: it may be the one that was cut off, and then needs them to find the run again.
        is_first_machine = self._is_own(self._first_invitation.address)
        rows = active if is_first_machine else [*active, *reversed(lost)]
        invitations = [*dict.fromkeys(self._invite(row, own) for row in rows)][:_MOST_CONTACTS]
        self.journal.add(Note.CONTACTS, text="\n".join(map(str, invitations)))

    def _invite(self, row: Row, own: Row) -> Invitation:
        address = "127.0.0.1" if row.endpoint.machine == own.endpoint.machine else row.endpoint.address
        return Invitation(address, row.endpoint.port, self._first_invitation.key)

    def _is_own(self, address: str) -> bool:
        """Whether an address belongs to this machine, according to the system or to the command."""
        return address == self._launch.address or is_here(address)

    @contextmanager
    def preparing(self, peers: Peers) -> Iterator[bool]:
        """Yield whether this worker runs `prepare_data` within the block. One worker of each machine does.

        Of workers that begin together it is the first, and the others wait for it at a barrier. Joining workers have no
        barrier yet. Of those it is the first to arrive, and the others wait here until it has succeeded.
        """
        is_joining = peers.world.is_outside
        if not is_joining and not self.is_first_of_command(peers):
            yield False
            return
        prepared = self.journal.folder / f"prepared-{peers.mesh.session}"
        waiting = "waiting for the worker of this machine that prepares the data"
        with locks.lock(self.journal.folder / "preparing", on_wait=lambda: _log.info(waiting)):
            # A machine's only worker prepares again after a restart, as its script may keep the data in memory.
            yield not (is_joining and prepared.exists() and _planned("LOCAL_WORLD_SIZE") > 1)
            prepared.touch()

    def is_first_of_command(self, peers: Peers) -> bool:
        """Whether this worker is the oldest that takes part, among those that its `decgan run` has started."""
        rows = peers.mesh.view.rows
        older = (rows[worker] for worker in peers.world.workers if worker < peers.mesh.worker and worker in rows)
        return all(command_of(row) != self._command_id for row in older)


def _adopted(options: dict[str, Any]) -> dict[str, Any]:
    """Return those flags of the run that hold here too. Only a machine's own user can declare its data shared."""
    return {name: value for name, value in options.items() if (name, value) != ("data", "shared")}


def _oldest_row(mesh: Mesh) -> Row:
    """Return the latest row of the oldest active worker. The row in the view may have a stale status."""
    name = mesh.view.rows[mesh.view.workers[0]].name
    return mesh.members.rows[name]


def _local_rank(row: Row) -> int:
    _, local_rank = row.status["sibling"]
    return int(local_rank)


def _planned_place(row: Row) -> tuple[int, str]:
    return row.status.get("planned_rank", 0), command_of(row)


def _planned(size: str) -> int:
    """Return WORLD_SIZE or LOCAL_WORLD_SIZE, which `decgan run` has set."""
    return int(os.environ.get(size, "1"))


def _with_rank_variables(peers: Peers) -> Peers:
    """Keep RANK and WORLD_SIZE in step with torch.distributed, because libraries shard their data streams by them."""

    def follow(rank: int, size: int) -> None:
        if (str(rank), str(size)) != (os.environ.get("RANK"), os.environ.get("WORLD_SIZE")):
            os.environ.update(RANK=str(rank), WORLD_SIZE=str(size))

    peers.world.on_ranks = follow
    peers.world.refresh()
    return peers


def report_refusal(mesh: Mesh, reason: str) -> None:
    """Tell the oldest worker why this worker cannot take part, and wait briefly for its acknowledgement."""
    if workers := mesh.view.workers:
        mesh.ask(workers[0], "refused", [mesh.members.own.endpoint.host, reason], seconds=4 * TICK_SECONDS)


def _hear_refusal(mesh: Mesh, message: Message) -> bool:
    host, reason = message.head
    mesh.board.door.refusals.note(f"a worker on {host}", reason)
    return True  # the acknowledgement
