"""The table and the chart of `paper.py`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from support.harness import Result, group, markdown_table
from support.homes import ALONE
from support.inception import SAMPLES, TEST_IMAGES
from support.real_gan_report import side_by_side

REAL, SHOWN_IMAGES = "real images", 16
_COLORS = {"CP-OAdam": "#4878a8", "DP-OAdam": "#d9722e", "Rand-DP-OAdam": "#3d8f5f", ALONE: "#777777"}
# The first entries of logs/CIFAR10 in POSTECH-CVLab/PyTorch-StudioGAN. WGAN-GP has none after fewer images.
_PUBLISHED_HEADING = ["published by StudioGAN", "weights", "images seen", "FID", "Inception Score"]
_PUBLISHED = [["DCGAN", "6.7 M", "256,000", "115", "3.4"], ["WGAN-GP", "5.4 M", "640,000", "61", "4.8"]]


def _runs_of(results: Sequence[Result]) -> dict[str, list[Result]]:
    methods = group(results, "method")
    return {method: methods[method] for method in _COLORS if method in methods}


def table(results: Sequence[Result]) -> str:
    """Return a row for each method with a figure for each seed, a row for real images, and the published scores."""

    def inception_cells(runs: Sequence[Result]) -> list[str]:
        forms = {"frechet_distance": ".0f", "inception_score": ".1f"}
        return [", ".join(format(run[name], form) for run in runs) for name, form in forms.items()]

    rows = [
        [method, f"{runs[0]['steps'][-1]:,}", f"{runs[0]['epochs'][-1]:.1f}",
         ", ".join(f"{run['seconds'][-1] / 60:.1f}" for run in runs),
         ", ".join(f"{run['scores'][-1]:.1f}" for run in runs), *inception_cells(runs)]
        for method, runs in _runs_of(results).items()
    ]  # fmt: skip
    rows.append([REAL, "", "", "", "", *inception_cells(group(results, "method")[REAL])])
    heading = ["method", "steps", "epochs", "minutes", "own score", "Inception: distance", "Inception Score"]
    return (
        f"{markdown_table(heading, rows)}\n\nA cell has a figure for each seed. Inception has torchvision's weights,"
        f" and compares {SAMPLES:,} images with {TEST_IMAGES:,} test images, so its distance is not FID."
        f"\n\n{markdown_table(_PUBLISHED_HEADING, _PUBLISHED)}\n\nThese are single runs with batches of 64, scored on"
        " 10,000 samples with FID's own Inception weights, and without an average of the generator's weights."
    )


def draw(results: Sequence[Result], network: str, path: Path) -> None:
    """Draw each run's score against epochs and against time, and below them the images of each method's first seed."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    methods = _runs_of(results)
    figure = Figure(figsize=(8, 3.4 + 0.72 * len(methods)), layout="constrained")
    charts, images = figure.subfigures(2, height_ratios=[3.4, 0.72 * len(methods)])
    by_epochs, by_time = charts.subplots(1, 2, sharey=True)
    for (method, runs), (row,) in zip(methods.items(), images.subplots(len(methods), squeeze=False), strict=True):
        for run in runs:
            style = {"color": _COLORS[method], "label": method if run is runs[0] else None, "linewidth": 1.2}
            by_epochs.semilogy(run["epochs"], run["scores"], **style)
            by_time.semilogy(np.divide(run["seconds"], 60), run["scores"], **style)
        row.imshow(side_by_side(runs[0]["images"]))
        row.set_title(method, fontsize=9, loc="left", pad=2)
        row.set_axis_off()
    by_epochs.set(xlabel="epochs", ylabel="Frechet distance (lower is better)")
    by_time.set(xlabel=f"minutes of training, with {network}")
    by_epochs.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    by_epochs.yaxis.set_major_formatter("{x:g}")
    by_epochs.yaxis.set_minor_formatter("")
    for axis in (by_epochs, by_time):
        axis.spines[["top", "right"]].set_visible(False)
    by_time.legend(frameon=False)
    charts.suptitle("A WGAN-GP on CIFAR-10", fontsize=11)
    figure.savefig(path, dpi=120)
