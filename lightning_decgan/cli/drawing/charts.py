"""The curves of a run: read from its metrics, and laid out as lines of a drawing."""

from __future__ import annotations

import csv
import itertools
import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

Series: TypeAlias = tuple[list[int], list[float]]
"""Batches of training, and the values logged after them."""

LEFT, RIGHT, TOP, BOTTOM = 44.0, 352.0, 8.0, 160.0
"""The sides of a chart's area, in a drawing of 360 x 180."""

MOST_VALUES, MEANS = 100, 50
"""A curve of more values is drawn as so many means, before a band from the smallest value to the largest."""


@dataclass(frozen=True)
class Line:
    """A curve in the units of the drawing."""

    name: str
    path: str
    band: str
    """From the smallest to the largest of the values that a mean stands for."""
    points: str
    """JSON: steps, and what is read there."""
    last: str


@dataclass(frozen=True)
class Chart:
    """Curves that share their axes."""

    title: str
    note: str
    text: str
    """What the chart shows, for those who do not see it."""
    lines: list[Line]
    columns: list[tuple[float, str]]
    rows: list[tuple[float, str]]


def read_metrics(path: Path) -> dict[str, Series]:
    """What a CSVLogger has written so far.

    Returns:
        By name: the number of batches after which a value was logged, and the values that are finite.

    Example:
        >>> read_metrics(Path("/nowhere/csv/metrics.csv"))
        {}
    """
    series: dict[str, Series] = {}
    if not path.is_file():
        return series
    with path.open(newline="") as file:
        # of a run that goes on the last line may be half written, and half a number is a number too
        for row in csv.DictReader(line for line in file if line.endswith("\n")):
            for name, text in row.items():
                if name not in ("step", "epoch") and text and math.isfinite(float(text)):
                    steps, values = series.setdefault(name, ([], []))
                    steps.append(int(row["step"]) + 1)  # Lightning's step is the index of the batch
                    values.append(float(text))
    return series


def read_own_curves(path: Path) -> Iterator[tuple[str, int, float]]:
    """The name, the step and the value of all that `OwnCurves` has written so far, if it is finite."""
    for line in path.read_text().split("\n")[:-1] if path.is_file() else ():  # the last may be half written
        step, values = json.loads(line)
        yield from ((name, step, value) for name, value in values.items() if math.isfinite(value))


def charts_of(series: dict[str, Series], last_step: int) -> tuple[list[Chart], list[Chart]]:
    """The charts that most people look at: scores, losses, logits, the workers' distance; and all others.

    Example:
        >>> logged = {"d_loss": ([1], [0.5]), "fidelity/digits_cnn/frechet_distance": ([1], [9.0]), "own": ([1], [1.0])}
        >>> [[(chart.title, chart.note) for chart in charts] for charts in charts_of(logged, last_step=1)]
        [[('frechet distance', 'features: digits_cnn; lower is better'), ('losses', '')], [('own', '')]]
    """
    first: dict[str, tuple[str, ...]] = {
        "losses": ("d_loss", "g_loss", "penalty"),
        "mean logits": ("d_real", "d_fake"),
        "workers that take part": ("gossip/workers",),
        "workers' distance from their mean": ("gossip/relative_consensus_distance",),
    }
    others: dict[str, tuple[str, ...]] = {
        "losses on validation images": ("val/d_loss", "val/g_loss"),
        "mean logits on validation images": ("val/d_real", "val/d_fake"),
    }
    scores = [name for name in sorted(series) if name.startswith("fidelity/")]
    grouped = {*scores, *(name for names in (first | others).values() for name in names)}
    others |= {name: (name,) for name in series if name not in grouped}

    def draw_all(panels: dict[str, tuple[str, ...]]) -> list[Chart]:
        found = {title: {name: series[name] for name in names if name in series} for title, names in panels.items()}
        return [draw(title, curves, last_step) for title, curves in found.items() if curves]

    return [score_chart(name, {name: series[name]}, last_step) for name in scores] + draw_all(first), draw_all(others)


def score_chart(name: str, curves: dict[str, Series], last_step: int) -> Chart:
    """A chart of one score, `fidelity/FEATURES/SCORE`, of one run or several."""
    features, _, score = name.removeprefix("fidelity/").rpartition("/")
    better = "higher" if score == "inception_score" else "lower"
    return draw(score.replace("_", " "), curves, last_step, note=f"features: {features}; {better} is better")


def draw(title: str, curves: dict[str, Series], last_step: int, note: str = "") -> Chart:
    """Lays curves out from the first step to the last.

    Args:
        title: above the chart.
        curves: by name, none of them empty. Several values at one step are drawn as their mean and range.
        last_step: at the right side.
        note: below the title.
    """
    thinned = {name: _thin(*series) for name, series in curves.items()}
    lowest = min(low for points in thinned.values() for _, _, low, _ in points)
    highest = max(high for points in thinned.values() for _, _, _, high in points)
    # distances fall by orders of magnitude
    is_log = "distance" in title and 0 < 30 * lowest < highest
    scale = math.log if is_log else float
    ticks = _log_ticks(lowest, highest) if is_log else _ticks(lowest, highest)
    bottom, top = scale(min(lowest, ticks[0])), scale(max(highest, ticks[-1]))

    def x(step: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * step / max(last_step, 1), 1)

    def y(value: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * (scale(value) - bottom) / (top - bottom), 1)

    lines, texts = [], []
    for name, points in thinned.items():
        path = _path((x(step), y(mean)) for step, mean, _, _ in points)
        upper, lower = ([(x(point[0]), y(point[side])) for point in points] for side in (3, 2))
        band = _path([*upper, *lower[::-1]]) if len(points) < len(curves[name][0]) else ""
        shown = [(step, f"{mean:.4g}") for step, mean, _, _ in points]
        lines.append(Line(name, path, band, json.dumps(shown), shown[-1][1]))
        texts.append("{0}: {1[1]} at step {1[0]}, {2[1]} at step {2[0]}".format(name, shown[0], shown[-1]))
    return Chart(
        title,
        note,
        f"{title}. {'; '.join(texts)}",
        lines,
        [(x(step), f"{step:,.0f}") for step in _ticks(0, last_step) if step <= last_step and step % 1 == 0],
        [(y(value), f"{value:,.6g}") for value in ticks],
    )


def _thin(steps: list[int], values: list[float]) -> list[tuple[int, float, float, float]]:
    """Steps, means, smallest and largest values; of few values, themselves."""
    by_step = itertools.groupby(zip(steps, values, strict=True), key=lambda point: point[0])
    columns = [(step, [value for _, value in points]) for step, points in by_step]
    size = math.ceil(len(columns) / MEANS) if len(columns) > MOST_VALUES else 1
    parts = [columns[start : start + size] for start in range(0, len(columns), size)]
    groups = [(part[-1][0], [value for _, column in part for value in column]) for part in parts]
    return [(step, sum(group) / len(group), min(group), max(group)) for step, group in groups]


def _ticks(lowest: float, highest: float) -> list[float]:
    """Round numbers that enclose a range.

    Example:
        >>> [float(tick) for tick in _ticks(0.1, 2.9)]
        [0.0, 1.0, 2.0, 3.0]
    """
    from matplotlib.ticker import MaxNLocator

    if lowest == highest:
        lowest, highest = lowest - abs(lowest) / 2, highest + (abs(highest) / 2 or 1)
    return list(MaxNLocator(4, steps=[1, 2, 5, 10]).tick_values(lowest, highest))


def _log_ticks(lowest: float, highest: float) -> list[float]:
    """Powers of ten in a range, and three times each where there are few.

    Example:
        >>> _log_ticks(8.8, 665)
        [10.0, 30.0, 100.0, 300.0]
    """
    factors = (1, 3) if highest < 300 * lowest else (1,)
    powers = range(math.floor(math.log10(lowest)), math.ceil(math.log10(highest)) + 1)
    return [tick for power in powers for factor in factors if lowest <= (tick := factor * 10.0**power) <= highest]


def _path(points: Iterable[tuple[float, float]]) -> str:
    return "M" + "L".join(f"{x} {y}" for x, y in points)
