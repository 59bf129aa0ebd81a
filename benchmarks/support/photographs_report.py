"""The table and the charts of `photographs.py`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from support.harness import Result, group, markdown_table

FORMS = {
    "projected": ("#2e8b57", "model=projected"),
    "default": ("#d9722e", "the default"),
    "fine-tuned": ("#a8459a", "the default, begun with the networks of the flowers"),
    "plain": ("#b59a3c", "the default, not augmented"),
    "wide": ("#444444", "twice as wide, not augmented"),
    "tutorial": ("#3b6ea5", "the DCGAN of PyTorch's tutorial"),
    "lightweight": ("#8fb0d4", "lightweight-gan"),
}
SHOWN = 14


def table(results: Sequence[Result], minutes: Mapping[str, float]) -> str:
    """Return a row for each run. The score after the rivals' `minutes` is interpolated."""
    heading = ["data", "form", "seed", "images seen", "processor minutes", "after the rivals' time", "last", "lowest"]
    heading += ["where the run's own score is lowest", "rank correlation with the run's own", "trained at commit"]
    rows = []
    for run in sorted(results, key=lambda run: (run["data"], [*FORMS].index(run["form"]), run["seed"])):
        images, seconds, scores, own = np.array(run["curve"], float).T
        row = [run["data"], FORMS[run["form"]][1], str(run["seed"]), f"{images[-1]:,.0f}", f"{seconds[-1] / 60:.0f}"]
        in_time = np.interp(60 * minutes[run["data"]], seconds, scores)
        row += [f"{found:.0f}" for found in (in_time, scores[-1], scores.min(), scores[own.argmin()])]
        correlation = np.corrcoef(scores.argsort().argsort(), own.argsort().argsort())[0, 1]
        rows.append([*row, f"{correlation:.2f}", run["commit"]])
    return markdown_table(heading, rows)


def draw(results: Sequence[Result], runs: Path, path: Path) -> None:
    """Draw one data set's scores against time and images, and each form's first samples at the end of its first run."""
    from matplotlib.figure import Figure

    runs_of = group(results, "form")
    forms = [form for form in FORMS if form in runs_of]
    figure = Figure(figsize=(9, 3.4 + 0.9 * len(forms)), layout="constrained")
    layout = [["time", "images"], *([form, form] for form in forms)]
    axes = figure.subplot_mosaic(layout, height_ratios=[4.4, *[1] * len(forms)])
    for form in forms:
        color, label = FORMS[form]
        for run in runs_of[form]:
            images, seconds, scores, _ = np.array(run["curve"], float).T
            axes["time"].plot(seconds / 60, scores, ".-", color=color, label=None if run["seed"] else label)
            axes["images"].plot(images / 1000, scores, ".-", color=color)
        last = np.load(max((runs / f"{results[0]['data']}-{form}-0").glob("*.npz")))
        axes[form].imshow(np.hstack(last["pixels"][:SHOWN].transpose(0, 2, 3, 1)))
        axes[form].set_title(f"After {last['seconds'] / 60:.0f} minutes: {label}", fontsize=9, loc="left", pad=2)
        axes[form].set_axis_off()
    axes["time"].set(xlabel="processor minutes", ylabel="DINOv2 distance (lower is better)", xlim=0, ylim=0)
    axes["images"].set(xlabel="thousands of images seen", xlim=0, ylim=0)
    axes["time"].legend(frameon=False, fontsize=8)
    for name in ("time", "images"):
        axes[name].spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
