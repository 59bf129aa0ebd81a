"""Decides whether a validation or a checkpoint uses the exact mean of all workers' models, or a worker's own model.

At equal pace it always uses the mean. Otherwise the workers vote when they meet. They take the mean if a score is to
belong to it, if it is cheap, or if the training is ending. If a worker's moving averages are behind the others', they
also take a mean that is merely brief. Without a mean such a worker does not write the checkpoint.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from lightning_decgan.gossip.averaging.weighing import Lag
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.utils.temporary import changed

_PART = 0.05  # the mean is cheap if it takes at most this fraction of the time since the last validation or checkpoint
_BRIEF_SECONDS = 3.0


class Vote(NamedTuple):
    """One worker's vote on whether to take the mean.

    Attributes:
        is_cheap: whether the mean would take little time at this worker's bandwidth.
        is_needed: whether the mean is needed whatever it costs.
        is_brief: whether the mean would take a few seconds at most.
        lag: how many steps this worker has missed since the last mean (`Lag`).
        averages: how many weights it has changed since then without an optimizer, as moving averages are.
    """

    is_cheap: bool = True
    is_needed: bool = True
    is_brief: bool = True
    lag: int = 0
    averages: int = 0


def are_behind(votes: Sequence[Sequence[int]]) -> list[bool]:
    """Return for each vote whether that worker's moving averages have missed updates that another worker has made."""
    standings = [(averages, -lag if averages else 0) for *_, lag, averages in votes]
    return [standing < max(standings) for standing in standings]


def is_first_outdated(votes: Sequence[Sequence[int]]) -> bool:
    """Whether the first worker's own model is clearly worse than another's."""
    *_, lag, _ = votes[0]
    return lag == Lag.STALE or are_behind(votes)[0]


def is_taken(votes: Sequence[Sequence[int]]) -> bool:
    """Whether the workers take the mean, given all their votes."""
    are_cheap, are_needed, are_brief, *_ = zip(*votes, strict=True)
    return all(are_cheap) or any(are_needed) or (all(are_brief) and any(are_behind(votes)))


class Means:
    """Casts this worker's votes on whether to take the mean."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._last = -1, 0.0, True  # the last vote's batch and time, and whether the mean was cheap
        self._scored_batch: int | None = None

    def begin_training(self) -> None:
        """Start the timer. Call this before the first batch."""
        self._last = -1, time.perf_counter(), True
        self._scored_batch = None

    def require(self) -> None:
        """Vote for the mean until the next batch, so that a score and the checkpoints under it have the same model."""
        self._scored_batch = self._run.trainer.fit_loop.total_batch_idx

    def vote(self) -> Vote:
        """Return this worker's vote. The cost is judged once per batch, so a validation and its checkpoints agree."""
        run, engine = self._run, self._run.engine
        if engine is None or run.stage is not Stage.TRAINING or run.settings.pace == "equal":
            return Vote()
        voted_batch, voted_at, is_cheap = self._last
        now, seconds = time.perf_counter(), engine.roster.average_seconds(engine.gossiper.vector.size_bytes)
        if voted_batch != run.trainer.fit_loop.total_batch_idx:
            is_cheap = seconds <= _PART * (now - voted_at)
            self._last = run.trainer.fit_loop.total_batch_idx, now, is_cheap
        return Vote(
            is_cheap,
            internals.is_ending(run.trainer) or self._scored_batch == run.trainer.fit_loop.total_batch_idx,
            seconds <= _BRIEF_SECONDS,
            engine.averager.lag,
            len(self._averages()),
        )

    def take(self, is_evaluated: bool) -> None:
        """Compute the mean; all workers must call this. `is_evaluated` says whether `fit` ends with the mean model."""
        run, engine = self._run, self._run.engine
        assert engine is not None
        is_last = run.peers.world.moment[:1] == (LAST,) or (
            run.stage is Stage.TRAINING and internals.is_ending(run.trainer)
        )
        # With rounds a checkpoint also holds each worker's own weights.
        with changed(engine.consensus, is_for_good=is_last and is_evaluated and not run.settings.mode.has_rounds):
            engine.take_average()

    def moving_average(self) -> str:
        """Return the name of a weight that has changed although no optimizer holds it; "" if there is none."""
        return next(iter(self._averages()), "")

    def _averages(self) -> list[str]:
        assert self._run.engine is not None
        return self._run.engine.consensus.inventory.moving_averages()
