"""The table and the chart of `real_gan.py`."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from harness import Result, group, markdown_table, mean_and_range
from homes import ALONE, BITS, DDP, GOSSIP

Curve = Sequence[Sequence[float]]
"""Points of steps, seconds and score. The last point is the run's result, and the one before it the last step."""

MACHINES, SIDE = 4, 28
SHOWN_AT = 0.2
"""The pictures show each form after this part of one machine's time."""

SLOW_DDP = "DDP on the same line"
DDP_SLOWDOWN = 2 * (MACHINES - 1) / MACHINES * 32 / BITS
"""How many steps' time a ring all-reduce in single precision takes on the line."""

_STYLES = {
    SLOW_DDP: ("#3b6ea5", "-", "four homes, DDP (computed)"),
    ALONE: ("#444444", "-", "one machine"),
    GOSSIP: ("#d9722e", "-", "four homes, gossip"),
    DDP: ("#8fb0d4", "--", "four machines, DDP on an infinitely fast network"),
}


def seconds_to(target: float, curve: Curve) -> float:
    """Return when a run would have ended with a score of `target`, which must not be below its last score.

    The time of the last mean is added to the moment at which the score was first reached.
    """
    *during, (_, whole_seconds, _) = curve
    mean_seconds = whole_seconds - during[-1][1]
    for before, (_, seconds, reached) in zip([None, *during], during, strict=False):
        if reached <= target:
            crossing = np.interp(target, [reached, before[2]], [seconds, before[1]]) if before else seconds
            return float(crossing) + mean_seconds
    return whole_seconds


def speed_up(curve: Curve, alone: Curve) -> float:
    """Return how many times as fast as `alone` a run reaches the worse of their two last scores."""
    target = max(curve[-1][2], alone[-1][2])
    return seconds_to(target, alone) / seconds_to(target, curve)


def mean_curves(results: Sequence[Result]) -> dict[str, Curve]:
    """Return each form's curve at its better rate, averaged over the seeds."""
    by_form = group([run for run in results if run["is_best"]], "form")
    return {form: np.mean([run["curve"] for run in runs], 0).tolist() for form, runs in by_form.items()}


def table(results: Sequence[Result]) -> str:
    """Return a row for each form and rate, and the speed-ups of the mean curves."""
    curves, rows = mean_curves(results), []
    for (form, rate), runs in sorted(group(results, "form", "rate").items()):
        faster = ", ".join(f"{speed_up(run['curve'], curves[ALONE]):.2f}" for run in runs) if form != ALONE else ""
        rows.append(
            [form, f"{rate:g}", f"{runs[0]['steps']:,}", f"{np.mean([run['curve'][-1][1] for run in runs]):,.0f}",
             f"{np.mean([run['bits'] for run in runs]):.3f}" if form == GOSSIP else "",
             mean_and_range([run["score"] for run in runs]), faster]
        )  # fmt: skip
    heading = ["form", "rate", "steps", "whole time (s)", "bits", "last score", "each seed's speed-up"]
    gossip, ddp = (speed_up(curves[form], curves[ALONE]) for form in (GOSSIP, DDP))
    return (
        f"{markdown_table(heading, rows)}\n\nA speed-up is one machine's time divided by the run's, to the worse of"
        f" their two last scores. By the mean curves at the better rates, it is {gossip:.2f} for gossip and {ddp:.2f}"
        " for DDP."
    )


def draw(results: Sequence[Result], path: Path) -> None:
    """Draw the scores against time, and each form's pictures at the same moment."""
    from matplotlib.figure import Figure

    runs_of = group([run for run in results if run["is_best"]], "form")
    alone_minutes = runs_of[ALONE][0]["curve"][-1][1] / 60
    figure = Figure(figsize=(7, 6.6), layout="constrained")
    chart, *rows = figure.subplots(1 + len(_STYLES), height_ratios=[8, *[1] * len(_STYLES)])
    for (form, (color, line, label)), row in zip(_STYLES.items(), rows, strict=True):
        runs = runs_of[DDP if form == SLOW_DDP else form]
        _, seconds, scores = np.array([run["curve"] for run in runs]).T
        minutes = seconds.mean(1) / 60 * (DDP_SLOWDOWN if form == SLOW_DDP else 1)
        chart.plot(minutes, scores.mean(1), line, color=color, label=label, linewidth=2 if form == GOSSIP else 1.4)
        chart.fill_between(minutes, scores.min(1), scores.max(1), color=color, alpha=0.2, linewidth=0)
        pixels = np.frombuffer(base64.b64decode(runs[0]["pictures"][form]), np.uint8)
        row.imshow(np.hstack(pixels.reshape(-1, SIDE, SIDE)), cmap="gray", vmin=0, vmax=255)
        row.set_title(f"After {SHOWN_AT * alone_minutes:.0f} minutes: {label}", fontsize=9, loc="left", pad=2)
        row.set_axis_off()
    chart.set(xlim=(0, alone_minutes), yscale="log", xlabel="minutes", ylabel="Frechet distance (lower is better)")
    chart.set_yticks(ticks := [3, 10, 30, 100, 300], labels=map(str, ticks))
    chart.tick_params(which="minor", left=False, labelleft=False)
    chart.spines[["top", "right"]].set_visible(False)
    chart.legend(frameon=False, fontsize=9, loc="center right")
    chart.set_title("A DCGAN of 1.2 M weights learns Fashion-MNIST (bands: range of the seeds)", fontsize=11)
    figure.savefig(path, dpi=130)
