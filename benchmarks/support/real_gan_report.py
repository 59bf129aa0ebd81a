"""The table and the chart of `real_gan.py`."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np
from sklearn.isotonic import isotonic_regression

from support.harness import Result, group, markdown_table, mean_and_range
from support.homes import ALONE, ALONE_WITH_ADAM, BITS, DDP, GOSSIP

Curve = Sequence[Sequence[float]]
"""Points of steps, seconds and score. The last point is the run's result, and the one before it the last step."""

MACHINES, SHOWN_IMAGES = 4, 10
FORMS = ALONE, GOSSIP, DDP

SLOW_DDP = "DDP on the same links"
DDP_SLOWDOWN = 2 * (MACHINES - 1) / MACHINES * 32 / BITS
"""How many steps' time a ring all-reduce in single precision takes on the homes' links."""

_STYLES = {
    SLOW_DDP: ("#3b6ea5", "-", "four homes, DDP (computed)"),
    ALONE: ("#444444", "-", "one machine"),
    ALONE_WITH_ADAM: ("#9a9a9a", ":", "one machine with Adam"),
    GOSSIP: ("#d9722e", "-", "four homes, gossip"),
    DDP: ("#8fb0d4", "--", "DDP on an infinitely fast network"),
}


def late_score(run: Result) -> float:
    """Return the mean score over the second half of a run. The last score alone is too noisy to choose a rate by."""
    return float(np.mean([score for steps, _, score in run["curve"][:-1] if steps > run["steps"] / 2]))


def smoothed(curve: Curve) -> Curve:
    """Return the nearest curve that never rises. One lucky score then does not count as having reached a target.

    Example:
        >>> [float(score) for *_, score in smoothed([[1, 1.0, 9.0], [2, 2.0, 3.0], [3, 3.0, 5.0]])]
        [9.0, 4.0, 4.0]
    """
    scores = isotonic_regression([score for *_, score in curve], increasing=False)
    return [[steps, seconds, score] for (steps, seconds, _), score in zip(curve, scores, strict=True)]


def seconds_to(target: float, curve: Curve) -> float:
    """Return when a run would have ended with a score of `target`, which it must have reached.

    The time of the final average is added to the moment at which the score was first reached.
    """
    *during, (_, whole_seconds, _) = curve
    average_seconds = whole_seconds - during[-1][1]
    for before, (_, seconds, reached) in zip([None, *during], during, strict=False):
        if reached <= target:
            crossing = np.interp(target, [reached, before[2]], [seconds, before[1]]) if before else seconds
            return float(crossing) + average_seconds
    return whole_seconds


def speed_ups(curves: Mapping[str, Curve]) -> dict[str, float]:
    """Return how many times as fast as one machine each method reaches the worst last score of the other methods.

    If one machine has never reached that score, its own best one counts.
    """
    best_alone = min(score for *_, score in curves[ALONE])
    target = max(best_alone if form == ALONE else curve[-1][2] for form, curve in curves.items())
    return {form: seconds_to(target, curves[ALONE]) / seconds_to(target, curve) for form, curve in curves.items()}


def speed_ups_by_seed(
    results: Sequence[Result], read: Callable[[Curve], Curve] = list, alone: str = ALONE
) -> list[dict[str, float]]:
    """Return each seed's `speed_ups` at the best learning rates, over the machine of the form `alone`."""
    seeds = group([run for run in results if run["is_best"]], "seed").values()
    curves = [{run["form"]: read(run["curve"]) for run in runs} for runs in seeds]
    return [speed_ups({ALONE: each[alone], GOSSIP: each[GOSSIP], DDP: each[DDP]}) for each in curves]


def table(results: Sequence[Result]) -> str:
    """Return a row for each method and learning rate."""
    plain, smooth = (speed_ups_by_seed(results, read) for read in (list, smoothed))
    rows = [
        [form, f"{rate:g}" if rate == other else f"{rate:g} / {other:g}", str(len(runs)),
         " or ".join(f"{steps:,}" for steps in sorted(group(runs, "steps"))),
         f"{np.mean([run['curve'][-1][1] for run in runs]):,.0f}",
         f"{np.mean([run['bits'] for run in runs]):.3f}" if form == GOSSIP else "",
         mean_and_range([run["score"] for run in runs], 1),
         *(mean_and_range([each[form] for each in of_seeds]) if form in (GOSSIP, DDP) and runs[0]["is_best"] else ""
           for of_seeds in (plain, smooth))]
        for (form, rate, other), runs in sorted(group(results, "form", "rate", "discriminator_rate").items())
    ]  # fmt: skip
    heading = ["method", "learning rate", "seeds", "steps", "whole time (s)", "bits", "last score"]
    heading += ["speed-up", "with smoothed curves"]
    text = (
        f"{markdown_table(heading, rows)}\n\nA speed-up is one machine's time divided by the method's, to the worst"
        " last score with that seed. All have their best learning rates. Smoothed curves never rise."
    )
    if any(run["rate"] != run["discriminator_rate"] for run in results):
        text += " Two rates are the generator's and the discriminator's."
    if scatters := [run["scatter"] for run in results if "scatter" in run]:
        text += f" With other latents, a score has a standard deviation of {mean_and_range(scatters, 1)}."
    if any(run["form"] == ALONE_WITH_ADAM for run in results):
        text += f"\n\n{_beside_adam(results, plain)}"
    return text


def _beside_adam(results: Sequence[Result], over_soap: Sequence[Mapping[str, float]]) -> str:
    """Return sentences on gossip beside DDP and beside one machine with Adam, and on the time outside its steps."""
    over_adam = [each[GOSSIP] for each in speed_ups_by_seed(results, alone=ALONE_WITH_ADAM)]
    runs = [run for run in results if run["form"] == GOSSIP and run["is_best"]]
    whole = [run["curve"][-1][1] / (run["steps"] * run["step_seconds"]) for run in runs]
    ends = [run["curve"][-1][1] - run["curve"][-2][1] for run in runs]
    return (
        f"Gossip has {mean_and_range([each[GOSSIP] / each[DDP] for each in over_soap])} of DDP's speed-up, and is"
        f" {mean_and_range(over_adam)} times as fast as one machine with Adam. Its whole time is"
        f" {mean_and_range(whole, 3)} times that of its steps, and {mean_and_range(ends, 0)} s follow the last step."
    )


def draw(results: Sequence[Result], data: str, path: Path) -> None:
    """Draw the scores against time, and each method's images after the steps of four machines."""
    from matplotlib.figure import Figure

    runs_of = group([run for run in results if run["is_best"]], "form")
    figure = Figure(figsize=(6, 7.8), layout="constrained")
    styles = {form: style for form, style in _STYLES.items() if form in (*runs_of, SLOW_DDP)}
    chart, *rows = figure.subplots(1 + len(styles), height_ratios=[5.5, *[1] * len(styles)])
    alone_minutes, ddp_minutes = (runs_of[form][0]["curve"][-1][1] / 60 for form in (ALONE, DDP))
    for (form, (color, line, label)), row in zip(styles.items(), rows, strict=True):
        runs = runs_of[DDP if form == SLOW_DDP else form]
        common_steps = set.intersection(*({point[0] for point in run["curve"]} for run in runs))
        _, seconds, scores = np.array([[point for point in run["curve"] if point[0] in common_steps] for run in runs]).T
        minutes = seconds.mean(1) / 60 * (DDP_SLOWDOWN if form == SLOW_DDP else 1)
        chart.plot(minutes, scores.mean(1), line, color=color, label=label, linewidth=2 if form == GOSSIP else 1.4)
        chart.fill_between(minutes, scores.min(1), scores.max(1), color=color, alpha=0.2, linewidth=0)
        row.imshow(side_by_side(runs[0]["images"][form]), cmap="gray", vmin=0, vmax=255)
        row.set_title(f"After {ddp_minutes:.0f} minutes: {label}", fontsize=9, loc="left", pad=2)
        row.set_axis_off()
    chart.set(xlim=(0, alone_minutes), yscale="log", xlabel="minutes", ylabel="Frechet distance (lower is better)")
    chart.yaxis.set_major_formatter("{x:g}")
    chart.yaxis.set_minor_formatter("{x:g}")
    chart.set_title(f"A DCGAN learns {data}", fontsize=11)
    chart.legend(frameon=False, fontsize=9, loc="center right")
    chart.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=120)


def as_text(images: np.ndarray) -> list[str | int]:
    """Return uint8 images, `(n, channels, side, side)`, in a form that JSON holds."""
    return [base64.b64encode(images.tobytes()).decode(), *images.shape]


def side_by_side(stored: Sequence[str | int]) -> np.ndarray:
    """Return the images of `as_text` as one row."""
    text, *shape = stored
    return np.hstack(np.frombuffer(base64.b64decode(text), np.uint8).reshape(shape).transpose(0, 2, 3, 1))
