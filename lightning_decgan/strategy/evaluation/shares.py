"""Lets workers without common rounds agree on the model and on the shares of the data for a validation.

By default the workers have equal shares as under DDP, which is right for every score, but all wait for the slowest.
With `evaluate="fast"` each gets a share that fits its pace. `means.py` decides on the model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from lightning_decgan.engine.core import Engine
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data import samplers
from lightning_decgan.strategy.evaluation import means
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.outputs.metric_sync import Logs
from lightning_decgan.utils.temporary import changed

_ONE_BATCH = 1e-9  # a factor on a worker's pace that leaves it the smallest share


class _Report(NamedTuple):
    """What a worker reports before a validation.

    Attributes:
        vote: whether it wants the mean.
        has_collectives: whether its validation steps call collectives; None before its first validation.
        pace: the fraction of the steps that it trains.
        batch_sizes: of each of its loaders; None for a loader that cannot be given a share.
    """

    vote: means.Vote
    has_collectives: bool | None
    pace: float
    batch_sizes: list[int | None]


class Validations:
    """Prepares the validations of one `fit` without common rounds."""

    def __init__(self, run: Run, engine: Engine, evaluations: Evaluations, logs: Logs) -> None:
        self._run, self._engine, self._evaluations, self._logs = run, engine, evaluations, logs

    @contextmanager
    def agreed(self) -> Iterator[None]:
        """Meet the other workers, and validate within the block as they have agreed. All must call this."""
        collectives, worker = self._run.collectives, self._run.worker
        loaders, batches = internals.loaders_and_batches(internals.validation_loop(self._run.trainer))
        batch_sizes = [samplers.sampler_of(loader) and samplers.batch_size_of(loader) for loader in loaders]
        evaluations = self._evaluations
        own = _Report(evaluations.vote(), evaluations.has_collectives, self._engine.roster.pace_of(worker), batch_sizes)
        reports = {each: _Report(*fields) for each, fields in collectives.gather_values("a validation", own).items()}
        reports.setdefault(worker, own)  # the others may have evicted this worker, and met without it
        with self._evaluations.among(reports):
            capacities = self._capacities(reports)
            is_one_site = len(capacities) == len(reports)  # otherwise not all workers may have a share to weight by
            with (
                changed(evaluations, has_mean=means.is_taken([report.vote for report in reports.values()])),
                samplers.validating_by_pace(loaders if capacities else [], batches, capacities, worker) as samples,
                changed(self._logs, share=samples if is_one_site else 0),
            ):
                yield

    def _capacities(self, reports: dict[int, _Report]) -> dict[int, tuple[float, list[int | None]]]:
        """Return the pace and the batch sizes of each worker of this site; nothing if they take equal shares."""
        # With collectives in its steps, a validation needs equally many batches on all workers.
        have_collectives = {report.has_collectives for report in reports.values()} - {None}
        if have_collectives != {False}:
            return {}
        votes, site = [report.vote for report in reports.values()], self._run.sites.own.workers
        paces = {}
        for (worker, report), is_behind in zip(reports.items(), means.are_behind(votes), strict=True):
            if worker in site:
                paces[worker] = report.pace if self._evaluations.is_fast else 1.0
                if is_behind and not means.is_taken(votes):  # its outdated moving averages should count little
                    paces[worker] *= _ONE_BATCH
        if len({*paces.values()}) == 1:
            return {}
        return {worker: (pace / max(paces.values()), reports[worker].batch_sizes) for worker, pace in paces.items()}
