"""Decides which steps a worker skips, and when it waits for others, in runs without common rounds.

A worker skips steps only if it is clearly slower than the fastest (`weighting.py`), or has been away for long. All
others train every step, and stay near each other (`lag_limit.py`). So does a slower worker whose steps may not be
skipped.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from lightning_decgan.gossip.progress.clock import CHOICES, BatchRecord, Clock, Position
from lightning_decgan.gossip.progress.lag_limit import LagLimit, allowed_lag_steps
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.peers.rendezvous.meeting import Peers

_AWAY_SECONDS = 3.0  # the others do not wait for a worker that has missed more than this much of the run


class Pacing:
    """Tracks how far this worker is behind the run, and decides whether it skips steps or the others wait for it.

    Attributes:
        has_skipped: whether this worker has skipped a step since the last mean.
    """

    def __init__(self, peers: Peers, clock: Clock, roster: Roster, lag_limit: LagLimit) -> None:
        self._mesh = peers.mesh
        self._world, self._collectives = peers.world, peers.collectives
        self._clock, self._roster = clock, roster
        self._lag_limit = lag_limit
        self.has_skipped = False
        self._was_away = False  # this worker has missed much of the run, and skips steps until it has caught up
        self._is_held_up = False  # this worker has fallen behind at steps that it may not skip, so the others wait
        self._last_lag = 0  # the steps by which it stayed behind when it last chose what to skip

    @property
    def skips(self) -> bool:
        """Whether this worker skips the batches that others have completed."""
        return self._roster.skips or self._was_away or self._world.is_outside

    def note_progress(self, steps: int) -> None:
        """Record the steps that this worker has completed or skipped, and make the others wait if it cannot keep up."""
        roster = self._roster
        # A slower worker that trains every step stays at any lag limit for good, and would train on older schedules.
        sets_the_pace = roster.is_slower and not roster.may_skip
        allowed_lag = roster.most_lag or allowed_lag_steps(0.0 if sets_the_pace else roster.step_seconds)
        behind = self._clock.furthest.steps - steps
        has_caught_up = behind <= allowed_lag // 4
        is_away = behind > 2 * allowed_lag and behind * roster.step_seconds > _AWAY_SECONDS
        self._was_away = roster.may_skip and not has_caught_up and (self._was_away or is_away)
        self._is_held_up &= not has_caught_up
        is_needed = not self._world.is_outside and (self._is_held_up or roster.most_lag > 0 or not self.skips)
        is_needed &= not roster.is_follower  # it is never behind its leader
        with self._mesh.changed:  # records arrive on another thread
            self._lag_limit.move(steps, allowed_lag, is_needed, self._clock.furthest.steps)

    def see_skip(self) -> None:
        """Note that this worker has missed steps, so that its moving averages are behind."""
        self.has_skipped = True

    def see_mean(self) -> None:
        """Note that a mean replaces this worker's moving averages."""
        self.has_skipped = False

    def let_others_go_ahead(self) -> None:
        """Let the others run ahead of this worker until the next `note_progress`, because it pauses or has finished."""
        self._lag_limit.withdraw()

    def choose(
        self, position: Position, may_skip: Callable[[BatchRecord], bool] = lambda record: True, is_idle: bool = False
    ) -> list[BatchRecord]:
        """Return the records of the batches to skip; see `Clock.choose`. `is_idle` means having no data to train on."""
        if not self.skips and not is_idle:
            return []
        is_in_a_hurry = bool(self._collectives.awaited) or self._world.is_outside or self._was_away
        if is_idle:  # an idle worker trains no step, so it may also stop at a batch within a step
            records = [*itertools.takewhile(may_skip, self._clock.after(position))]
        else:
            records = self._clock.choose(position, may_skip, is_in_a_hurry)
        # Even a worker that may skip every step lags: by the steps that any two workers may differ, by up to `CHOICES`
        # steps because it skips to a random recent batch, and by two of its own steps. If it lags by more and does not
        # gain, steps that it may not skip are holding it up, and the others must wait.
        usual_lag = self._lag_limit.steps + CHOICES + 2 / self._roster.weight.pace
        lag = self._clock.furthest.steps - (records[-1].steps if records else self._lag_limit.done)
        self._is_held_up |= usual_lag < self._last_lag <= lag
        self._last_lag = lag
        return records

    def stragglers(self) -> list[int]:
        """Return the workers for which this one must wait before it begins its next step."""
        stragglers = [] if self._world.is_outside else self._lag_limit.stragglers()
        if stragglers and not self._collectives.is_by_moment:  # one that waits in a collective has no steps left
            return [worker for worker in stragglers if worker not in self._collectives.awaited]
        return stragglers
