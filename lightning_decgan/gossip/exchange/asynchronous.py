"""Asynchronous gossip: two neighbours swap parameters whenever both are ready, and no step waits for a slower worker.

After a batch a worker answers the swaps that neighbours have begun, and begins one itself. An answer may come many
batches later; the swap stays open until then. The slower of two workers begins, so that the faster one's snapshot is
fresh. Fast workers swap along the topology. A slow worker swaps with a fast one, and waits for the answer if that is
quick, because otherwise its next gradient would be two of its long steps old.

On a slow line a message takes most of a step, so its answer often comes just too late for the next one. A worker that
finds no free neighbour then posts the next fragment ahead, which keeps its uplink busy. A link has at most two open
swaps, and they never carry the same parameters.

A GPU has limited memory for fragments, and one message may take all of it. So an exchange posts only as many swaps as
fit into one snapshot, and decodes only as many answers as fit into its increments. The rest wait for the next exchange.

A worker's mass m is its weight in the mean (`workers/weighting.py`). Each end puts a stake s into a swap, which is
normally its whole mass. If a worker swaps the same parameters with two neighbours at once, each swap gets half of its
mass, and so on. Worker i then moves by

    c / m_i  (x_j - x_i),      c = s_i s_j / (s_i + s_j)

so the mean weighted by masses does not change, and two workers with a single swap meet at that mean.

A worker whose weights are stale (`progress/freshness.py`) has almost no mass. Its swaps replace its parameters,
fragment by fragment, and leave those of its neighbours as they are.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from typing import Any, override

from torch import Tensor

from lightning_decgan.gossip.exchange.gossiper import Gossiper
from lightning_decgan.gossip.exchange.link import Head, Link
from lightning_decgan.gossip.exchange.neighborhood import Neighborhood
from lightning_decgan.gossip.exchange.outliers import OutlierFilter
from lightning_decgan.gossip.exchange.report import GossipReport, Tally
from lightning_decgan.gossip.exchange.rounds import Exchange, Tamper
from lightning_decgan.gossip.progress.freshness import STALE_MASS, Freshness
from lightning_decgan.gossip.tensors.vector import Targets
from lightning_decgan.gossip.workers.weighting import Weight, Weighting
from lightning_decgan.peers.protocols.swaps import Arrived

_SLOWER = 2 / 3  # a worker lets a neighbour begin their swaps if that neighbour has at most this fraction of its pace
_UNTIMED_MASS = 1e-3  # scales the mass of a worker until its pace is known
_LOOK_AHEAD = 8  # a worker looks for a free neighbour in this many rounds of the topology
_HURRY = 0.05  # the fraction of a step for which a worker waits for the arithmetic of a hurried exchange,
_HURRY_EXTRA_SECONDS = 0.001  # plus this time
_STREAM_HURRY = 0.15  # that fraction on a slow line, which is idle for a whole step if the worker stops waiting
_SLOW_WAIT = 0.3  # the fraction of its step for which a slow worker waits for its fast partner's answer
_NO_OVERLAP_WAIT_SECONDS = 1.0  # how long a worker waits for the answers with `overlap=False`


class AsynchronousExchange(Exchange):
    """An exchange without rounds: it sends the swaps that `plan` chose, and sums answers until `hurry` is called.

    Args:
        weighting: returns the current weights of all workers.
        fast: the neighbourhood of the workers that are not slow.
        *settings, **more: the arguments of `Exchange`.
        freshness: how much training this worker's weights hold. Swaps average it, and may find that it is too little.
    """

    _keeps_swaps_open = True

    def __init__(
        self,
        weighting: Callable[[], Weighting],
        fast: Neighborhood,
        *settings: Any,
        freshness: Freshness | None = None,
        **more: Any,
    ) -> None:
        super().__init__(*settings, **more)
        self._weighting = weighting
        self._fast = fast
        self._planned: dict[int, float] = {}  # the stake of each swap that is about to be posted, by neighbour
        self._open: dict[int, list[float]] = {}  # this worker's mass when it posted each unanswered swap, by neighbour
        self._mass = 1.0
        self._is_hurried = False
        self._round = 0  # the last round of the topology in which this worker has looked for a neighbour
        self._plans = 0  # the calls of `plan` so far; they count as the rounds of the links
        self._freshness = freshness or Freshness()
        self._head = Head(self._version, 0.0, 0.0)  # what the headers of the planned swaps have in common
        # What the exchanges have found out for `freshness`:
        self._amount_increment = 0.0
        self._accepted_gap = 0.0
        self._least_fresh_amount = -math.inf
        self._replaced = defaultdict[int, float](float)  # the `Link.passes` since the weights are stale, by neighbour

    @property
    def has_open_swaps(self) -> bool:
        """Whether a swap waits for its answer."""
        return bool(self._open)

    @property
    def is_streaming(self) -> bool:
        """Whether a link sends its next fragment ahead."""
        codecs = [link.auto for link in list(self._links.values())]  # the gossip thread may change the links meanwhile
        return any(codec.ahead for codec in codecs if codec)

    @property
    def is_slow(self) -> bool:
        """Whether this worker counts as slow."""
        return self.neighborhood.worker in self._weighting().slow

    @override
    def begin_anew(self) -> None:
        super().begin_anew()
        self._open = {}

    @override
    def add_increments(self, targets: Targets | None = None, unless: Tensor | None = None) -> None:
        super().add_increments(targets, unless)
        has_caught_up = any(passes >= 1 for passes in self._replaced.values())
        self._freshness.see_exchange(
            self._amount_increment, self._accepted_gap, self._least_fresh_amount, has_caught_up
        )
        if has_caught_up or not self._freshness.is_stale:
            self._replaced.clear()

    def plan(self, is_due: bool) -> bool:
        """Choose the next swaps while no exchange is in flight; returns whether any need a snapshot."""
        self._plans += 1
        self._follow_members(self._plans)
        self._fast.update()
        self._open = {neighbor: masses for neighbor, masses in self._open.items() if neighbor in self._links}
        weighting = self._weighting()
        worker = self.neighborhood.worker
        members = self.neighborhood.workers
        self._planned = {}
        self._is_hurried = False
        if not is_due or worker not in members:
            return False
        # First answer the swaps that neighbours have begun, then begin new ones.
        full = [other for other in self._open if not self._links[other].may_post]
        partners = [other for other in self._messenger.waiting() if other in members and other not in full]
        if worker in weighting.slow:
            taken = (*partners, *full)
            partners += [other for other in members if other == weighting.fast_partner and other not in taken]
        else:
            partners += self._next_neighbors(weighting, partners, [*self._open])
            if not partners and len(full) < len(self._open):
                partners = self._next_neighbors(weighting, [], full)
        self._mass = weighting.weights.get(worker, Weight()).mass
        own = self._freshness
        self._head = self._head._replace(amount=own.amount, tolerance=own.tolerance, is_stale=own.is_stale)
        if own.is_stale:
            self._mass *= STALE_MASS
        elif weighting.is_untimed:
            self._mass *= _UNTIMED_MASS
        if own.is_stale or weighting.is_untimed:
            # Only one link may have open swaps, as each moves this worker all the way to a neighbour. They take turns.
            last_swaps = {other: link.last for other, link in self._links.items()}
            partners.sort(key=lambda other: last_swaps.get(other, -1))
            partners = [other for other in partners if not self._open or (own.is_stale and other in self._open)][:1]
        partners = self._fitting(partners, self._plans)
        # A slow neighbour hardly moves a fast one, so its swap does not reduce the stakes of fast swaps.
        for partner in partners:
            is_slow = partner in weighting.slow
            alike = [other for other in {*partners, *self._open} if (other in weighting.slow) == is_slow]
            self._planned[partner] = self._mass / sum(
                self._overlap(partner, other, other in partners) for other in alike
            )
        return bool(self._planned)

    def _overlap(self, partner: int, other: int, is_planned: bool) -> float:
        """Return the fraction of the parameters in the next message to `partner` that are also sent to `other`.

        With `compression="auto"` a message may hold only a slice of the parameters, called a fragment. The open
        swaps with `other` count, and the next one if it `is_planned`.
        """
        link = self._link(partner, self._plans)
        codec = self._link(other, self._plans).auto
        if codec is None:
            return 1.0  # only `Auto` sends fragments
        spans = (codec.span, codec.span_ahead)[: len(self._open.get(other, ())) + is_planned]
        return sum(codec.blocks.overlap(link.next_span, span) for span in spans)

    def _next_neighbors(self, weighting: Weighting, answered: list[int], busy: list[int]) -> list[int]:
        """Return the neighbours with which this worker begins a swap, besides those that it answers.

        A topology lists a worker's neighbours round by round. Each worker goes through that list by itself, and passes
        over the `busy` ones, with which it has a swap. Of two workers of different pace the slower one begins.
        Between equals, answering a swap replaces beginning one.
        """
        paces = {worker: weight.pace for worker, weight in weighting.weights.items()}
        own_pace = paces.get(self.neighborhood.worker, 1.0)
        answers_fast_worker = not weighting.slow.issuperset(answered)
        if answers_fast_worker and own_pace > _SLOWER:
            return []  # no neighbour is so much faster that it waits for this worker to begin

        def begins_with(other: int) -> bool:
            other_pace = paces.get(other, 1.0)
            if answers_fast_worker:
                return own_pace <= _SLOWER * other_pace  # the other is much faster
            return other_pace > _SLOWER * own_pace  # the other is not much slower

        neighbors: list[int] = []
        rounds_left = self.rounds * round(1 / own_pace)  # a worker at half the pace takes two rounds in a step
        for _ in range(_LOOK_AHEAD):
            self._round += 1
            candidates = self._fast.weights(self._round)
            free = [other for other in candidates if other not in (*busy, *answered, *neighbors)]
            chosen = [other for other in free if begins_with(other)]
            if chosen:
                neighbors += chosen
                rounds_left -= 1
            if not rounds_left:
                break
        return neighbors

    def hurry(self) -> None:
        """Let the exchange in flight finish with the answers that have arrived so far."""
        self._is_hurried = True
        self._messenger.wake()

    @override
    def _idle_rounds(self, link: Link, round_number: int) -> float:
        """Return for how many steps of its slower end a link has been idle.

        A link with an open swap is never idle, because the other end may still apply that swap.
        """
        weights = self._weighting().weights
        ends = self.neighborhood.worker, link.neighbor
        if link.neighbor in self._open or not weights.keys() >= {*ends}:
            return 0.0
        own_pace, their_pace = (weights[worker].pace for worker in ends)
        return (round_number - link.last) * min(1.0, their_pace / own_pace)

    @override
    def _partners(self, round_number: int) -> Iterable[Link]:
        return (self._link(neighbor, self._plans) for neighbor in self._planned)

    @override
    def _swap(self, number: int, tally: Tally, tamper: Tamper | None) -> GossipReport:
        self._amount_increment = 0.0
        if not self._head.is_stale:  # a stale worker must not take the weights of an equally old neighbour for fresh
            self._least_fresh_amount = -math.inf
        norm = 0.0
        if self._planned:
            norm = self._check(self.snapshot, tally.step, tamper)
        for neighbor, stake in self._planned.items():
            link = self._link(neighbor, self._plans)
            self._open.setdefault(neighbor, []).append(self._mass)
            # On a slow line one snapshot may always be much older than the other, so only a sudden gap counts.
            head = self._head._replace(norm=norm, stake=stake, tolerance=self._head.tolerance + 2 * link.gap)
            self._post(link, link.swaps, self.snapshot, head)
            link.is_pending = True
        self._free_snapshot()
        while True:
            awaited = [neighbor for neighbor in self._open if self._has_room(self._links[neighbor], tally)]
            if not awaited:
                break
            began = time.perf_counter()
            answered = self._messenger.wait_for_any(awaited, lambda: self._is_hurried)
            tally.waited_seconds += time.perf_counter() - began
            if not answered:
                break
            neighbor = answered[0]  # `_open` lists first the neighbour that has waited longest
            link = self._links[neighbor]
            mass, *later_masses = self._open[neighbor]
            arrived = self._messenger.take(neighbor)
            link.last = self._plans
            if arrived is not None:  # otherwise the neighbour has refused, or is gone
                self._complete(link, arrived, mass, tally)
            link.end_swap()
            del self._open[neighbor]
            if later_masses:
                self._open[neighbor] = later_masses
        return self._finish(tally, has_snapshot=bool(self._planned))

    def _has_room(self, link: Link, tally: Tally) -> bool:
        """Whether the increments have room for the answer to a link's open swap. The first answer always fits."""
        if not (link.auto and tally.decoded_blocks):
            return True
        return tally.decoded_blocks + link.auto.span.blocks <= self.budget.most_blocks(link.auto.blocks)

    def _complete(self, link: Link, arrived: Arrived, mass: float, tally: Tally) -> None:
        """Add a swap to the increments, unless it would set one end back. Both ends reach the same decision."""
        own = link.sent
        theirs = Head(*arrived.head)
        older, newer = sorted((own, theirs), key=lambda head: head.amount)
        usual_gap = max(own.tolerance, theirs.tolerance)
        gap = 0.0
        if not older.is_stale:
            gap = newer.amount - older.amount
        # Only the older end can tell whether its weights were old, or just its snapshot. If it has missed this swap,
        # the next one must be refused too.
        if gap <= usual_gap or older is own:
            link.gap = gap
        if gap > usual_gap:
            self._least_fresh_amount = max(self._least_fresh_amount, theirs.amount - usual_gap)
            return
        if own.is_stale and theirs.is_stale:
            return
        if own.is_stale or theirs.is_stale:  # the two are expected to be far apart
            link.outliers = OutlierFilter()
        weight = 1 / (1 / own.stake + 1 / theirs.stake) / mass  # c / m_i in the module's docstring
        # Two open swaps see the same gap in training, so each closes half of it. A stale worker closes it once.
        share = 1.0
        if link.auto and link.auto.ahead and not own.is_stale:
            share = 0.5
        passes_before = link.passes
        is_coarse = link.auto and link.auto.size.bits < 8
        if link.auto:
            link.auto.is_replacing = own.is_stale or theirs.is_stale
        if not self._add(link, arrived, self.snapshot, weight, tally):
            return
        self._accepted_gap = link.gap
        replaced_before = self._replaced[link.neighbor]
        if own.is_stale and not is_coarse:
            self._replaced[link.neighbor] += link.passes - passes_before
        if not own.is_stale or replaced_before < 1 <= self._replaced[link.neighbor]:
            self._amount_increment += share * weight * (theirs.amount - own.amount)


class AsynchronousGossiper(Gossiper):
    """A `Gossiper` for runs without rounds: a step applies the answers that have arrived, and leaves the rest open."""

    exchange: AsynchronousExchange

    @property
    @override
    def _adds_at_once(self) -> bool:
        return not self.overlap or self.exchange.is_slow

    @property
    @override
    def held_up_seconds(self) -> float:
        return 0.0  # no step waits for a slower worker

    @override
    def _is_exchange_due(self, step: int) -> bool:
        # Steps may be skipped, so an exchange is due when a multiple of the interval has been passed.
        return step // self.interval_steps != self._started_step // self.interval_steps

    @override
    def _arrives_early(self, exchange: Future[GossipReport]) -> bool:
        return exchange.done()

    @override
    def _arrives_in_time(self, exchange: Future[GossipReport], step: int) -> bool:
        if self._wait_while_free(exchange):
            return True
        if not self._is_due and self.interval_steps > self.every:
            return False  # the exchange spans several steps
        self.exchange.hurry()
        part = _HURRY
        if self.exchange.is_streaming:
            part = _STREAM_HURRY
        return bool(wait([exchange], part * self._timer.seconds + _HURRY_EXTRA_SECONDS).done)

    @override
    def _start_next(self, began: float) -> None:
        step_seconds = self._timer.seconds
        if self.exchange.plan(self._is_due):
            are_answers_late = self.exchange.has_open_swaps
            if self.last_report and self.last_report.exchange_seconds > _SLOW_WAIT * step_seconds:
                are_answers_late = True
            self._start(has_snapshot=True)
            self.exchange.budget.count_pause((time.perf_counter() - began) / (step_seconds or math.inf))
            if not self.overlap:
                timeout_seconds = _NO_OVERLAP_WAIT_SECONDS
            elif self.exchange.is_slow and not are_answers_late:
                timeout_seconds = _SLOW_WAIT * step_seconds
            else:
                timeout_seconds = 0.0
            if timeout_seconds and self._in_flight is not None:
                self._timer.wait_for_batch()  # only then can the snapshot leave
                if wait([self._in_flight], timeout_seconds).done:
                    self._finish_at_once()
        elif self.exchange.has_open_swaps:
            self._start(has_snapshot=False)

    @override
    def start(self) -> None:
        self._is_due = True  # the exchange starts after the next batch

    @override
    def pause(self) -> int:
        return 0  # a collective need not wait for open swaps

    @override
    def wait(self) -> GossipReport | None:
        self.exchange.hurry()
        return super().wait()

    @override
    def settle(self) -> None:
        """Wait for all open swaps and apply them. Neighbours answer after their batch, or refuse at the average."""
        self.finish()
        self.exchange.plan(is_due=False)
        while self.exchange.has_open_swaps:  # one exchange may not have room for all answers
            self._start(has_snapshot=False)
            super().wait()
            self.finish()
            self.exchange.plan(is_due=False)
