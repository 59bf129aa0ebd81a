"""Tracks the workers of a training: which have joined or left, how fast each one is, and what weight it has."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.workers.grouping import leaders_of
from lightning_decgan.gossip.workers.member_changes import report_changes
from lightning_decgan.gossip.workers.sites import Site
from lightning_decgan.gossip.workers.weighting import (
    Stopwatch,
    Weight,
    Weighting,
    Work,
    effective_workers,
    is_clearly_slower,
    is_slow,
    most_lag,
    weigh,
    weigh_sites,
)
from lightning_decgan.peers.membership.members import View, seating
from lightning_decgan.peers.membership.status import Status
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.speed import Speed

_log = logging.getLogger("lightning_decgan")

_REPORT_SECONDS = 0.25  # the time between two reports of this worker's speed
_LASTING_REPORTS = 5  # after this many reports in a row, a difference in speed is not due to an outdated report
_NEARLY_ALL = 0.99  # the highest pace that `pace_of` returns for a worker that skips steps
_MEASURE_SECONDS, _PROBE_SECONDS, _LARGE_BYTES = 3.0, 0.05, 1 << 18
_UNMEASURED = Speed(125_000.0, 0.0, is_lower_bound=True)  # a line that is not known is taken to carry 1 Mbit/s
_AVERAGE_LATENCIES = 10  # an exact average is assumed to wait for this many one-way latencies


class _Orders(NamedTuple):
    """The workers in the order of the topology, cached for one `view` of the members and one set of `slow` workers."""

    view: View
    slow: frozenset[int]
    everybody: Sequence[int]
    fast: Sequence[int]


class Roster:
    """Publishes this worker's speed, reads the speeds of the others, and computes each worker's averaging weight.

    There are two speed classes (`weighting.py` has the thresholds). A "slower" worker has less than about 80 % of the
    top speed, and skips steps. A "slow" worker has less than about 30 %, and also leaves the topology to swap with one
    fast partner.

    A group of workers (`grouping.py`) counts as its leader, with the samples of all its members.

    Args:
        mesh: the connections to the other workers.
        events: the log for joins, losses and waits.
        find_sites: groups the given workers into sites; by default all workers are one site.

    Attributes:
        stopwatch: times this worker's steps.
        weighting: the averaging weights of all leaders, and which of them are slow.
        works: the duration and the samples of each worker's step.
        lost: the workers that have left without finishing, and have not come back.
        is_slower: whether this worker is clearly slower than the fastest.
        may_skip: whether this worker's program allows it to skip steps.
        is_new: whether this worker has just joined the run, and has not measured its speed yet.
        slower: the workers that skip steps because they are slower.
        skipping: the workers in `slower`, and new workers that may turn out to be slower.
        has_sites: whether the workers are weighed as several sites.
        effective_workers: the number of workers N for the factor √N on learning rates (`optimizers/lr_scale.py`).
        most_lag: how many steps the others may be ahead of this worker before they wait for it; 0 for no such limit.
            The limit is set on the fastest worker of a site (the workers with the same data) if that site would
            otherwise train too few steps for the weight that its data has.
    """

    def __init__(
        self, mesh: Mesh, events: EventLog, find_sites: Callable[[Iterable[int]], list[Site]] = lambda workers: []
    ) -> None:
        self._mesh, self._events, self._find_sites = mesh, events, find_sites
        self.has_sites, self.effective_workers, self.most_lag = False, 1.0, 0
        self.stopwatch, self.weighting = Stopwatch(), Weighting()
        self.works: dict[int, Work] = {}
        self.lost: tuple[int, ...] = ()
        self.is_slower, self.may_skip, self.is_new = False, True, False
        self.slower = self.skipping = frozenset[int]()
        self._reports_as_slower = 0
        self._view = mesh.view  # the members at the last call of `note_changes`
        self._last_report_time = -math.inf
        self._leaders: tuple[View, int, dict[int, int]] = View(), 0, {}  # cached for a view, and this worker's number
        self._orders = _Orders(View(), frozenset(), (), ())

    @property
    def weight(self) -> Weight:
        """This worker's pace, mass and learning rate factor."""
        return self.weighting.weights.get(self._leader_of(self._mesh.worker), Weight())

    @property
    def leaders(self) -> dict[int, int]:
        """The leader of each worker that takes part. A worker that has no group leads itself."""
        view, me = self._mesh.view, self._mesh.worker
        if view is not self._leaders[0] or me != self._leaders[1]:
            self._leaders = view, me, leaders_of(self._mesh, sorted({*view.workers, me}))
        return self._leaders[2]

    def follow_groups(self) -> None:
        """Read the workers' groups, which have just been formed."""
        self._leaders, self._orders = (View(), 0, {}), _Orders(View(), frozenset(), (), ())

    def sizes(self, workers: Iterable[int]) -> Counter[int]:
        """Return how many of these workers each leader stands for."""
        return Counter(map(self._leader_of, workers))

    def _leader_of(self, worker: int) -> int:
        return self.leaders.get(worker, worker)

    @property
    def is_follower(self) -> bool:
        """Whether another worker gossips and decides for this one."""
        own = self._mesh.members.own
        return (own.status.get("group") or [own.name])[0] != own.name

    @property
    def skips(self) -> bool:
        """Whether this worker is one of `skipping`."""
        return self._mesh.worker in self.skipping

    @property
    def has_slower(self) -> bool:
        """Whether any worker skips steps, is slow enough that it might, or has not been timed yet."""
        seconds = [self.works[worker].seconds if worker in self.works else 0.0 for worker in self._mesh.view.workers]
        is_unknown = len(seconds) > 1 and not all(seconds)
        slowest = max(seconds, default=0.0)
        return bool(self.skipping) or is_unknown or is_clearly_slower(slowest, self.step_seconds, was_slower=True)

    @property
    def stays_slower(self) -> bool:
        """Whether this worker has been slower for a while. When all slow down, each notices that of itself first."""
        return self._reports_as_slower >= _LASTING_REPORTS

    def pace_of(self, worker: int) -> float:
        """Return the fraction of the run's steps that a worker is expected to train; 1 unless it is `slower`."""
        weight = self.weighting.weights.get(self._leader_of(worker))
        return min(weight.pace, _NEARLY_ALL) if weight and worker in self.slower else 1.0

    @property
    def step_seconds(self) -> float:
        """The duration of the fastest worker's step; 0 until it is known."""
        return min((work.seconds for work in self.works.values() if work.seconds), default=0.0)

    @property
    def is_due(self) -> bool:
        """Whether it is time to `report`."""
        return time.perf_counter() - self._last_report_time > _REPORT_SECONDS

    def expect(self, samples: float) -> None:
        """Set the samples per step to assume until a step has been measured; 0 means unknown."""
        self.stopwatch.expected_samples = samples
        self._last_report_time = -math.inf  # makes a report due

    def everybody(self) -> Sequence[int]:
        """Return all leaders, in the order of the topology."""
        return self._current_orders().everybody

    def fast(self) -> Sequence[int]:
        """Return the leaders that are not slow, in the order of the topology; all leaders if all are slow."""
        return self._current_orders().fast

    def _current_orders(self) -> _Orders:
        self._mesh.check(())
        view, slow = self._mesh.view, self.weighting.slow
        if view is not self._orders.view or slow != self._orders.slow:
            leaders = self.leaders
            everybody: Sequence[int] = [worker for worker in view.workers if leaders.get(worker) == worker]
            fast: Sequence[int] = [worker for worker in everybody if worker not in slow] or everybody
            # With a fixed number of workers the user may give a graph whose nodes are worker numbers, so only an open
            # run orders its workers by their seats.
            if self._mesh.members.is_open:
                everybody = seating(view.rows[worker] for worker in everybody)
                fast = seating(view.rows[worker] for worker in fast)
            self._orders = _Orders(view, slow, everybody, fast)
        return self._orders

    def note_changes(self, step: int) -> bool:
        """Log the workers that have joined or left since the last call; returns whether there were any."""
        before, view = self._view, self._mesh.view
        self._view = view
        if view.workers == before.workers:
            return False
        self._events.worker = self._mesh.worker  # this worker may have rejoined under another number
        self._last_report_time = -math.inf  # makes a report due
        lost = report_changes(self._events, self._mesh.members.own, before, view, step)
        self.lost = tuple(sorted({*self.lost, *lost} - {*view.workers}))
        return True

    def note_own_join(self, step: int) -> None:
        """Log the workers that this one has joined. It counts as new until it has measured its speed."""
        self.note_changes(step)
        self.is_new = True

    def publish_speed(self, step: int) -> None:
        """Publish this worker's step and speed in a run with rounds, where they change no weight."""
        self._last_report_time = time.perf_counter()
        with self._mesh.changed:
            self._mesh.members.update(step=step)
            self._mesh.note(speed=self.stopwatch.work)

    def report(self, step: int) -> None:
        """Publish this worker's speed, and recompute the averaging weights of all workers."""
        with self._mesh.changed:  # the lock keeps the membership from changing meanwhile
            self._report(step)

    def _report(self, step: int) -> None:
        mesh, own_work = self._mesh, self.stopwatch.work
        self._last_report_time = time.perf_counter()
        view, me = mesh.view, mesh.worker
        statuses = mesh.statuses(view.workers)

        published = {worker: Work(*status["speed"]) for worker, status in statuses.items() if status.get("speed")}
        published[me] = own_work
        works = {worker: published.get(worker, Work(0.0, 0.0)) for worker in {*view.workers, me, self._leader_of(me)}}
        # A worker that has not trained yet is assumed to have this worker's samples per step.
        default_samples = own_work.samples or 1.0
        self.works = {worker: Work(work.seconds, work.samples or default_samples) for worker, work in works.items()}
        self._find_skipping(statuses)

        shares = {worker: status.get("share", 0.0) for worker, status in statuses.items()}
        shares[me] = self.stopwatch.share
        leader, samples = self._leader_of(me), defaultdict[int, float](float)
        for worker in self.works.keys() & {*self.leaders, me}:
            samples[self._leader_of(worker)] += self.works[worker].samples
        # Until the first worker has timed a step, all count as timed.
        timed = {worker for worker, work in self.works.items() if work.seconds or not self.step_seconds}
        actual_works = {
            worker: Work(self._actual_seconds(worker, shares.get(worker, 0.0)), samples[worker])
            for worker in samples.keys() & (timed | {leader})
        }
        weights = self._weigh(actual_works, step)

        slow = {worker for worker, status in statuses.items() if status.get("slow") and worker != me}
        if leader == me and is_slow(weights[me].pace, was_slow=me in self.weighting.slow):
            slow.add(me)
        fast_partner = self._choose_fast_partner(weights, slow) if me in slow else None
        self.weighting = Weighting(weights, frozenset(slow), fast_partner, is_untimed=me not in timed)
        mesh.members.update(step=step)
        mesh.note(speed=own_work, share=shares[me], trained=self.stopwatch.trained, slow=me in slow)

    def _weigh(self, works: dict[int, Work], step: int) -> dict[int, Weight]:
        """Return the weights of these workers, and publish this worker's site for `decgan status`."""
        sites = self._find_sites(works)
        me = self._mesh.worker
        self.has_sites = len(sites) > 1
        self.most_lag = 0
        if not self.has_sites:
            self._mesh.note(site=None)
            weights = weigh(works)
            self.effective_workers = sum(weight.mass for weight in weights.values())
            return weights
        for site in sites:
            fastest = min(site.workers, key=lambda worker: self.works[worker].seconds)
            lag = most_lag(site.share)
            if self.works[fastest].seconds > lag * self.step_seconds and fastest in self.slower:
                if fastest == me:
                    self.most_lag = lag
                detail = (
                    f"all workers wait for {self._mesh.label(fastest)}, which is slower: its data has {site.share:.0%}"
                    f" of the weight in the training, so it must train at least one of every {lag} steps. To wait"
                    " less, start its machine with a --site-weight below 1"
                )
                self._events.add_once("waits_for_site", step, fastest, detail)
            if self._leader_of(me) in site.workers:
                self._mesh.note(site=[site.workers[0], site.samples, site.share])
        weights = weigh_sites(works, [(site.workers, site.share) for site in sites])
        self.effective_workers = effective_workers(works, weights)
        return weights

    def _find_skipping(self, statuses: dict[int, Status]) -> None:
        """Decide and publish whether this worker skips steps, and update `skipping` and `slower`."""
        me, seconds = self._mesh.worker, self.stopwatch.least_seconds
        self.is_slower = is_clearly_slower(seconds, self.step_seconds, self.is_slower)
        self._reports_as_slower = self._reports_as_slower + 1 if self.is_slower else 0
        self.is_new &= not seconds and len(self.works) > 1
        own_reason: Literal["", "slower", "new"] = ""
        if self.is_follower:
            own_reason = statuses.get(self._leader_of(me), {}).get("skips", "") if self._leader_of(me) != me else ""
        elif self.may_skip and (self.is_slower or self.is_new):
            own_reason = "slower" if self.is_slower else "new"
        if own_reason != self._mesh.members.own.status.get("skips", ""):
            self.stopwatch.count_anew()
            self._mesh.tell(skips=own_reason)
        reasons = {worker: status.get("skips") for worker, status in statuses.items()} | {me: own_reason}
        self.skipping = frozenset(worker for worker, reason in reasons.items() if reason)
        self.slower = frozenset(worker for worker, reason in reasons.items() if reason == "slower")

    def _actual_seconds(self, worker: int, share: float) -> float:
        """Return the effective duration of a worker's step.

        A worker that does not skip steps counts as being as fast as the fastest, because the others wait for it. For
        one that skips, `share` is the fraction of the run's recent steps that it has trained, or 0 if that is unknown.
        """
        seconds = self.works[worker].seconds
        if worker not in self.skipping:
            return self.step_seconds if seconds else 0.0
        # The fraction of the run's steps that the worker trains shows its real pace.
        return min(seconds, self.step_seconds / share) if share else seconds

    def _choose_fast_partner(self, weights: dict[int, Weight], slow: set[int]) -> int | None:
        """Choose the fast partner of this slow worker; slow workers are spread evenly over the fastest ones."""
        me = self._mesh.worker
        paces = {worker: weight.pace for worker, weight in weights.items() if worker != me}
        fastest = sorted(worker for worker, pace in paces.items() if pace == max(paces.values()))
        if not fastest:
            return None
        index_among_slow = sorted(slow).index(me)
        return fastest[index_among_slow % len(fastest)]

    def line_speed(self, **probing: float) -> Speed | None:
        """Return the speed of this machine's line, or None until it is measured. A follower needs none.

        The link from the next leader is measured. That leader need not be a neighbour, so at first others stand in.
        `probing` is passed to `Mesh.measure`.
        """
        me = self._mesh.worker
        others = set() if self.is_follower else {*self.leaders.values()} - {me}
        next_worker = min(others, key=lambda worker: (worker < me, worker), default=None)
        if next_worker is None:
            return Speed(math.inf, 0.0)
        with self._mesh.changed:
            return self._mesh.measure(next_worker, **probing) or self._mesh.router.slowest_speed()

    def bandwidth_for(self, size_bytes: int) -> float:
        """Return the bytes a second that the line is known to carry. For a large transfer, wait a little to learn them.

        The estimate errs on the low side: a worker whose heartbeats queue behind an unexpectedly long mean is evicted.
        """
        deadline = time.perf_counter() + _MEASURE_SECONDS * (size_bytes > _LARGE_BYTES)
        speed = self.line_speed() or _UNMEASURED
        while speed.is_lower_bound and size_bytes > speed.bytes_a_second and time.perf_counter() < deadline:
            time.sleep(_PROBE_SECONDS)
            speed = self.line_speed(every=0.0) or _UNMEASURED
        return speed.bytes_a_second

    def average_seconds(self, model_bytes: int) -> float:
        """Estimate how long an exact average takes; infinite until the line is measured."""
        if (speed := self.line_speed()) is None:
            return math.inf
        # An all-reduce sends about twice the model's size.
        return 2 * model_bytes / speed.bytes_a_second + _AVERAGE_LATENCIES * speed.latency_seconds
