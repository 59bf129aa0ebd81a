"""Counts how much training a worker's weights hold, so that old weights never set newer ones back.

The step counter cannot tell that, because a worker that has slept skips to the run's step with its old weights. So each
worker keeps one more number, which behaves like a parameter: every step that the worker trains adds to it, and every
swap averages it. A step adds the square root of the samples that the workers train on in that step, since N workers get
about √N times as far as one (`optimizers/lr_scale.py`).

Weights that hold clearly less than the others' are *stale*. They count neither in swaps nor in a mean, until gossip has
replaced them (`exchange/asynchronous.py`). The same number decides which of two parts of a run goes on when they meet
again (`peers/membership/members.py`).
"""

from __future__ import annotations

import logging
import math
import time

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.peers.membership.members import TICK_SECONDS, Row, State, Trained
from lightning_decgan.peers.transport.mesh import Mesh

_log = logging.getLogger("lightning_decgan")

STALE_MASS = 1e-7
"""Scales the mass of a stale worker. It is not 0, because all workers of a mean may be stale."""

_USUAL_LAG_SECONDS, _USUAL_LAG_STEPS = 2.0, 3  # weights may lag by this time plus this many of the worker's own steps
_SHORTEST_STEP_SECONDS = 0.001  # is assumed at a run's start, until some worker has timed its steps


class Freshness:
    """The training that this worker's weights hold. Only the training thread changes it.

    Attributes:
        amount: the number that the module's docstring describes.
        per_step: what a step of the run adds to it at present.
        tolerance: by how much it may differ from that of another worker, if both train and gossip as usual.
        gap: by how much it differed from the neighbour's in the last swap. On a slow line that may be much more.
        steps: the steps that this worker has trained itself.
        is_stale: whether gossip has yet to replace this worker's weights.
        is_catching_up: whether they have been stale since it joined. If all fresh weights are lost meanwhile, it
            goes back to the state with which it has joined (`engine/joiner.py`).
    """

    def __init__(self) -> None:
        self.amount, self.per_step, self.tolerance = 0.0, 1.0, math.inf
        self.gap, self.steps, self.is_stale = 0.0, 0, False
        self.is_catching_up = False

    def count_step(self, factor: float) -> None:
        """Count a step that this worker has trained, with this factor on its learning rates for its pace."""
        self.amount += factor * self.per_step
        self.steps += 1

    def see_exchange(self, increment: float, gap: float, least_fresh_amount: float, has_caught_up: bool) -> None:
        """Apply what an exchange has found out, when its increments are added.

        Args:
            increment: what its swaps add to `amount`.
            gap: by how much the amounts differed in the last swap that was accepted.
            least_fresh_amount: weights that hold less are stale.
            has_caught_up: whether a neighbour has replaced all weights since they became stale.
        """
        self.amount += increment
        self.gap = gap
        self.is_stale = (self.is_stale and not has_caught_up) or self.amount < least_fresh_amount

    def begin_join(self, amount: float) -> None:
        """Note that a joining worker has weights that hold this much training. They are stale until `end_join`."""
        self.amount = amount
        self.is_stale = True

    def end_join(self, is_stale: bool, is_catching_up: bool) -> None:
        """Note what a worker has found out about its weights when the run has reached its first batch."""
        self.is_stale = is_stale
        self.is_catching_up = is_catching_up


class FreshnessWatch:
    """Publishes this worker's `Freshness`, and compares it with what the other workers have published.

    Args:
        own: this worker's freshness.
        mesh: the connections to the other workers.
        roster: their speeds.
        events: the log for training that is lost.
        every: the number of batches from one exchange to the next.
    """

    def __init__(self, own: Freshness, mesh: Mesh, roster: Roster, events: EventLog, every: int) -> None:
        self._own, self._mesh, self._roster, self._events, self._every = own, mesh, roster, events, every
        self._last_time = -math.inf
        self._known_losses: set[int] = set()

    def update(self, step: int) -> None:
        """Publish this worker's training, and now and then compare it with the others'. Call this after each batch."""
        if self._own.is_stale and not self._mesh.members.trained.is_stale:
            _log.warning(
                "%s has missed steps of the others, as after a sleep or a network failure. Their weights replace"
                " its own, and with them what it has trained since then",
                self._mesh.label(),
            )
        self._own.is_catching_up &= self._own.is_stale
        if time.perf_counter() - self._last_time > TICK_SECONDS / 2:
            self.compare(step)
        self.publish()

    def publish(self) -> None:
        """Let the next heartbeat tell the others how much training this worker's weights hold."""
        own = self._own
        self._mesh.members.trained = Trained(self._mesh.session, own.amount, own.tolerance, own.steps, own.is_stale)

    def compare(self, step: int) -> None:
        """Clear `is_stale` if no worker has newer weights, and warn if a lost worker had trained further."""
        self._last_time = time.perf_counter()
        own = self._own
        with self._mesh.changed:
            self._measure()
            others = [row.trained for row in self._others()]
            lost = {name: self._mesh.members.rows[name] for name in self._mesh.members.lost}
        is_best = all(own.amount >= other.amount + (0.0 if other.is_stale else own.tolerance) for other in others)
        if is_best and not self.is_stranded():
            own.is_stale = own.is_catching_up = False
        newly_lost = [row for name, row in lost.items() if name not in self._known_losses and self._is_comparable(row)]
        self._known_losses = set(lost)
        if best := max(newly_lost, key=lambda row: row.trained.amount, default=None):
            missing = best.trained.amount - max([own.amount, *(other.amount for other in others)])
            if missing > max(own.tolerance, best.trained.tolerance):
                detail = (
                    f"{best.label} is gone, and its weights held about"
                    f" {missing / own.per_step:.0f} steps of training more than those with which the run goes on"
                )
                self._events.add("set_back", step, best.number, detail)

    def is_stranded(self) -> bool:
        """Whether this worker has not caught up since it joined, and no worker with fresh weights is left."""
        if not (self._own.is_catching_up and self._own.is_stale):
            return False
        with self._mesh.changed:
            run, session = self._mesh.members.own.run, self._mesh.session
            # One that has published nothing in this fit is waiting before its first batch, and has fresh weights.
            has_one_yet_to_begin = any(row.run == run and row.trained.session < session for row in self._active())
            return not has_one_yet_to_begin and all(row.trained.is_stale for row in self._others())

    def counts_in_mean(self) -> bool:
        """Whether this worker's weights hold about as much training as the best ones."""
        own = self._own
        with self._mesh.changed:
            others = [row.trained for row in self._others()]
        lags = (other.amount - own.amount > max(own.tolerance, other.tolerance) + 2 * own.gap for other in others)
        return not own.is_stale and not any(lags)

    def _others(self) -> list[Row]:
        return [*filter(self._is_comparable, self._active())]

    def _active(self) -> list[Row]:
        own_group = self._mesh.members.own.status.get("group") or ()
        others = (row for row in self._mesh.members.living if row.name not in own_group)
        return [row for row in others if row.state is State.ACTIVE]

    def _is_comparable(self, row: Row) -> bool:
        return (row.run, row.trained.session) == (self._mesh.members.own.run, self._mesh.session)

    def _measure(self) -> None:
        """Update `per_step` and `tolerance` from the speeds of the workers that this one hears."""
        mesh, roster = self._mesh, self._roster
        own_work = roster.stopwatch.work
        heard = {mesh.worker, *(each for each in mesh.view.workers if mesh.silence(each) < mesh.members.timeout / 2)}
        samples = sum(roster.pace_of(worker) * roster.works.get(worker, own_work).samples for worker in heard)
        self._own.per_step = math.sqrt(samples or len(heard))
        lag_steps = _USUAL_LAG_STEPS + 2.0 * (self._every - 1)
        step_seconds = roster.step_seconds or own_work.seconds or _SHORTEST_STEP_SECONDS
        slower_by_seconds = max(own_work.seconds - step_seconds, 0.0)
        lag_steps += (_USUAL_LAG_SECONDS + _USUAL_LAG_STEPS * slower_by_seconds) / step_seconds
        self._own.tolerance = lag_steps * self._own.per_step
