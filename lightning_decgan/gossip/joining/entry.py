"""What a joining worker settles with the run: whether it fits, whom it copies, and which batch is its first."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lightning_decgan.gossip.model.consistency import explain_differences, explain_other_code
from lightning_decgan.gossip.progress.clock import Clock
from lightning_decgan.gossip.workers.grouping import leaders_of
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.membership.members import TICK_SECONDS, State
from lightning_decgan.peers.protocols.transfer import BREAK_TIMEOUTS, check_not_over
from lightning_decgan.peers.rendezvous.elastic import report_refusal
from lightning_decgan.peers.rendezvous.election import check_run_lives
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.mesh import Mesh

STRANDED = "the workers with fresh weights were lost before it had caught up with them"
"""The reason in the row of a worker that joins again in order to go back to its last copy."""


def check_consistency(mesh: Mesh, own_about: Mapping[str, Any]) -> None:
    """Compare what this worker trains with the run; if they differ, report the differences to both and refuse."""

    def ask_the_run() -> Any:
        check_not_over(mesh)
        check_run_lives(mesh)
        of_the_run = [name for name, row in mesh.members.rows.items() if row.run]  # others wait as this worker does
        seconds = min(map(mesh.members.silence, of_the_run), default=0.0)
        if {*of_the_run} <= mesh.members.lost.keys() and seconds > BREAK_TIMEOUTS * mesh.members.timeout:
            raise TimeoutError(f"{mesh.label()} cannot join: no machine of the run has answered for {seconds:.0f} s")
        answers = (mesh.ask(worker, "about", mesh.session, 4 * TICK_SECONDS) for worker in sources(mesh))
        return next(filter(None, answers), None)

    timeout = mesh.world_timeout if mesh.members.living else 0.0
    run_about = mesh.wait(ask_the_run, _no_workers, "to say what they train", timeout)

    def explain(who: str) -> str:
        differences = explain_differences({"the run": run_about["description"], who: own_about["description"]})
        return differences or explain_other_code(run_about["code"], own_about["code"], who)

    if differences := explain("this worker"):
        report_refusal(mesh, explain("it"))
        refuse(differences)


def wait_for_own_side(mesh: Mesh) -> None:
    """Wait until the workers that were evicted together with this one have noticed it too, but `timeout` at most.

    Until then they count as active here, and this worker would take their progress for that of the run.
    """
    with mesh.changed:
        mesh.changed.wait_for(lambda: not mesh.members.is_disputed, mesh.members.timeout)


def wait_for_older_stranded(mesh: Mesh) -> bool:
    """Wait while an older worker is stranded too, as only one may go back; return whether there is a source now."""

    def older() -> list[int]:
        stranded = (row for row in mesh.members.living if row.state is State.JOINING and row.reason == STRANDED)
        return [row.number for row in stranded if row.number < mesh.members.own.number]

    mesh.wait(lambda: sources(mesh) or not older(), older, "to go back to its last copy")
    return bool(sources(mesh))


def announce_first_batch(
    peers: Peers, group: Group, clock: Clock, step_seconds: float, check: Callable[[], None]
) -> None:
    """Become an active member from an upcoming batch on, and wait until the run has reached that batch.

    All members of a group must call this, and take part from the same batch on.
    """
    mesh = peers.mesh

    def is_running(position: tuple[int, ...]) -> bool:
        """Whether some other worker is a member of the run at this position."""
        view = mesh.view
        return any(view.rows[worker].since <= (mesh.session, *position) for worker in sources(mesh))

    def choose() -> tuple[int, int, int, str]:
        """Return the epoch, the batches of it that this worker leaves out, its seat in the topology, and the run."""
        with mesh.changed:
            check_not_over(mesh)
            clock.drop_lost_progress()
            epoch, batch = clock.furthest.position
            if is_running((epoch, batch + 1)):
                batch = clock.ahead(step_seconds)
                if math.isfinite(clock.furthest.length):
                    further_epochs, batch = divmod(batch, int(clock.furthest.length))
                    epoch += further_epochs
            taken_seats = {mesh.view.rows[worker].seat for worker in sources(mesh)}
            seat = next(seat for seat in itertools.count() if seat not in taken_seats)
            return epoch, batch, seat, mesh.members.own.run

    def find_first_batch() -> tuple[int, ...]:
        """Return this worker's `since` once the run is there, and nothing until then."""
        check()
        check_not_over(mesh)
        clock.drop_lost_progress()
        furthest = clock.furthest
        run_epoch, run_batch = (furthest.epoch + 1, 0) if furthest.is_last else furthest.position
        if (run_epoch, run_batch) < (epoch, batch) and not is_running((run_epoch, run_batch + 1)):
            return mesh.session, *furthest.position  # no worker is training, so the run would never reach that batch
        # If a hook has ended the epoch before that batch, no record shows it, but the others wait in a collective.
        return since if (run_epoch, run_batch) >= (epoch, batch) or peers.collectives.awaited else ()

    epoch, batch, seat, run = group.decide("the choice of a first batch", choose)
    since = mesh.session, epoch, batch + 1
    with mesh.changed:
        status = {**mesh.members.own.status, "is_waiting": True}
        mesh.update(state=State.ACTIVE, run=run, since=since, seat=seat, reason="", status=status)
    wait = partial(mesh.wait, find_first_batch, _no_workers, "to train on", math.inf)
    first_batch = tuple(group.decide("the wait for a first batch", wait))
    with mesh.changed:
        clock.drop_lost_progress()  # in a follower too
        mesh.update(since=first_batch, status={**mesh.members.own.status, "is_waiting": False})


def _no_workers() -> tuple[int, ...]:
    """Stand in for the `missing` argument of `Mesh.wait`, where the wait is for no worker in particular."""
    return ()


def sources(mesh: Mesh) -> list[int]:
    """Return the other active leaders, with the best one to copy from first: responsive, fresh, fast and nearby.

    Ties are broken by this worker's number, so that joining workers spread over equally good sources.
    """
    with mesh.changed:
        view, own_row = mesh.view, mesh.members.own
        leaders = {*leaders_of(mesh, view.workers).values()}
        own_group = own_row.status.get("group") or [own_row.name]
        others = (worker for worker in view.workers if view.rows[worker].name not in own_group)
        statuses = mesh.statuses(worker for worker in others if worker in leaders)
        trained = {worker: mesh.members.rows[view.rows[worker].name].trained for worker in statuses}
    tie_breaks = {worker: (index - own_row.number) % len(statuses) for index, worker in enumerate(statuses)}

    def order(worker: int) -> tuple[int, ...]:
        is_direct = mesh.link_to(worker) is not None
        is_local = view.rows[worker].endpoint.machine == own_row.endpoint.machine
        is_silent = mesh.silence(worker) > (3 * TICK_SECONDS if is_direct else mesh.members.timeout / 2)
        # A worker that waits for its first batch sends no copies, and the run may pause until this one has joined.
        is_waiting = bool(statuses[worker].get("is_waiting"))
        is_slow = bool(statuses[worker].get("slow"))
        own = trained[worker]
        is_stale = own.is_stale or any(other.amount > own.amount + own.tolerance for other in trained.values())
        return is_waiting, is_silent, is_stale, is_slow, not is_local, not is_direct, tie_breaks[worker]

    return sorted(statuses, key=order)
