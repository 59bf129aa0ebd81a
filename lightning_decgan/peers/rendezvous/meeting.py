"""Connects the workers that are started together (the rendezvous).

1. Worker 0 listens. Every other worker retries until it has connected to worker 0.
2. When all have connected, worker 0 lists them in its row of the membership table as the founders of the run.
3. Each founder connects to the others. It becomes active once each link is up or is known to have failed.
4. Training begins when all founders are active.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Sequence
from multiprocessing.util import Finalize
from typing import NamedTuple

from lightning_decgan.launch.invitation import WrongKey, explain_failed_call
from lightning_decgan.peers.errors import PeerError, WorkerLost
from lightning_decgan.peers.membership.labels import label
from lightning_decgan.peers.membership.members import TICK_SECONDS, Row, State
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.peers.protocols.swaps import Swaps
from lightning_decgan.peers.protocols.world import World
from lightning_decgan.peers.transport.local_workers import LocalWorker, register
from lightning_decgan.peers.transport.mesh import NEWS_SECONDS, Mesh
from lightning_decgan.peers.transport.place import NO_COMMON_KEY, Place

_log = logging.getLogger("lightning_decgan")

_WRONG_KEY_SECONDS = 10.0  # how long worker 0 goes on answering after a wrong key, so that other machines learn it too


class Peers(NamedTuple):
    """A worker's connections, with the ranks, collectives and swaps that are built on them."""

    mesh: Mesh
    world: World
    collectives: Collectives
    swaps: Swaps

    @classmethod
    def over(cls, mesh: Mesh) -> Peers:
        """Build the `Peers` on top of a mesh that has found its run."""
        world = World(mesh)
        collectives = Collectives(mesh, world)
        world.enter(())
        return cls(mesh, world, collectives, Swaps(collectives))

    def begin_session(self) -> None:
        """Start the session of another `fit`, `test` or `Node`. All workers must call this."""
        # Hold the lock across all three statements. If a message for a collective of the new session arrived between
        # them, it would be compared with the old session's position, and be declined as out of date.
        with self.mesh.changed:
            self.mesh.begin_session()
            self.collectives.is_by_moment = False
            self.world.enter(())


_of_this_process: Peers | None = None


def stay_connected(connect: Callable[[], Peers]) -> Peers:
    """Return the `Peers` of this process. If it has none, call `connect` to create them."""
    global _of_this_process
    if _of_this_process is None:
        _of_this_process = connect()
        # Unlike an atexit handler, this also runs in a child process.
        Finalize(None, _of_this_process.mesh.close, exitpriority=0)
        own = _of_this_process.mesh.members.own
        for kind, key in _of_this_process.mesh.place.keys.items():
            register(LocalWorker(own.run, own.endpoint.port, kind, key))
    return _of_this_process


def is_connected() -> bool:
    """Whether this process holds `Peers` from `stay_connected`."""
    return _of_this_process is not None


def disconnect(at_once: bool = False) -> None:
    """Leave the run, as `Mesh.close` does. The next `stay_connected` connects again."""
    global _of_this_process
    if _of_this_process is not None:
        peers, _of_this_process = _of_this_process, None
        peers.mesh.close(at_once)


def alone() -> Peers:
    """Return the `Peers` of a run that has only this worker."""
    mesh = Mesh()
    mesh.update(state=State.ACTIVE)
    return Peers.over(mesh)


def meet(
    place: Place, timeout: float = 30.0, world_timeout: float = 1800.0, check_workers: Callable[[], None] = lambda: None
) -> Peers:
    """Connect this worker with all others that are started with it; every one of them must call this.

    Args:
        place: this worker's number, where it listens, and how it finds worker 0.
        timeout: seconds of silence after which a worker is evicted.
        world_timeout: seconds to wait for the others.
        check_workers: is called periodically, and should raise an error if an awaited worker has already exited.

    Raises:
        TimeoutError: a worker did not connect or could not be reached. The message says which, where, and what to do.
        PeerError: worker 0 refuses this worker, its address cannot be used, or the machines share no key.
    """
    mesh = Mesh(place, timeout, world_timeout)

    def describe_missing() -> str:
        check_workers()
        if place.worker == 0:
            missing = [worker for worker in range(1, place.workers) if mesh.link_to(worker) is None]
            if missing and place.has_home_key and mesh.board.door.refusals.seconds_since_wrong_key > _WRONG_KEY_SECONDS:
                raise PeerError(NO_COMMON_KEY)
            where = f" at {place.address}, port {place.port}" if place.address else ""
            return f"worker 0 waits for {label(missing, {})} to start and connect{where}" if missing else ""
        if find_founders(mesh):
            return ""
        for contact, problem in mesh.board.problems.items():
            if isinstance(problem, PeerError):
                raise problem
            if isinstance(problem, WrongKey) and place.has_home_key:
                raise PeerError(NO_COMMON_KEY)
            if problem and place.file is None:
                return f"worker 0 cannot be reached: {explain_failed_call(problem, *contact, meets=True)}"
        return f"worker {place.worker} waits for worker 0 to gather all {place.workers} workers"

    try:
        wait_for(mesh, describe_missing, world_timeout)
        if place.worker == 0:
            found(mesh, [mesh.view.rows[worker] for worker in range(1, place.workers)])
        return begin(mesh)
    except BaseException:
        mesh.close()
        raise
    finally:
        if place.file is not None and place.worker == 0:
            place.file.unlink(missing_ok=True)


def found(mesh: Mesh, others: Sequence[Row]) -> None:
    """Start a new run whose founders are this worker and `others`, in that order."""
    with mesh.changed:
        founders = [row.name for row in (mesh.members.own, *others)]
        mesh.update(run=secrets.token_hex(8), status={**mesh.members.own.status, "founders": founders})


def find_founders(mesh: Mesh) -> Row | None:
    """Return the row of the worker that lists this worker as a founder, or None if no worker does."""
    own = mesh.members.own
    return next((row for row in (own, *mesh.members.living) if own.name in row.status.get("founders", ())), None)


def begin(mesh: Mesh) -> Peers:
    """Connect this founder to the other founders, and wait until all are active (steps 3 and 4 above)."""
    members = mesh.members
    with mesh.changed:
        first = find_founders(mesh)
        assert first is not None
        founders = first.status["founders"]
        number = founders.index(members.own.name)
        mesh.update(run=first.run, number=number, seat=number, given=len(founders))
        mesh.tell(began_with=len(founders))  # a worker that joins needs this as soon as a founder is active

    def label_of(names: Sequence[int]) -> str:
        """Name founders by their places, as their rows may have no numbers yet."""
        hosts = {founders.index(name): members.rows[name].endpoint.host for name in names if name in members.rows}
        return label(map(founders.index, names), hosts)

    def describe_missing(purpose: str, is_done: Callable[[int], bool]) -> str:
        names = [name for name in founders if name != members.own.name and not is_done(name)]
        if not members.is_open:  # an elastic run begins without the founders that were lost
            for name in members.lost.keys() & names:
                raise WorkerLost(f"{label_of([name])} was lost at the start: {members.lost[name].reason}")
        missing = [name for name in names if name not in members.lost]
        return f"worker {number} waits for {label_of(missing)} {purpose}" if missing else ""

    def has_begun(name: int) -> bool:
        if name not in members.rows:
            return False
        return members.lost[name].was_active if name in members.lost else members.rows[name].state is State.ACTIVE

    wait_for(mesh, lambda: describe_missing("to answer", mesh.board.is_settled), mesh.world_timeout)
    mesh.update(state=State.ACTIVE)
    wait_for(mesh, lambda: describe_missing("to connect", has_begun), mesh.world_timeout)
    mesh.tell(founders=[])
    return Peers.over(mesh)


def wait_for(mesh: Mesh, describe_missing: Callable[[], str], seconds: float) -> None:
    """Wait until `describe_missing` returns an empty string.

    Any other string describes what is still missing. It is logged periodically, and appears in the TimeoutError that is
    raised after `seconds`.
    """
    began = last_logged = time.perf_counter()
    with mesh.changed:
        while text := describe_missing():
            mesh.check(())
            if time.perf_counter() - began > seconds:
                raise TimeoutError(f"{text} (after {seconds:g} s)")
            if time.perf_counter() - last_logged > NEWS_SECONDS:
                last_logged = time.perf_counter()
                _log.info("%s", text)
            mesh.changed.wait(TICK_SECONDS / 2)
