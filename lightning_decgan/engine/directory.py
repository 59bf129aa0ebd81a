"""`Directory`: who takes part in the run, and what each worker has published about itself."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Unpack

from lightning_decgan.peers.membership.members import Endpoint, View
from lightning_decgan.peers.membership.status import Status
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.peers.rendezvous.entrance import is_first_of_machine
from lightning_decgan.peers.rendezvous.meeting import Peers


class Directory:
    """The latest news of all workers. It may change at any time, whereas the `World` changes only between batches."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._mesh = peers.mesh

    # ---- this worker ----

    @property
    def endpoint(self) -> Endpoint:
        """This worker's host, machine and process."""
        return self._mesh.members.own.endpoint

    @property
    def is_first_of_machine(self) -> bool:
        """Whether this worker has the lowest ID among the remaining workers of its machine."""
        return is_first_of_machine(self._mesh.members.own, [*self.view.rows.values()])

    @property
    def is_first_of_command(self) -> bool:
        """Whether this worker keeps files for the `decgan run` that has started it."""
        return current_launcher().is_first_of_command(self._peers)

    # ---- the run ----

    @property
    def run_name(self) -> str:
        """The random name that the run got when it began."""
        return self._mesh.members.own.run

    @property
    def view(self) -> View:
        """The workers that are present or gone. Each change makes a new object."""
        return self._mesh.view

    @property
    def founders(self) -> int:
        """How many workers have begun the run."""
        return max(status.get("began_with") or 1 for status in self.statuses(self.view.rows).values())

    @property
    def timeout(self) -> float:
        """The seconds of silence after which a worker is evicted."""
        return self._mesh.members.timeout

    def label(self, *workers: int) -> str:
        """Name workers for a message, as in "anna (worker 1)". Without arguments, name this one."""
        return self._mesh.label(*workers)

    def heard_within(self, seconds: float) -> list[int]:
        """Return the present workers that have been silent for less than this time."""
        with self._mesh.changed:
            return [worker for worker in self.view.workers if self._mesh.silence(worker) < seconds]

    # ---- statuses ----

    def publish(self, **status: Unpack[Status]) -> None:
        """Add entries to this worker's status, and send it to all other workers at once."""
        self._mesh.tell(**status)

    def statuses(self, workers: Iterable[int]) -> dict[int, Status]:
        """Return the latest status of each of these workers that is still a member."""
        return self._mesh.statuses(workers)

    def last_statuses(self, worker: int) -> list[Status]:
        """Return the last status of each process that has had this ID, even if it is gone."""
        with self._mesh.changed:
            return [row.status for row in self._mesh.members.rows.values() if row.number == worker]

    @property
    def own_status(self) -> Status:
        """What this worker has published."""
        return self._mesh.members.own.status
