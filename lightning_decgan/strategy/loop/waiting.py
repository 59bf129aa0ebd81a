"""Counts the steps that may not be skipped, and tells a faster worker what waiting for them costs."""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Sequence
from typing import NamedTuple

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.workers.weighting import is_clearly_slower

_RECENT_STEPS, _MOST_FORCED = 8, 0.75  # a worker that must train a larger part of its recent steps trains all
_COUNTED_STEPS, _LOOK_STEPS = 128, 16  # the cost is estimated over the first number of steps, as often as the second
_NOTICEABLE = 0.1
_MOST_REASONS = 6  # in one line of the log


class Reason(NamedTuple):
    """Why a step may not be skipped, what the user can do about it, and whether only rank 0 must train it."""

    text: str
    advice: str = ""
    is_for_first: bool = False


class Waiting:
    """Remembers the reasons of the run's recent steps."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._steps = deque[Sequence[Reason]](maxlen=_COUNTED_STEPS)
        self._trained_steps = 0
        self._said: set[Reason] = set()

    def note_skipped(self, steps: int) -> None:
        """Count steps that this worker has skipped."""
        self._steps.extend([()] * steps)

    def note_trained(self, reasons: Sequence[Reason]) -> None:
        """Count a step that this worker has trained."""
        self._steps.append(reasons)
        self._trained_steps += 1
        if self._trained_steps % _LOOK_STEPS == 0:
            self._say_cost()

    @property
    def is_worth_skipping(self) -> bool:
        """Whether this worker may skip enough steps. If not, it gets as much data and weight as the fastest."""
        is_first = self._engine.connection.world.is_first
        recent = [*itertools.islice(reversed(self._steps), _RECENT_STEPS)]
        forced = sum(bool(_binding(reasons, is_first)) for reasons in recent)
        return forced <= max(_MOST_FORCED * len(recent), 1)

    def _say_cost(self) -> None:
        """Name each worker that needs clearly longer for the steps that it must train than this one needs for all."""
        engine = self._engine
        own_seconds = engine.roster.stopwatch.work.seconds
        for worker, work in sorted(engine.roster.works.items(), key=lambda item: -item[1].seconds):
            if engine.roster.is_slower or not own_seconds or not is_clearly_slower(work.seconds, own_seconds, False):
                return
            is_first = worker == engine.connection.world.workers[0]
            forced = [binding for reasons in self._steps if (binding := _binding(reasons, is_first))]
            counts = Counter(itertools.chain(*forced)).most_common(_MOST_REASONS)
            reasons = [reason for reason, count in counts if count > 1]
            cost = 1 - own_seconds * len(self._steps) / (work.seconds * max(len(forced), 1))
            if cost > _NOTICEABLE and not self._said.issuperset(reasons):
                self._said.update(reasons)
                label = engine.connection.directory.label(worker)
                cause = (
                    f"this worker waits about {cost:.0%} of its time for {label}, which is"
                    f" slower and may not skip {len(forced)} of the last {len(self._steps)} steps: "
                    + "; ".join(reason.text for reason in reasons)
                )
                advice = dict.fromkeys(reason.advice for reason in reasons if reason.advice)
                engine.events.add("waits", engine.steps, None, ". ".join([cause, *advice]))


def _binding(reasons: Sequence[Reason], is_first: bool) -> list[Reason]:
    return [reason for reason in reasons if is_first or not reason.is_for_first]
