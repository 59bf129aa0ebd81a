"""The table and the charts of `photographs.py`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from support.colours import HUES
from support.harness import Result, group, markdown_table

FORMS = {
    "projected": ("#2e8b57", "the default, model=projected"),
    "fine-tuned": ("#a8459a", "the same, begun with the networks of the flowers"),
    "patches": ("#d9722e", "model=patches"),
    "dcgan": ("#444444", "model=dcgan_resize, with Adam"),
    "tutorial": ("#3b6ea5", "the DCGAN of PyTorch's tutorial"),
}
SHOWN = 14


def table(results: Sequence[Result], real_colours: Mapping[str, Sequence[int]]) -> str:
    """Return a row for each run, and one with the colours of each data set."""
    heading = ["data", "form", "seed", "images seen", "processor minutes", "last", "lowest"]
    heading += ["where the run's own score is lowest", f"{', '.join(HUES)} in %"]
    rows = []
    for data, runs in group(results, "data").items():
        for run in sorted(runs, key=lambda run: ([*FORMS].index(run["form"]), run["seed"])):
            images, seconds, scores, own = np.array(run["curve"], float).T
            row = [data, FORMS[run["form"]][1], str(run["seed"]), f"{images[-1]:,.0f}", f"{seconds[-1] / 60:.1f}"]
            row += [f"{found:.0f}" for found in (scores[-1], scores.min(), scores[own.argmin()])]
            rows.append([*row, ", ".join(map(str, run["colours"]))])
        rows.append([data, "real images", *[""] * 6, ", ".join(map(str, real_colours[data]))])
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
        axes[form].set_title(f"After {last['seconds'] / 60:.1f} minutes: {label}", fontsize=9, loc="left", pad=2)
        axes[form].set_axis_off()
    axes["time"].set(xlabel="processor minutes", ylabel="DINOv2 distance (lower is better)", xlim=0, ylim=0)
    axes["images"].set(xlabel="thousands of images seen", xlim=0, ylim=0)
    axes["time"].legend(frameon=False, fontsize=8)
    for name in ("time", "images"):
        axes[name].spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
