"""Finds out which of several methods reaches a score soonest, and whether that can be more than chance."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from lightning_decgan.utils.terminal import short

Validation = Mapping[str, Any]
"""An entry of `validations` in a run's `summary.json`."""

Cost = Literal["step", "seconds", "bytes_sent"]

_CHANCE = 0.05  # how often equal methods may seem to differ
# The factors by which two clocks may differ for equal work. Emulated clocks that share the time of a step differ only
# by gossip's processor time.
_SCATTER_OF_SHARED_CLOCKS, _SCATTER_OF_MEASURED_CLOCKS = 1.05, 1.25
_BEYOND_ANY_SEED = 3  # the factor by which faster steps win, however few seeds there are


def describe_network(summary: Mapping[str, Any]) -> str:
    """Return the emulated network of a run's `summary.json` in words; "" if it has none."""
    network = summary.get("network")
    return f"{network['mbit']:g} Mbit/s, latency {network['latency_ms']:g} ms" if network else ""


class Goal(NamedTuple):
    """What methods are compared by.

    Attributes:
        name: the name of a logged value.
        is_maximized: whether higher is better.
        target: the value to reach; with None it is chosen from the results.
    """

    name: str = "frechet_distance"
    is_maximized: bool = False
    target: float | None = None

    @property
    def sign(self) -> int:
        """The factor that makes a lower value the better one."""
        return -1 if self.is_maximized else 1


@dataclass
class Contender:
    """One setting in a comparison.

    Attributes:
        name: what tells it from the others.
        method: its way of communicating. The winner is compared with the best setting of another method.
        network: its emulated network in words, or "" if its times were measured.
        seeds: the validations of each of its runs.
        features: the network behind its scores. Only contenders with the same one are compared.
        step_ms: the time that its emulated clock adds for a step, if that may differ among the contenders.
    """

    name: str
    method: str
    network: str
    seeds: Sequence[Sequence[Validation]]
    features: str = ""
    step_ms: float | None = None

    def curves(self, name: str, cost: Cost) -> list[dict[float, float]]:
        """Return each seed's values of this name, by what they have cost. `"distance"` is that between workers."""
        curves = []
        for validations in self.seeds:
            points = ((each[cost], ({"distance": each["distance"]} | each["values"]).get(name)) for each in validations)
            curves.append({x: value for x, value in points if x is not None and value is not None})
        return curves

    def different_seeds(self, name: str) -> list[Contender]:
        """Return a contender for each seed that has this value. Seeds with the same values count once."""
        seeds = {(*curve.items(),): seed for curve, seed in zip(self.curves(name, "step"), self.seeds, strict=True)}
        return [replace(self, seeds=[seed]) for points, seed in seeds.items() if points]

    def at_end(self, name: str) -> tuple[float | None, ...]:
        """Return the seeds' means of a value, the step, the seconds and the bytes, at their last validations."""
        lasts = [validations[-1] for validations in self.seeds if validations]
        rows = [(last["values"].get(name), last["step"], last["seconds"], last["bytes_sent"]) for last in lasts]
        return tuple(None if None in column else statistics.mean(column) for column in zip(*rows, strict=True))

    def best_so_far(self, goal: Goal) -> tuple[np.ndarray, np.ndarray]:
        """Return seconds, and the best of the seeds' mean until then, with the goal's sign. Both may be empty."""
        curves = self.curves(goal.name, "seconds")
        if not curves or not all(curves):
            return np.empty(0), np.empty(0)
        # Seeds validate at the same steps, and after about the same time.
        seconds, values = np.mean([[*curve.items()][: min(map(len, curves))] for curve in curves], axis=0).T
        return seconds, np.minimum.accumulate(goal.sign * values)

    def seconds_to(self, goal: Goal) -> float:
        """Return when the seeds' mean reaches the goal's target, between two validations; infinity if never."""
        assert goal.target is not None
        seconds, best = self.best_so_far(goal)
        reached = np.flatnonzero(best <= goal.sign * goal.target)
        if not len(reached):
            return math.inf
        last = slice(max(reached[0] - 1, 0), reached[0] + 1)
        return float(np.interp(-goal.sign * goal.target, -best[last], seconds[last]))


class Race(NamedTuple):
    """Contenders that can be compared, the soonest first. The goal has a target if at least two of them are timed."""

    contenders: list[Contender]
    goal: Goal

    @property
    def verdict(self) -> str:
        """A line on who has reached the target soonest, or on why no winner is named; "" if there is no target."""
        if self.goal.target is None:
            return ""
        first, *others = self.contenders
        rival = _rivals(first, others)[0]
        seconds, rival_seconds = first.seconds_to(self.goal), rival.seconds_to(self.goal)
        score = f"{self.goal.name} = {self.goal.target:.4g}"
        where = f" (emulated: {first.network})" if first.network else ""
        if seconds == math.inf:
            return f"Nothing has reached {score}{where}."
        if seconds == 0:
            return f"No two settings have improved on the untrained model's {score}{where}."
        if doubt := _doubt(first, rival, self.goal):
            of_rival = f"after {_duration(rival_seconds)}" if rival_seconds < math.inf else "did not"
            times = f"{first.name} reached {score} after {_duration(seconds)}, and {rival.name} {of_rival}"
            return f"No winner: {times}{where}. {doubt}"
        margin = f"{short(rival_seconds / seconds)} times as soon as {rival.name}"
        if rival_seconds == math.inf:
            margin = f"and {rival.name} did not"
        verdict = f"{first.name} reached {score} soonest: after {_duration(seconds)}, {margin}{where}."
        if level := [other.name for other in others if _doubt(first, other, self.goal)]:
            more = f" and {len(level) - 1} more" if len(level) > 1 else ""
            verdict += f" Its lead over {level[0]}{more} may be chance."
        return verdict

    def lines(self) -> list[str]:
        """Return a line for a terminal on where each contender has ended, and when it has reached the target."""
        width = max(len(contender.name) for contender in self.contenders)
        lines = []
        for contender in self.contenders:
            score, steps, seconds, _ = contender.at_end(self.goal.name)
            ended = "no finite score" if score is None else f"{self.goal.name} = {score:.4g}"
            lines.append(f"  {contender.name:<{width}}  {ended} after {steps:,.0f} steps and {seconds:,.1f} s")
            if self.goal.target is not None:
                reached = contender.seconds_to(self.goal)
                lines[-1] += f"; {self.goal.target:.4g} " + (
                    f"after {reached:,.1f} s" if reached < math.inf else "not reached"
                )
        return lines

    @property
    def leaders_first(self) -> list[Contender]:
        """The best contender of each method, and then the others."""
        methods = [contender.method for contender in self.contenders]
        places = sorted(range(len(methods)), key=lambda place: methods.index(methods[place]) < place)
        return [self.contenders[place] for place in places]


def races(contenders: Iterable[Contender], goal: Goal) -> list[Race]:
    """Return a race for each network, of the contenders that have logged the goal's value."""
    groups: dict[tuple[str, str], list[Contender]] = {}
    for contender in contenders:
        if any(contender.curves(goal.name, "step")):
            groups.setdefault((contender.network, contender.features), []).append(contender)
    return [_race(group, goal) for group in groups.values()]


def _race(contenders: list[Contender], goal: Goal) -> Race:
    timed = [contender for contender in contenders if len(contender.best_so_far(goal)[0])]
    if len(timed) < 2:
        return Race(contenders, goal._replace(target=None))
    if goal.target is None:
        goal = goal._replace(target=_choose_target(timed, goal))
    by_score = sorted(contenders, key=lambda contender: min(contender.best_so_far(goal)[1], default=math.inf))
    return Race(sorted(by_score, key=lambda contender: contender.seconds_to(goal)), goal)


def _rivals(winner: Contender, others: Sequence[Contender]) -> Sequence[Contender]:
    return [other for other in others if other.method != winner.method] or others


def _duration(seconds: float) -> str:
    return f"{seconds:,.{int(seconds < 100)}f} s"


def _doubt(first: Contender, rival: Contender, goal: Goal) -> str:
    """Return why the first contender's lead may be chance, or "" if it is beyond the scatter of seeds and clocks."""
    if all(first.curves(goal.name, cost) == rival.curves(goal.name, cost) for cost in ("step", "bytes_sent")):
        return "Both have the same scores at the same steps."
    seconds, rival_seconds = first.seconds_to(goal), rival.seconds_to(goal)
    shares_clock = first.network and first.step_ms == rival.step_ms
    scatter = _SCATTER_OF_SHARED_CLOCKS if shares_clock else _SCATTER_OF_MEASURED_CLOCKS
    if rival_seconds < scatter * seconds:
        return "That is within the scatter of the clocks."
    if _wins_by_faster_steps(first, rival, goal):
        return ""
    # Some seeds never reach the target, so the test compares scores at the first one's time, and not times.
    ahead, behind = _scores_after(first, seconds, goal), _scores_after(rival, scatter * seconds, goal)
    if min(len(ahead), len(behind)) < 2:
        return "One seed cannot tell that from chance: run three or more."
    return "" if _is_surely_lower(ahead, behind) else "That is within the scatter of the seeds."


def _wins_by_faster_steps(first: Contender, rival: Contender, goal: Goal) -> bool:
    """Whether the rival's steps and its way to the target both take several times as long. No seed changes a step."""
    _, steps, seconds, _ = first.at_end(goal.name)
    _, rival_steps, rival_seconds, _ = rival.at_end(goal.name)
    if not (steps and seconds and rival_steps and rival_seconds):
        return False
    has_slower_steps = rival_seconds / rival_steps >= _BEYOND_ANY_SEED * seconds / steps
    return has_slower_steps and min(rival.seconds_to(goal), rival_seconds) >= _BEYOND_ANY_SEED * first.seconds_to(goal)


def _scores_after(contender: Contender, seconds: float, goal: Goal) -> list[float]:
    """Return each seed's best score until then, with the goal's sign."""
    curves = (seed.best_so_far(goal) for seed in contender.different_seeds(goal.name))
    return [float(np.interp(seconds, times, best)) for times, best in curves if len(times)]


def _is_surely_lower(lower: Sequence[float], higher: Sequence[float]) -> bool:
    """Compare two samples by Welch's test. It is two-sided, as the results have chosen which one is called lower."""
    from scipy.stats import ttest_ind_from_stats

    ours, theirs = ((np.mean(each), np.std(each, ddof=1), len(each)) for each in (lower, higher))
    with np.errstate(divide="ignore", invalid="ignore"):  # a sample may have no scatter
        test = ttest_ind_from_stats(*ours, *theirs, equal_var=False)
    return bool(test.statistic < 0 and test.pvalue < _CHANCE)


def _choose_target(contenders: Sequence[Contender], goal: Goal) -> float:
    """Return the best score that both leading methods reach. They are those ahead when the first method has ended.

    The two with the best last scores would not do: on a slow network one of them is DDP, which takes days.
    """
    ends: dict[str, float] = {}
    for contender in contenders:
        _, _, seconds, _ = contender.at_end(goal.name)
        ends[contender.method] = max(ends.get(contender.method, 0.0), seconds or 0.0)

    def standing(contender: Contender) -> tuple[float, float]:
        seconds, best = contender.best_so_far(goal)
        return float(np.interp(min(ends.values()), seconds, best, left=math.inf)), seconds[0]

    leader, *others = sorted(contenders, key=standing)
    pair = leader, _rivals(leader, others)[0]
    return goal.sign * max(float(contender.best_so_far(goal)[1][-1]) for contender in pair)
