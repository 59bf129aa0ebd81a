"""Decides whether a validation or a checkpoint gets the mean of all workers' models, or each worker keeps its own.

By default it always gets the mean. With `evaluate="fast"` or `"local"`, workers that have no common rounds vote when
they meet. They take the mean if it is cheap, if the training is ending, or if a checkpoint is filed under a score.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from lightning_decgan.gossip.averaging.weighing import Lag
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run, Stage

_PART = 0.05  # the mean is cheap if it takes at most this fraction of the time since the last validation or checkpoint


class Vote(NamedTuple):
    """One worker's vote on whether to take the mean.

    Attributes:
        is_cheap: whether the mean would take little time at this worker's bandwidth.
        is_needed: whether the mean is needed whatever it costs.
        lag: how many steps this worker has missed since the last mean (`Lag`).
        averages: how many weights it has changed since then without an optimizer, as moving averages are.
    """

    is_cheap: bool = True
    is_needed: bool = True
    lag: int = 0
    averages: int = 0


def are_behind(votes: Sequence[Sequence[int]]) -> list[bool]:
    """Return for each vote whether that worker's moving averages have missed updates that another worker has made."""
    standings = [(averages, -lag if averages else 0) for *_, lag, averages in votes]
    return [standing < max(standings) for standing in standings]


def is_taken(votes: Sequence[Sequence[int]]) -> bool:
    """Whether the workers take the mean, given all their votes. Rank 0 saves, so its model must not be outdated."""
    are_cheap, are_needed, (first_lag, *_), _ = zip(*votes, strict=True)
    return all(are_cheap) or any(are_needed) or first_lag == Lag.STALE or are_behind(votes)[0]


class Means:
    """Casts this worker's votes on whether to take the mean."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._last = -1, 0.0, True  # the last vote's batch and time, and whether the mean was cheap
        self._scored_batch: int | None = None

    def begin_training(self) -> None:
        """Start the timer. Call this before the first batch."""
        self._last = -1, self._now(), True
        self._scored_batch = None

    def _now(self) -> float:
        line = self._run.connection.line
        return time.perf_counter() if line is None else line.seconds

    def require(self) -> None:
        """Vote for the mean until the next batch, so that a score and the checkpoints under it have the same model."""
        self._scored_batch = self._run.trainer.fit_loop.total_batch_idx

    def vote(self, is_required: bool) -> Vote:
        """Return this worker's vote. The cost is judged once per batch, so a validation and its checkpoints agree."""
        run, engine = self._run, self._run.engine
        if engine is None or is_required or run.stage is not Stage.TRAINING or not run.settings.plan.votes_on_means:
            return Vote()
        voted_batch, voted_at, is_cheap = self._last
        now, forecast = self._now(), engine.forecast_average()
        if voted_batch != run.trainer.fit_loop.total_batch_idx:
            is_cheap = forecast.seconds <= _PART * (now - voted_at)
            self._last = run.trainer.fit_loop.total_batch_idx, now, is_cheap
        return Vote(
            is_cheap,
            internals.is_ending(run.trainer) or self._scored_batch == run.trainer.fit_loop.total_batch_idx,
            forecast.lag,
            forecast.moving_averages,
        )

    def take(self, is_evaluated: bool) -> None:
        """Compute the mean; all workers must call this. `is_evaluated` says whether `fit` ends with the mean model."""
        run, engine = self._run, self._run.engine
        assert engine is not None
        is_last = run.world.is_after_training or (run.stage is Stage.TRAINING and internals.is_ending(run.trainer))
        # Shards hold each worker's own weights.
        engine.take_average(is_for_good=is_last and is_evaluated and not run.settings.plan.has_shards)
