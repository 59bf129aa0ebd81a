"""The table and the chart of `real_gan.py`."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np

from support.harness import Result, group, markdown_table, mean_and_range
from support.homes import ALONE, BITS, DDP, GOSSIP

Curve = Sequence[Sequence[float]]
"""Points of steps, seconds and score. The last point is the run's result, and the one before it the last step."""

MACHINES, SIDE = 4, 28
FORMS = ALONE, GOSSIP, DDP
SHOWN_AT = 0.5
"""The pictures show each form after this part of the time that the steps of four machines take."""

SLOW_DDP = "DDP on the same line"
DDP_SLOWDOWN = 2 * (MACHINES - 1) / MACHINES * 32 / BITS
"""How many steps' time a ring all-reduce in single precision takes on the line."""

_STYLES = {
    SLOW_DDP: ("#3b6ea5", "-", "four homes, DDP (computed)"),
    ALONE: ("#444444", "-", "one machine"),
    GOSSIP: ("#d9722e", "-", "four homes, gossip"),
    DDP: ("#8fb0d4", "--", "DDP on an infinitely fast network"),
}


def late_score(run: Result) -> float:
    """Return the mean score over the second half of a run. The last score alone is too noisy to choose a rate by."""
    return float(np.mean([score for steps, _, score in run["curve"][:-1] if steps > run["steps"] / 2]))


def seconds_to(target: float, curve: Curve) -> float:
    """Return when a run would have ended with a score of `target`, which it must have reached.

    The time of the last mean is added to the moment at which the score was first reached.
    """
    *during, (_, whole_seconds, _) = curve
    mean_seconds = whole_seconds - during[-1][1]
    for before, (_, seconds, reached) in zip([None, *during], during, strict=False):
        if reached <= target:
            crossing = np.interp(target, [reached, before[2]], [seconds, before[1]]) if before else seconds
            return float(crossing) + mean_seconds
    return whole_seconds


def speed_ups(curves: Mapping[str, Curve]) -> dict[str, float]:
    """Return how many times as fast as one machine each form reaches the worst last score of the other forms.

    If one machine has never reached that score, its own best one counts.
    """
    target = max(_best_score(curve) if form == ALONE else curve[-1][2] for form, curve in curves.items())
    return {form: seconds_to(target, curves[ALONE]) / seconds_to(target, curve) for form, curve in curves.items()}


def _best_score(curve: Curve) -> float:
    return min(score for *_, score in curve)


def too_short(results: Sequence[Result]) -> list[Result]:
    """Return the runs of one machine that have not reached the last score of gossip with the same seed."""
    best = [run for run in results if run["is_best"]]
    targets = {(run["batch"], run["seed"]): run["score"] for run in best if run["form"] == GOSSIP}
    alone = [run for run in best if run["form"] == ALONE]
    return [run for run in alone if _best_score(run["curve"]) > targets.get((run["batch"], run["seed"]), np.inf)]


def _by_batch(results: Sequence[Result]) -> list[tuple[int, list[Result]]]:
    """Group the runs by batch size. Of a run that was repeated with more steps, only the longer one counts."""
    repeats = group(results, "batch", "form", "rate", "seed").values()
    longest = [max(runs, key=itemgetter("steps")) for runs in repeats]
    return sorted(group(longest, "batch").items(), reverse=True)


def table(results: Sequence[Result]) -> str:
    """Return a row for each batch size, form and rate."""
    rows = []
    for batch, of_batch in _by_batch(results):
        seeds = group([run for run in of_batch if run["is_best"]], "seed").values()
        curves = [{run["form"]: run["curve"] for run in runs} for runs in seeds]
        of_seeds = [speed_ups(each) for each in curves if each.keys() >= {ALONE, GOSSIP}]
        for (form, rate), runs in sorted(group(of_batch, "form", "rate").items()):
            faster = [each[form] for each in of_seeds if form in each]
            rows.append(
                [str(batch), form, f"{rate:g}", str(len(runs)),
                 " or ".join(f"{steps:,}" for steps in sorted({run["steps"] for run in runs})),
                 f"{np.mean([run['curve'][-1][1] for run in runs]):,.0f}",
                 f"{np.mean([run['bits'] for run in runs]):.3f}" if form == GOSSIP else "",
                 mean_and_range([run["score"] for run in runs]),
                 mean_and_range(faster) if form != ALONE and runs[0]["is_best"] else ""]
            )  # fmt: skip
    heading = ["batch", "form", "rate", "seeds", "steps", "whole time (s)", "bits", "last score", "speed-up"]
    return (
        f"{markdown_table(heading, rows)}\n\nA speed-up is one machine's time divided by the form's, to the worse last"
        " score of gossip and DDP with that seed, all at their better rates."
    )


def draw(results: Sequence[Result], path: Path) -> None:
    """Draw a column for each batch size: the scores against time, and each form's pictures at the same moment."""
    from matplotlib.figure import Figure

    batches = _by_batch([run for run in results if run["is_best"]])
    figure = Figure(figsize=(4.6 * len(batches), 6.6), layout="constrained")
    axes = figure.subplots(1 + len(_STYLES), len(batches), height_ratios=[7, *[1] * len(_STYLES)], squeeze=False)
    for (batch, runs), (chart, *rows) in zip(batches, axes.T, strict=True):
        _draw_column(group(runs, "form"), chart, rows)
        chart.set_title(f"{batch} pictures in each machine's batch", fontsize=10)
    axes[0, 0].set_ylabel("Frechet distance (lower is better)")
    axes[0, 0].legend(frameon=False, fontsize=9, loc="center right")
    figure.suptitle("A DCGAN of 1.2 M weights learns Fashion-MNIST", fontsize=11)
    figure.savefig(path, dpi=120)


def _draw_column(runs_of: Mapping[str, list[Result]], chart: Any, rows: Sequence[Any]) -> None:
    alone_minutes, ddp_minutes = (runs_of[form][0]["curve"][-1][1] / 60 for form in (ALONE, DDP))
    for (form, (color, line, label)), row in zip(_STYLES.items(), rows, strict=True):
        runs = runs_of[DDP if form == SLOW_DDP else form]
        common_steps = set.intersection(*({point[0] for point in run["curve"]} for run in runs))
        curves = [[point for point in run["curve"] if point[0] in common_steps] for run in runs]
        _, seconds, scores = np.array(curves).T
        minutes = seconds.mean(1) / 60 * (DDP_SLOWDOWN if form == SLOW_DDP else 1)
        chart.plot(minutes, scores.mean(1), line, color=color, label=label, linewidth=2 if form == GOSSIP else 1.4)
        chart.fill_between(minutes, scores.min(1), scores.max(1), color=color, alpha=0.2, linewidth=0)
        pixels = np.frombuffer(base64.b64decode(runs[0]["pictures"][form]), np.uint8)
        row.imshow(np.hstack(pixels.reshape(-1, SIDE, SIDE)), cmap="gray", vmin=0, vmax=255)
        row.set_title(f"After {SHOWN_AT * ddp_minutes:.0f} minutes: {label}", fontsize=9, loc="left", pad=2)
        row.set_axis_off()
    chart.set(xlim=(0, alone_minutes), ylim=(1, 500), yscale="log", xlabel="minutes")
    chart.set_yticks(ticks := [1, 3, 10, 30, 100, 300], labels=map(str, ticks))
    chart.tick_params(which="minor", left=False, labelleft=False)
    chart.spines[["top", "right"]].set_visible(False)
