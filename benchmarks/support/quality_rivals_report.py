"""The tables of `quality_rivals.py`."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence

import numpy as np

from support.harness import Result, group, markdown_table


def seconds_to(loss: float, curve: Sequence[Sequence[float]]) -> float | None:
    """Return when a curve of times and losses first reaches a loss, or None if it never does."""
    if curve[0][1] <= loss:
        return curve[0][0]
    for (before, above), (after, below) in itertools.pairwise(curve):
        if below <= loss:
            return before + (after - before) * (above - loss) / (above - below)
    return None


def _spread(values: Sequence[float], digits: int) -> str:
    mean, least, most = (f"{value:.{digits}f}" for value in (statistics.fmean(values), min(values), max(values)))
    return mean if least == most else f"{mean} ({least} to {most})"


def _ends(forms: dict[str, list[Result]]) -> str:
    rows = [
        [
            name,
            str(len(runs)),
            _spread([run["curve"][-1][1] for run in runs], 3),
            _spread([run["curve"][-1][0] for run in runs], 0),
            _spread([run["bits"] for run in runs], 3),
            _spread([run["late_ms"] for run in runs], 0),
        ]
        for name, runs in forms.items()
    ]
    heading = ["form", "seeds", "last loss", "whole time (s)", "bits sent a weight and step", "steps late by (ms)"]
    return markdown_table(heading, rows)


def _curves(forms: dict[str, list[Result]], times: Sequence[float]) -> str:
    rows = []
    for name, runs in forms.items():
        losses = np.mean([np.interp(times, *np.transpose(run["curve"]), left=np.nan) for run in runs], 0)
        rows.append([name, *("" if np.isnan(loss) else f"{loss:.3f}" for loss in losses)])
    return markdown_table(["mean loss after", *(f"{seconds:.0f} s" for seconds in times)], rows)


def _races(forms: dict[str, list[Result]]) -> str:
    def race(runs: list[Result], others: list[Result]) -> str:
        goals = {other["seed"]: other["curve"][-1][1] for other in others}
        times = [seconds_to(goals[run["seed"]], run["curve"]) for run in runs if run["seed"] in goals]
        return ", ".join("never" if seconds is None else f"{seconds:.0f}" for seconds in times)

    rows = [[name, *(race(runs, others) for others in forms.values())] for name, runs in forms.items()]
    return markdown_table(["seconds, for each seed, to the last loss of", *forms], rows)


def report(results: Sequence[Result], step_seconds: float) -> str:
    """Return where each form ends, its loss against time, and when it reaches the loss at which another ends."""
    trained = sorted((run for run in results if run["curve"]), key=lambda run: run["seed"])
    parts = [f"Steps of {step_seconds:g} s. Lower losses are better; brackets hold the range of the seeds."]
    if forms := group(trained, "form"):
        times = [part * trained[0]["steps"] * step_seconds for part in (0.4, 0.6, 0.8, 0.9, 1.0, 1.1)]
        parts += [_ends(forms), _curves(forms, times), _races(forms)]
    if starved := [f"{run['form']} (seed {run['seed']})" for run in trained if run["late_ms"] > 1e3 * step_seconds]:
        parts.append(f"**The processor was too busy, so these runs' times are too long:** {'; '.join(starved)}.")
    parts += [
        f"{run['form']} takes {run['loop_seconds'] / run['steps']:.0f} s a step on this line, and sends "
        f"{run['bits']:.0f} bits a weight and step ({run['steps']} steps were timed)."
        for run in results
        if not run["curve"]
    ]
    return "\n\n".join(parts)
