"""The charts of a report. Matplotlib draws the axes and curves, and the page writes all names beside them as text."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator

from lightning_decgan.cli.drawing.figures import inline_svg

type Series = Mapping[int, float] | Mapping[float, float]
"""The values of one run, in the order of their steps, seconds or bytes."""

COLORS = "#3d85cf", "#dd7430", "#35a069", "#9d6fc7", "#b8921c", "#d1568f", "#2fb0bd", "#8d6e63"
"""Colours that are legible on a light and on a dark page."""

MOST_POINTS, MEANS = 100, 50
"""A curve of more than `MOST_POINTS` points is drawn as `MEANS` means of neighbouring points."""

_WIDE = 8  # the ratio of the longest curve to the shortest from which the x axis is logarithmic
_GREY = "#808c98"
_STYLE = {
    "axes.grid": True, "axes.grid.axis": "y", "axes.labelcolor": _GREY, "grid.color": _GREY, "grid.alpha": 0.25,
    "xtick.bottom": False, "xtick.labelcolor": _GREY, "ytick.left": False, "ytick.labelcolor": _GREY,
}  # fmt: skip


class Curve(NamedTuple):
    """The mean and the range of a value at each place `x`."""

    x: np.ndarray
    mean: np.ndarray
    low: np.ndarray
    high: np.ndarray


class Line(NamedTuple):
    """An entry of a chart's legend."""

    name: str
    color: str
    curve: Curve


class Chart(NamedTuple):
    """A drawing, and what the page writes above it."""

    title: str
    note: str
    x_label: str
    lines: list[Line]
    svg: str


def over_seeds(seeds: Sequence[Series]) -> Curve:
    """Return the mean and the range of several runs, in the interval that all of them cover.

    Runs reach their scores after different seconds and bytes, so each is interpolated between its own points.

    Example:
        >>> [part.tolist() for part in over_seeds([{0: 8.0, 4: 0.0}, {0: 4.0, 2: 2.0}])]
        [[0.0, 2.0], [6.0, 3.0], [4.0, 2.0], [8.0, 4.0]]
    """
    first = max(min(seed, default=math.inf) for seed in seeds)
    last = min(max(seed, default=-math.inf) for seed in seeds)
    x = np.array(sorted({place for seed in seeds for place in seed if first <= place <= last}), dtype=float)
    if len(x) == 0:
        return Curve(x, x, x, x)
    values = np.array([np.interp(x, list(seed), list(seed.values())) for seed in seeds])
    if len(x) <= MOST_POINTS:
        return Curve(x, values.mean(0), values.min(0), values.max(0))
    parts = zip(np.array_split(x, MEANS), np.array_split(values, MEANS, axis=1), strict=True)
    return Curve(*np.transpose([(places[-1], part.mean(), part.min(), part.max()) for places, part in parts]))


def draw_chart(
    title: str,
    curves: Mapping[str, Sequence[Series]],
    *,
    note: str = "",
    x_label: str = "step",
    x_end: float = 0,
    marks: Sequence[float] = (),
    level: float | None = None,
    colors: Mapping[str, str] | None = None,
) -> Chart | None:
    """Draw each curve as its mean over seeds, in front of a band for their range. Return None if all are empty.

    Args:
        title: the quantity on the y axis. A distance gets a logarithmic scale if it spans a wide range.
        curves: for each name in the legend, one series for each seed.
        note: a remark below the title.
        x_label: the quantity on the x axis, such as "step", "seconds" or "MB sent".
        x_end: the x axis runs from 0 to at least this value.
        marks: the places on the x axis that get a dashed line.
        level: a value on the y axis that gets one.
        colors: the colour of each curve, by its name; by default `COLORS` in turn.
    """
    found = {name: curve for name, seeds in curves.items() if (curve := over_seeds(seeds)).x.any()}
    colors = colors or dict(zip(found, itertools.cycle(COLORS)))
    lines = [Line(name, colors[name], curve) for name, curve in found.items()]
    if not lines:
        return None
    with style.context(["default", _STYLE]):  # a user's matplotlibrc may ask for LaTeX
        figure = Figure((4.4, 2.4), frameon=False)
        axes = figure.add_axes((0.14, 0.18, 0.81, 0.78), frame_on=False, xlabel=x_label)
        for _, color, curve in lines:
            axes.fill_between(curve.x, curve.low, curve.high, color=color, alpha=0.18, linewidth=0)
            axes.plot(curve.x, curve.mean, color=color, marker=".", markevery=[-1])
        axes.vlines(marks, 0, 1, transform=axes.get_xaxis_transform(), color=_GREY, linestyle="--", linewidth=0.8)
        if level is not None:
            axes.axhline(level, color=_GREY, linestyle="--", linewidth=0.8)
        scale_axes(axes, [*found.values()], may_be_logarithmic="distance" in title, x_end=x_end)
        return Chart(title, note, x_label, lines, inline_svg(figure))


def scale_axes(axes: Axes, curves: Sequence[Curve], may_be_logarithmic: bool, x_end: float = 0) -> None:
    """Choose the scales and the ticks. The y axis is logarithmic only if it may be, and spans a wide range."""
    lowest = min(curve.low.min() for curve in curves)
    highest = max(curve.high.max() for curve in curves)
    _scale_x(axes, [curve.x for curve in curves], x_end)
    axes.yaxis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
    if may_be_logarithmic and 0 < 30 * lowest < highest:
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 3) if highest < 300 * lowest else (1,), numticks=8))
        axes.minorticks_off()
    axes.xaxis.set_major_formatter("{x:,.10g}")
    axes.yaxis.set_major_formatter("{x:,g}")


def _scale_x(axes: Axes, places: Sequence[np.ndarray], end: float) -> None:
    """Begin the x axis at zero, or make it logarithmic if some curves would otherwise be too short to see."""
    last = max(end, *(x[-1] for x in places))
    if not end and last > _WIDE * min(x[-1] for x in places):
        axes.set_xscale("log", nonpositive="mask")
        axes.xaxis.set_major_locator(
            LogLocator(subs=(1, 3) if last < 100 * min(x[-1] for x in places) else (1,), numticks=8)
        )
        axes.minorticks_off()
    else:
        axes.set_xlim(0, 1.01 * last)
        axes.xaxis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10], integer=last >= 4))
