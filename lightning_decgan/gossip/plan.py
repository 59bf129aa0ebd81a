"""`Plan`: how a run's workers keep in step. It follows from the launcher and the settings (`Settings.plan`)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The answers to all questions about the kind of a run. Ask the one that you mean, even if another has its value.

    Attributes:
        in_rounds: whether all workers swap in the same rounds, so that a run can be repeated bit for bit. Otherwise two
            workers swap whenever both are ready.
        shares_progress: whether workers publish their counters after each batch, and keep near the furthest one's
            (`progress/clock.py`). Otherwise their swaps keep all at the same step.
        may_miss_batches: whether the loop lets a worker miss batches, by skipping them or by joining late.
        may_skip: whether a slower worker may skip steps. Otherwise the others wait for it.
        may_join: whether workers can join after the run has begun, which is so under `decgan run`.
        may_have_sites: whether workers with different data train as sites. Otherwise all count as one, as under DDP.
        weighs_by_work: whether a worker's weight in swaps and means follows the samples that it trains on. Otherwise
            all groups weigh the same.
        has_shards: whether a checkpoint also holds each worker's own state.
        votes_on_means: whether the workers may decide to do without a costly mean.
        outlives_losses: whether the training goes on without a worker that is lost.
        only_root_waits: whether the other ranks go on at once after a `reduce`.
        aligns_steps: whether a collective dates all workers' next snapshots by the highest count of steps, and lets the
            gossip go on meanwhile. The counts differ if the front end does not see the steps that a scaler skips.
        has_own_counts: whether the loop counts its steps itself. No worker then misses a batch, but one that leaves out
            an optimizer's step has another position.
    """

    in_rounds: bool
    shares_progress: bool
    may_miss_batches: bool
    may_skip: bool
    may_join: bool
    may_have_sites: bool
    weighs_by_work: bool
    has_shards: bool
    votes_on_means: bool
    outlives_losses: bool
    only_root_waits: bool = False
    aligns_steps: bool = False
    has_own_counts: bool = False

    @property
    def pairs_by_moment(self) -> bool:
        """Whether collectives are paired by their position in the program, and not by their order."""
        return self.may_miss_batches and not self.has_own_counts

    def for_torchrun(self) -> Plan:
        """Return the plan of a script for torchrun, which reads its rank once and counts its own steps."""
        return replace(
            self, may_miss_batches=False, may_skip=False, outlives_losses=False, only_root_waits=True, aligns_steps=True
        )


@cache
def make_plan(*, in_rounds: bool, may_skip: bool, may_join: bool, outlives_losses: bool) -> Plan:
    """Return the plan that follows from these four choices."""
    return Plan(
        in_rounds=in_rounds,
        shares_progress=not in_rounds,
        may_miss_batches=not in_rounds,
        may_skip=may_skip,
        may_join=may_join,
        may_have_sites=not in_rounds,
        weighs_by_work=not in_rounds,
        has_shards=in_rounds,
        votes_on_means=not in_rounds,
        outlives_losses=outlives_losses,
    )
