"""Plans the length of each epoch, and who trains on which samples.

An epoch has one of two lengths. Normally it is one pass through the data by all workers together, so its number of
batches changes with the workers and their speeds. But if the user's code may depend on that number, the epoch has a
fixed length: the `trainer.num_training_batches` that Lightning has reported. Workers of equal pace and batch size split
the data as DDP does. A run in rounds must not depend on timing, so its epochs always have a fixed length, its workers
meet only when they have new loaders, and their samplers are left alone until a shard has lost its worker.

Workers change the plan only at a meeting: a collective in which each reports its remaining samples and its pace. To
make exactly one pass, they meet when the epoch begins, when workers or paces have changed, and before the last step, to
redistribute the samples that slower workers have left over (`engine/promises.py` may spare them that). These
meetings would cost too much if epochs are short and the run has no `max_epochs`. In that case the workers meet only
after a change, and a slower worker may miss some of its samples until the next epoch.

Sites (groups of workers with the same data) never pass samples to each other. Each site cycles through its own data,
and an epoch lasts until every site has been through its data once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.promises import LEAD_STEPS, Promises
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data import sharding
from lightning_decgan.strategy.data.sharding import Capacity, Share
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.loop.loaders import GOLDEN, Loaders

_MEETING = "the division of the epoch's data"
_MEETING_STEPS = 16  # after a change, workers can meet only at every multiple of this many steps
_CHANGE = 1.3  # the factor by which a pace must change before the data is divided again
# An epoch counts as long if it has at least this many batches, and this many steps of the slowest worker.
_LONG_BATCHES, _LONG_STEPS = 50, 20
_NOTICEABLE = 0.1  # the user is told if the passes through the data per epoch change by more than this fraction
_TOO_FEW_PASSES = 0.9  # with fewer passes per epoch, the user is also told how to make up for them


@dataclass
class Plan:
    """The plan for an epoch, on which all workers have agreed. It holds plain values, as it is sent to newcomers.

    Attributes:
        epoch: the epoch that began last.
        length: the number of batches in the epoch.
        reason: why the epoch has a fixed length; empty if it is one pass through the data.
        is_exact: whether the workers meet so that each sample is trained on exactly once.
        has_sites: whether the plan is for several sites, each with its own data.
        is_even: whether all workers are known to have equally many batches.
        has_streams: whether the data set of some worker is iterable, or has no length.
        paces: the pace of each worker for which the plan was made.
        shares: each worker's samples; empty if the data is not divided by pace.
        first: how many batches of the epoch were done when the shares were assigned.
        last_batches: for each worker that does not skip, the batch with which its share ends.
        trained: how many samples each worker had trained on, over the whole run, when the shares were assigned.
        met_after: how many batches of the epoch were done at the last meeting.
    """

    epoch: int = -1
    length: float = math.inf
    reason: str = ""
    is_exact: bool = False
    has_sites: bool = False
    is_even: bool = True
    has_streams: bool = False
    paces: dict[int, float] = field(default_factory=dict)
    shares: dict[int, Share] = field(default_factory=dict)
    first: int = 0
    last_batches: dict[int, int] = field(default_factory=dict)
    trained: dict[int, float] = field(default_factory=dict)
    met_after: int = 0

    @property
    def id(self) -> list[int]:
        """Tells this plan from the earlier ones of the training."""
        return [self.epoch, self.first]


class _Report(NamedTuple):
    """What a worker reports at a meeting.

    Attributes:
        present: the workers that it expects at the meeting.
        reason: why the epoch must have a fixed length; empty if it knows no reason.
        length: the number of batches in its epoch.
        size: the number of samples in its data set; 0 if its loaders cannot be given a share.
        batch_size: the batch size of its first loader.
        pace: the fraction of the steps that it trains.
        seconds: how long one of its steps takes.
        has_trained: whether it has trained a batch in this epoch.
        trained: how many samples it has trained on over the whole run.
        rest: the part of its share that it has not drawn yet.
        lost: its estimate of the samples that lost workers have left over.
        site: the first worker of its site.
        drawn: how many samples it has drawn in this epoch.
        has_stream: whether the data set of one of its loaders is iterable.
    """

    present: list[int]
    reason: str
    length: float
    size: int
    batch_size: int
    pace: float
    seconds: float
    has_trained: bool
    trained: float
    rest: Share
    lost: Share
    site: int
    drawn: int
    has_stream: bool


class Epochs:
    """Plans the epochs of one `fit` together with the other workers, and gives this worker's loaders their share.

    Attributes:
        plan: the plan for the current epoch.
        batches_trained: how many batches this worker has trained in this epoch.
    """

    def __init__(self, run: Run, engine: Engine, loaders: Loaders) -> None:
        self._run, self._engine, self._loaders = run, engine, loaders
        self._trainer = run.trainer
        self._world = run.world
        self.plan = Plan()
        self._in_rounds = run.settings.plan.in_rounds
        self._reason = ""  # why, by this worker's observations, epochs must have a fixed length
        self.batches_trained = 0
        self._group, self._promises = engine.group, Promises(engine)
        self._has_rest = True  # whether a member of this worker's group has samples left
        self._saved_rest: Share | None = None  # the samples left in the epoch that a checkpoint resumes
        self._said_passes = 1.0  # the passes through the data per epoch that the user was last told of

    def count_batch(self) -> None:
        """Count a batch that this worker has trained."""
        self.batches_trained += 1

    def fix_length(self, reason: str) -> None:
        """Give the epochs a fixed length from the next meeting on."""
        self._reason = reason

    # ---- before each batch ----

    def meet_if_due(self, batches: int) -> None:
        """Meet the other workers and update the plan, if that is due.

        Call this before each batch, with the number of batches that are done in the epoch.
        """
        plan = self.plan
        is_meeting_point = self._is_meeting_point(batches)
        may_meet = is_meeting_point and plan.met_after < batches
        if plan.epoch != self._trainer.current_epoch or self._loaders.are_new:
            self._begin_epoch(batches)
        elif plan.is_exact and plan.met_after < self._before_last_step <= batches:
            self._meet_before_last_step(batches)
        elif self._follows_changes and may_meet and self._wants_meeting(self._is_outdated):
            self._shard_rest(self._meet("any"), batches, only_if_needed=False)
        if is_meeting_point and not plan.shares:
            self._say_passes()
        if plan.is_exact:
            own = bool(self._loaders.rest), self._is_on_schedule(batches)
            have_rest, are_on_schedule = zip(*self._group.gather("a count of samples", own), strict=True)
            self._has_rest = any(have_rest)
            if all(are_on_schedule):
                self._promises.make(plan.id)

    def _wants_meeting(self, is_due: Callable[[], bool]) -> bool:
        """Whether this worker's group meets the others now, because they call it or because that `is_due`."""
        return self._group.ask("a look for a meeting", lambda: self.is_called or is_due())

    def _is_on_schedule(self, batches: int) -> bool:
        """Whether the last step of an epoch at equal paces is near, and this worker will have no samples left over."""
        plan, lead = self.plan, LEAD_STEPS * self._trainer.accumulate_grad_batches
        if not plan.is_exact or not 0 < self._before_last_step - batches <= lead or len({*plan.paces.values()}) > 1:
            return False
        fits = sharding.count(self._loaders.rest) <= (plan.length - batches) * self._loaders.batch_size
        return fits and not self._engine.pacing.skips and not self._own_reason()

    def _meet_before_last_step(self, batches: int) -> None:
        """Divide the samples that workers have left over, unless all have promised that they have none."""
        plan, collectives = self.plan, self._run.collectives
        wait = partial(
            self._promises.wait_for_all, plan.id, plan.shares, lambda: _MEETING in collectives.awaited.values()
        )
        reports = {} if self._group.decide("the wait for promises", wait) else self._meet("all")
        # A worker may have gone on with all promises, before it heard of the loss for which the others meet.
        have_all_come = self._group.decide("the end of a meeting", lambda: reports.keys() >= {*self._world.present()})
        self._shard_rest(reports if have_all_come else {}, batches, only_if_needed=True)

    @property
    def _follows_changes(self) -> bool:
        """Whether workers also meet within an epoch when workers come or go, or their paces change."""
        return self.plan.is_exact or (self.plan.has_sites and self._counts_epochs)

    @property
    def is_called(self) -> bool:
        """Whether another worker is waiting in a meeting that this worker can attend at its current batch."""
        collectives, plan = self._run.collectives, self.plan
        batches = internals.batches_done(self._trainer)
        is_new_epoch = plan.epoch != self._trainer.current_epoch
        may_meet = is_new_epoch or (self._is_meeting_point(batches) and plan.met_after < batches)
        return may_meet and _MEETING in collectives.awaited.values()

    def _is_meeting_point(self, batches: int) -> bool:
        """Whether workers may meet because of a change after this many batches of the epoch."""
        return batches % (_MEETING_STEPS * self._trainer.accumulate_grad_batches) == 0

    def must_train(self, batches: int) -> bool:
        """Whether this worker has samples left after `batches` batches that no meeting will pass on to others."""
        plan = self.plan
        is_bound = plan.is_exact and (batches >= self._before_last_step or self._promises.is_made(plan.id))
        return is_bound and self._has_rest

    @property
    def has_unequal_shares(self) -> bool:
        """Whether some workers will run out of samples before others."""
        return len({*self.plan.last_batches.values()}) > 1

    def workers_with_samples(self, batches: int) -> list[int]:
        """If this worker's group has used up its shares, return the workers that have samples for the next batch."""
        has_share = self.plan.is_exact and self._run.worker in self.plan.shares
        if not has_share or self._has_rest or not self._engine.plan.may_skip:
            return []
        return [worker for worker in self._world.present() if self.plan.last_batches.get(worker, 0) > batches]

    def contradicts(self, record: BatchRecord) -> bool:
        """Whether a batch record cannot come from a worker whose epochs have had the same lengths as this worker's."""
        if self.plan.reason or math.isinf(self.plan.length) or not record.counts:
            return False  # such epochs have the same length, whoever takes part
        epoch, batches = self._trainer.current_epoch, internals.batches_done(self._trainer)
        total_batches, its_total_batches = internals.read_counts(self._trainer)[0], record.counts[0]
        epoch_began_after, its_epoch_began_after = total_batches - batches, its_total_batches - record.batch
        if record.epoch > epoch:
            return its_epoch_began_after < total_batches
        if record.epoch == epoch:
            has_other_length = self.plan.epoch == epoch and record.batch > batches and record.length != self.plan.length
            return has_other_length or its_epoch_began_after != epoch_began_after
        return record.epoch == epoch - 1 and record.is_last and its_total_batches != epoch_began_after

    @property
    def _before_last_step(self) -> int:
        """The number of batches that are done when the epoch's last optimizer step begins."""
        accumulated = self._trainer.accumulate_grad_batches
        return (int(self.plan.length) - 1) // accumulated * accumulated

    # ---- meetings ----

    def _meet(self, group: str) -> dict[int, _Report]:
        """Exchange reports with the other workers and return them by worker; empty if only some workers have come."""
        loaders, roster, this_worker = self._loaders, self._engine.roster, self._run.worker
        present = self._world.present()
        report = _Report(
            present=present,
            reason=self.plan.reason or self._own_reason(),
            length=self._trainer.fit_loop.max_batches if self._run.accesses.length_read_in else loaders.length,
            size=len(loaders.samplers[0].dataset) if loaders.samplers else 0,
            batch_size=loaders.batch_size,
            pace=self._group.decide("the start of a meeting", lambda: roster.pace_of(this_worker)),
            seconds=roster.stopwatch.work.seconds,
            has_trained=self.batches_trained > 0,
            trained=roster.stopwatch.trained,
            rest=loaders.rest,
            lost=[span for worker in self.plan.shares.keys() - {*present} for span in self._guess_rest(worker)],
            site=self._run.sites.own.workers[0],
            drawn=self.batches_trained * loaders.batch_size,
            has_stream=loaders.has_stream,
        )
        gathered = self._run.collectives.gather_values(_MEETING, report, group)
        # A member that has just been evicted has met nobody, and must still plan what its group does.
        pairs = self._group.decide("the result of a meeting", lambda: [*gathered.items()])
        reports = {worker: _Report(*fields) for worker, fields in pairs}
        self._run.update_members()
        have_all_come = group == "all" or all(theirs.present == [*reports] for theirs in reports.values())
        return reports if have_all_come else {}

    def _own_reason(self) -> str:
        """Return why, as far as this worker knows, the epoch must have a fixed length; or ""."""
        trainer, loaders = self._trainer, self._loaders
        if self._in_rounds:
            return "the workers gossip in rounds"
        if self._run.accesses.length_read_in:
            return f"the program has read it in {self._run.accesses.length_read_in}"
        if trainer.max_steps == -1 and any(config.interval == "step" for config in trainer.lr_scheduler_configs):
            return "a schedule goes by steps"
        if loaders.is_limited:
            return "limit_train_batches sets it"
        if len(loaders.samplers) > 1 or internals.takes_batches_itself(trainer):
            return "a step takes batches from several loaders, or by itself"
        return self._reason

    def _is_outdated(self) -> bool:
        """Whether the plan was made for other workers, or for other paces."""
        paces = {worker: self._engine.roster.pace_of(worker) for worker in self._world.workers}
        if paces.keys() != self.plan.paces.keys():
            return True
        if not self.plan.shares and not self.plan.has_sites:  # the plan does not depend on the paces
            return False
        return any(_has_pace_changed(paces[worker], planned) for worker, planned in self.plan.paces.items())

    def _guess_rest(self, worker: int) -> Share:
        """Estimate which samples another worker has left, from the last status that it published."""
        statuses = self._run.directory.last_statuses(worker)
        taken = max((status.get("trained", 0) - self.plan.trained[worker] for status in statuses), default=0)
        _, rest = sharding.cut(self.plan.shares[worker], max(int(taken), 0))
        return rest

    # ---- plans ----

    def _begin_epoch(self, batches: int) -> None:
        """Start an epoch, with a new plan if the workers meet, and otherwise with the last epoch's."""
        plan, trainer, loaders = self.plan, self._trainer, self._loaders
        has_new_loaders = loaders.are_new or internals.loaded_in(trainer) == trainer.current_epoch
        loaders.note_compared()
        loaders.follow_ranks()
        self.batches_trained = 0
        reports = {}
        may_change = not plan.reason and math.isfinite(plan.length)
        if plan.epoch < 0 or self._follows_changes or has_new_loaders:
            reports = self._meet("all")
        elif not self._in_rounds and self._wants_meeting(
            lambda: may_change and (bool(plan.first) or self._is_outdated())
        ):
            reports = self._meet("any")
        plan.epoch, plan.met_after = trainer.current_epoch, batches
        if reports:
            self._plan_epoch(reports, batches)
        if not self._in_rounds or not plan.is_even:
            internals.set_length(trainer, plan.length)
        if not self._in_rounds or any(sampler.num_replicas > len(self._world.workers) for sampler in loaders.samplers):
            self._take_share(batches)

    def _plan_epoch(self, reports: dict[int, _Report], batches: int) -> None:
        """Choose the epoch's length and, if it is one pass through the data, each worker's share."""
        plan = self.plan
        plan.reason = max(report.reason for report in reports.values())
        plan.length = max(report.length for report in reports.values())
        plan.paces = {worker: report.pace for worker, report in reports.items()}
        has_no_length = math.isinf(plan.length)
        plan.is_even = len(reports) == 1 or not (
            has_no_length or len({report.length for report in reports.values()}) > 1
        )
        plan.has_streams = has_no_length or any(report.has_stream for report in reports.values())
        plan.shares = {}
        plan.is_exact = plan.has_sites = False
        plan.first = 0
        saved_rest, self._saved_rest = self._saved_rest, None
        size, *other_sizes = {report.size for report in reports.values()}
        if not plan.reason and _are_sites(reports):
            self._plan_sites(reports, batches)
        if plan.reason or plan.has_sites or other_sizes or not size:
            return
        if saved_rest is None and len({(report.pace, report.batch_size) for report in reports.values()}) == 1:
            self._shard_evenly(reports, batches)
        else:
            done = min(int(size * batches / plan.length), size)
            self._shard_by_pace([[done, size, 1]] if saved_rest is None else saved_rest, reports, batches)
        seconds = [report.seconds for report in reports.values() if report.seconds] or [1.0]
        is_long = plan.length >= max(_LONG_BATCHES, _LONG_STEPS * max(seconds) / min(seconds))
        plan.is_exact = is_long or self._counts_epochs

    def _plan_sites(self, reports: dict[int, _Report], batches: int) -> None:
        """Plan an epoch that lasts until each site has been through its data."""
        plan = self.plan
        batches_left = 1
        for site in {report.site for report in reports.values()}:
            site_reports = [report for report in reports.values() if report.site == site]
            samples_left = site_reports[0].size - sum(report.drawn for report in site_reports)
            samples_per_batch = sum(report.pace * report.batch_size for report in site_reports)
            batches_left = max(batches_left, math.ceil(samples_left / samples_per_batch))
        plan.is_exact = False
        plan.has_sites = True
        plan.shares = {}
        plan.first = batches
        plan.length = batches + batches_left
        plan.paces = {worker: report.pace for worker, report in reports.items()}

    @property
    def _counts_epochs(self) -> bool:
        """Whether `max_epochs` limits the training."""
        return self._trainer.max_epochs not in (None, -1)

    def _shard_evenly(self, reports: dict[int, _Report], batches: int) -> None:
        """Split the data as DDP does, leaving out the samples of the `batches` batches that are done."""
        plan, loaders = self.plan, self._loaders
        sampler = loaders.samplers[0]
        per_worker = len(sampler.dataset) / len(reports)
        samples = math.floor(per_worker) if sampler.drop_last else math.ceil(per_worker)
        if loaders.drops_last:
            samples -= samples % loaders.batch_size
        workers, done = len(reports), batches * loaders.batch_size
        plan.shares = {
            worker: sharding.in_turn(samples, rank, workers, done=done) for rank, worker in enumerate(reports)
        }
        plan.length = max(math.ceil(samples / loaders.batch_size), batches + 1)
        self._note_sharding(reports, batches)

    def _shard_by_pace(self, rest: Share, reports: dict[int, _Report], batches: int) -> None:
        """Divide the samples in `rest` by the workers' paces, and end the epoch when they are used up."""
        plan = self.plan
        fastest = max(report.pace for report in reports.values())
        capacities = {
            worker: Capacity(report.batch_size, report.pace / fastest, needs_batch=not report.has_trained)
            for worker, report in reports.items()
        }
        plan.shares, batches_left = sharding.shard_by_pace(
            rest, capacities, self._loaders.drops_last, self._trainer.accumulate_grad_batches
        )
        for worker, share in plan.shares.items():
            if sharding.count(share) % capacities[worker].batch_size == 1:  # BatchNorm cannot train on a single sample
                first_sample, _ = sharding.cut(share, 1)
                share += first_sample
        plan.length = batches + batches_left
        self._note_sharding(reports, batches)

    def _note_sharding(self, reports: dict[int, _Report], batches: int) -> None:
        """Record in the plan when and for which paces the shares were assigned, and where they end."""
        plan = self.plan
        plan.first = batches
        plan.paces = {worker: report.pace for worker, report in reports.items()}
        plan.trained = {worker: report.trained for worker, report in reports.items()}
        plan.last_batches = {
            worker: batches + math.ceil(sharding.count(plan.shares[worker]) / report.batch_size)
            for worker, report in reports.items()
            if report.pace == max(plan.paces.values())
        }

    def _shard_rest(self, reports: dict[int, _Report], batches: int, only_if_needed: bool) -> None:
        """Divide the epoch's remaining samples again, after a meeting within the epoch.

        With `only_if_needed`, the shares stay if no samples were lost and each worker can finish its own in time.
        """
        plan = self.plan
        plan.met_after = batches
        if reason := max((report.reason for report in reports.values()), default=""):
            # The epoch must keep its length after all, so each worker continues with the share that it has.
            plan.reason = reason
            plan.is_exact = plan.has_sites = False
            plan.shares = {}
        if reason or not reports:
            return
        if plan.has_sites or _are_sites(reports):
            self._plan_sites(reports, batches)
        else:
            # All workers use the same estimate. Some may have heard of a loss only during the meeting.
            lost = next((report.lost for report in reports.values() if report.lost), [])
            batches_left = plan.length - batches
            fits = all(sharding.count(report.rest) <= batches_left * report.batch_size for report in reports.values())
            if only_if_needed and fits and not lost:
                return
            rest = [span for report in reports.values() for span in report.rest]
            self._shard_by_pace(rest + lost, reports, batches)
        internals.set_length(self._trainer, plan.length, keeps_validations=True)
        self._take_share(batches)

    def _take_share(self, batches: int) -> None:
        """Give this worker's loaders their share under the plan, when `batches` batches of the epoch are done."""
        plan, loaders = self.plan, self._loaders
        if plan.shares:
            is_even = len({*plan.paces.values()}) == 1
            # If the data is not shuffled, a slower worker must not miss the same samples in every epoch.
            shift = 0 if plan.is_exact or is_even else int(GOLDEN * len(loaders.samplers[0].dataset)) * plan.epoch
            share = plan.shares.get(self._run.worker, [])
            loaders.take([[[start + shift, stop + shift, step] for start, stop, step in share]], keeps_order=True)
        elif loaders.samplers and (plan.has_sites or self._run.sites.are_several):
            loaders.take([self._share_of_site(sampler) for sampler in loaders.samplers], keeps_order=True)
        elif loaders.samplers:
            loaders.take([self._share_of_told_length(sampler, batches) for sampler in loaders.samplers])

    def _share_of_site(self, sampler: Any) -> Share:
        """Return this worker's share of its site's data: a range of samples that wraps around to fill the epoch.

        The site's workers start at different offsets in the data set. The gap from one worker's offset to the next is
        proportional to its speed, so that they reach each other's offsets at the same time. All offsets shift from
        epoch to epoch.
        """
        workers = self._run.sites.own.workers
        batch_size, size = self._loaders.batch_size, len(sampler.dataset)
        paces = [self.plan.paces.get(worker, 1.0) for worker in workers]
        earlier_paces = paces[: workers.index(self._run.worker)]
        start = int(size * sum(earlier_paces) / sum(paces))
        start += int(GOLDEN * size) * self.plan.epoch + self.batches_trained * batch_size
        return sharding.in_turn(int(self.plan.length) * batch_size, start=start)

    def _share_of_told_length(self, sampler: Any, batches: int) -> Share:
        """Return this worker's share, split as by DDP, for an epoch of fixed length.

        If the workers together see more or less than all of the data, the share shifts from epoch to epoch.
        """
        rank, workers = self._world.rank, self._world.size
        epoch, samples = self.plan.epoch, sampler.num_samples
        # The shares rotate among the workers, so that a slower one does not miss the same samples in every epoch.
        rotation = epoch if self._engine.roster.slower else 0
        start = 0 if workers == sampler.num_replicas else workers * samples * epoch
        done = batches * self._loaders.batch_size if len(self._loaders.samplers) == 1 else 0
        return sharding.in_turn(samples, (rank + rotation) % workers, workers, start, done)

    def _say_passes(self) -> None:
        """Tell the user if an epoch is clearly more or less than one pass through the data."""
        plan, loaders, works = self.plan, self._loaders, self._engine.roster.works
        if not self._counts_epochs or loaders.is_limited or math.isinf(plan.length) or self._run.worker not in works:
            return
        site, pace_of = self._run.sites.own, self._engine.roster.pace_of
        if plan.has_sites or site.workers[0] != self._run.worker:
            return
        samples = sum(pace_of(worker) * work.samples for worker, work in works.items() if worker in site.workers)
        if self._run.sites.are_several and site.samples:
            # A small site cycles through its data many times, and gets a lower weight to make up for that.
            passes = min(samples / self._trainer.accumulate_grad_batches * plan.length / site.samples, 1.0)
        elif len(loaders.samplers) == 1:
            passes = samples / self._trainer.accumulate_grad_batches * plan.length / len(loaders.samplers[0].dataset)
        else:
            parts = loaders.samplers[0].num_replicas if loaders.samplers else len(works)
            passes = samples / works[self._run.worker].samples / parts * plan.length / loaders.length
        if abs(passes - self._said_passes) > _NOTICEABLE * max(self._said_passes, 1.0):
            self._said_passes = passes
            reason = plan.reason or "the program splits the data itself"
            advice = ""
            if passes < _TOO_FEW_PASSES:
                advice = ". Train for more epochs"
            detail = (
                f"with the present workers and their speeds, an epoch makes {passes:.2f} passes through the data."
                f" The epoch stays at {plan.length} batches because {reason}{advice}"
            )
            self._engine.events.add("epoch", self._engine.steps, None, detail)

    # ---- newcomers and checkpoints ----

    def describe(self) -> dict[str, Any]:
        """Return the plan and the validation interval, for a worker that joins."""
        return {"plan": vars(self.plan), "validates_every": self._trainer.val_check_batch}

    def take_over(self, description: dict[str, Any] | None, batches: int) -> None:
        """Adopt another worker's `describe()`, made after `batches` batches of the epoch; with None, plan afresh."""
        if description is None:
            self.plan = Plan()
            return
        self.plan = Plan(**description["plan"])
        self.batches_trained = 0
        self._loaders.note_compared()
        internals.set_length(self._trainer, self.plan.length)
        self._trainer.val_check_batch = description["validates_every"]
        if self.plan.epoch == self._trainer.current_epoch:
            self._take_share(batches)

    def state_dict(self) -> dict[str, Any] | None:
        """Return the epoch's remaining samples for a checkpoint, or None if the batch count determines them."""
        plan, this_worker = self.plan, self._run.worker
        is_as_told = not plan.first and plan.length == self._loaders.length and not self._engine.roster.skipping
        if not plan.is_exact or is_as_told:
            return None
        rest_of_others = (span for worker in plan.shares.keys() - {this_worker} for span in self._guess_rest(worker))
        return {"epoch": plan.epoch, "length": plan.length, "rest": [*self._loaders.rest, *rest_of_others]}

    def resume(self, state: dict[str, Any] | None) -> None:
        """Give a resumed epoch its length, and its samples from a `state_dict`. All workers must call this.

        Call it before Lightning checks whether that epoch is over, or a worker with a short shard would end it alone.
        """
        if internals.batches_done(self._trainer):
            longest = max(self._run.gather_values(self._loaders.length, "a comparison of epochs"))
            if longest != self._loaders.length:
                internals.set_length(self._trainer, longest)
        if state and state["epoch"] == self._trainer.current_epoch and self._loaders.samplers and not self._in_rounds:
            internals.set_length(self._trainer, state["length"])
            if internals.batches_done(self._trainer) < state["length"]:
                self._saved_rest = state["rest"]


def _has_pace_changed(now: float, planned: float) -> bool:
    """Whether a worker has begun or ceased to skip steps, or its pace has changed by the factor `_CHANGE`."""
    return (now == 1) != (planned == 1) or not 1 / _CHANGE < now / planned < _CHANGE


def _are_sites(reports: dict[int, _Report]) -> bool:
    """Whether the workers form several sites, and all of them have samplers that can be given a share."""
    sites = {report.site for report in reports.values()}
    return len(sites) > 1 and all(report.size for report in reports.values())
