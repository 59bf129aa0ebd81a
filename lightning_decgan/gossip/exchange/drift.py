"""Warns in the log when the workers' weights stay far apart, whatever the cause."""

from __future__ import annotations

import statistics
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.tensors.fragments import Buffer

FAR = 0.5
"""The distance, relative to the norm, that counts as far. Sparse messages leave 0.3; unrelated networks have 1."""

_IN_A_ROW = 20  # consecutive swaps with one neighbour that must be far apart or fail before a warning
_FIRST_STEPS = 50  # steps without a warning: weights that start at zero are far apart relative to their norm
_ADVICE_FOR_WEIGHTS = (
    "The steps part them faster than gossip joins them: lower lr_scale (--lr-scale) or the learning rate"
)
_ADVICE_FOR_UNTRAINED = "No optimizer trains the first of these: make it a buffer"
_ADVICE_FOR_SITES = (
    "With different data at each site, most models recover from this, and unless lr_scale is a number the learning"
    " rates fall if it gets worse"
)


class Drift:
    """Warns once if workers stay apart, and again at the end of the training if they still are.

    Args:
        events: gets the warnings.
        has_sites: returns whether this worker's gradients are corrected for its own data, which changes the advice.
    """

    def __init__(self, events: EventLog, has_sites: Callable[[], bool] = lambda: False) -> None:
        self.events, self._has_sites = events, has_sites
        self._in_a_row = Counter[int]()  # per neighbour, the consecutive swaps that were far apart or failed
        self._finding = ""  # what was wrong with the last average, if anything, and its cure
        self._recent = deque[float](maxlen=_IN_A_ROW)  # the relative distances of the last swaps
        self._step = 0  # that of the last swap

    @property
    def distance(self) -> tuple[float, str] | None:
        """The median relative distance of the last swaps and the verdict on it, as `Status` has them."""
        if not (recent := [*self._recent]):  # a copy, as the gossip thread appends
            return None
        median = round(statistics.median(recent), 4)
        if median <= FAR:
            return median, "small"
        return median, "early" if self._step < _FIRST_STEPS else "large"

    def see_swap(
        self, step: int, neighbor: int, distance: float, norm: float, names: Sequence[str], difference: Buffer
    ) -> None:
        """Record the distance of a swap that was applied, and warn if it stays large."""
        self._step = step
        if norm:
            self._recent.append(distance / norm)
        if distance <= FAR * norm or step < _FIRST_STEPS:
            self._in_a_row[neighbor] = 0
        elif self._count_bad_swap(neighbor):
            farthest = _largest(zip(names, difference.squared_norms(), strict=True))
            finding = f"their distance is {distance / norm:.2g} times their norm, most of it in {farthest}"
            self._warn(step, neighbor, f"{finding}. {self._advice}")

    def see_failure(self, step: int, neighbor: int, reason: str) -> None:
        """Record a swap that was not applied, and warn if that keeps happening."""
        if self._count_bad_swap(neighbor):
            self._warn(step, neighbor, f"their last {_IN_A_ROW} swaps were left out: {reason}")

    def see_average(
        self, step: int, relative_distance: float, distances: Mapping[str, float], not_gossiped: set[str]
    ) -> None:
        """Warn if an exact average shows that the workers are far apart.

        Args:
            step: the number of batches so far.
            relative_distance: the workers' distance from their mean over all parameters, relative to its norm.
            distances: the distance of each of this worker's matrices from its mean, relative to the norm.
            not_gossiped: the names of the matrices that neither gossip nor are moving averages of ones that do.
        """
        if step < _FIRST_STEPS:
            return
        far = {name: distance for name, distance in distances.items() if name in not_gossiped and distance > FAR / 4}
        self._finding = ""
        if relative_distance > FAR:
            self._finding = f"they are {relative_distance:.2g} of the norm away from their mean, farthest in"
            advice = _ADVICE_FOR_UNTRAINED if far and max(far.values()) == max(distances.values()) else self._advice
            self._finding += f" {_largest(distances.items()) or 'their vectors'}. {advice}"
        elif far:
            self._finding = f"no exchange carries {_largest(far.items())}, where they are up to"
            self._finding += f" {max(far.values()):.2g} of the norm away from their mean. {_ADVICE_FOR_UNTRAINED}"
        if self._finding:
            self._warn(step, None, self._finding)

    def see_end(self, step: int) -> None:
        """Warn if the last average, which is the result of the training, was taken of workers that were far apart."""
        if self._finding:
            detail = f"the final model may be poor, as it is the average of models that differ widely: {self._finding}"
            self.events.add("apart", step, None, detail)

    def _count_bad_swap(self, neighbor: int) -> bool:
        """Count a swap that was far apart or failed, and return whether it is time to warn."""
        self._in_a_row[neighbor] += 1
        # Only one of the two workers warns.
        return self._in_a_row[neighbor] == _IN_A_ROW and self.events.worker < neighbor

    @property
    def _advice(self) -> str:
        return _ADVICE_FOR_SITES if self._has_sites() else _ADVICE_FOR_WEIGHTS

    def _warn(self, step: int, neighbor: int | None, finding: str) -> None:
        detail = f"the workers' models do not converge to each other: {finding}"
        self.events.add_once("apart", step, neighbor, detail)


def _largest(sizes: Iterable[tuple[str, float]]) -> str:
    """Return the names of the three largest, separated by commas."""
    return ", ".join(name for name, _ in sorted(sizes, key=lambda item: -item[1])[:3])
