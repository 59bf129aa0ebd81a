"""Finds out which of several methods reaches a score soonest."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np

Validation = Mapping[str, Any]
"""An entry of `validations` in a run's `summary.json`."""

Cost = Literal["step", "seconds", "bytes_sent"]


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
    """

    name: str
    method: str
    network: str
    seeds: Sequence[Sequence[Validation]]
    features: str = ""

    def curves(self, name: str, cost: Cost) -> list[dict[float, float]]:
        """Return each seed's values of this name, by what they have cost. `"distance"` is that between workers."""
        curves = []
        for validations in self.seeds:
            points = ((each[cost], ({"distance": each["distance"]} | each["values"]).get(name)) for each in validations)
            curves.append({x: value for x, value in points if x is not None and value is not None})
        return curves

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
        """A sentence on who has reached the target soonest, and by how much; "" if there is no target."""
        if self.goal.target is None:
            return ""
        winner, *others = self.contenders
        rival = _rivals(winner, others)[0]
        seconds, rival_seconds = winner.seconds_to(self.goal), rival.seconds_to(self.goal)
        score = f"{self.goal.name} = {self.goal.target:.4g}"
        where = f" (emulated: {winner.network})" if winner.network else ""
        if seconds == math.inf:
            return f"Nothing has reached {score}{where}."
        if seconds == 0:
            return f"No two settings have improved on the untrained model's {score}{where}."
        margin = f"{rival_seconds / seconds:.3g} times as soon as {rival.name}"
        if rival_seconds == math.inf:
            margin = "and no other has reached it"
        return f"{winner.name} reached {score} soonest: after {seconds:,.{int(seconds < 100)}f} s, {margin}{where}."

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
