"""Draws a sweep's scores as a figure for one column of a paper, with a panel for each network."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from lightning_decgan.cli.drawing.charts import COLORS, Curve, over_seeds, scale_axes
from lightning_decgan.cli.drawing.figures import save_figure
from lightning_decgan.cli.race import Contender, Cost, Goal, races
from lightning_decgan.utils.errors import UsageError

WIDTH_INCHES = 3.25
"""The column of a paper with two of them. At this width no text is smaller than 8 points."""

_PANEL_INCHES, _LEGEND_LINE_INCHES, _LEGEND_COLUMNS = 1.85, 0.17, 42
_MARKERS, _DASHES = "os^Dv<>P", ("-", "--", "-.", ":")  # they tell the curves apart in a grey print too
_IN_TITLE = "network=", "network.mbit=", "network.latency_ms="
_X_LABELS = {"seconds": "training time (s)", "step": "step", "bytes_sent": "sent by a worker (MB)"}
_STYLE = {
    "font.size": 8, "axes.titlesize": 8, "axes.spines.top": False, "axes.spines.right": False,
    "axes.grid": True, "grid.alpha": 0.3, "grid.linewidth": 0.5, "lines.linewidth": 1.2, "lines.markersize": 4,
    "lines.markerfacecolor": "none", "lines.markeredgewidth": 0.8,  # curves that coincide stay visible
    "text.parse_math": False, "pdf.fonttype": 42,  # publishers refuse the default, fonts of type 3
}  # fmt: skip

type Panel = dict[str, Contender]
"""The settings that can be compared, by their names in the legend."""


def draw_figure(
    path: Path,
    contenders: Sequence[Contender],
    score: str,
    cost: Cost | None = None,
    labels: Mapping[str, str] | None = None,
    target: float | None = None,
) -> list[str]:
    """Draw each setting's mean over seeds, in front of a band for their range.

    Args:
        path: a .pdf, .svg or .png.
        contenders: the settings.
        score: the value on the y axis.
        cost: the x axis; `None` takes seconds, or steps for runs that have stored no times.
        labels: a text for the legend, by some options of the setting that gets it.
        target: a score that gets a dashed line.

    Returns:
        A line for the user about each thing that is left out.

    Raises:
        UsageError: if no run has these values, or the labels do not fit the settings.
    """
    _check_choices(contenders, score, labels or {})
    if cost is None:
        cost = "seconds" if all(any(each.curves(score, "seconds")) for each in _scored(contenders, score)) else "step"
    drawn = [each for each in contenders if _curve(each, score, cost).x.any()]
    if not drawn:
        raise UsageError(f"--against must be a value that the runs have stored with {score}, found {cost}")
    notes = [f"{each.name} is left out: it has no {score} against {cost}" for each in contenders if each not in drawn]
    found = races(drawn, Goal(score, is_maximized=score.endswith("inception_score")))
    found.sort(key=lambda race: [*map(float, re.findall(r"\d+\.?\d*", race.contenders[0].network))])
    panels = [_name_curves(race.leaders_first, labels or {}, is_alone=len(found) == 1) for race in found]
    # The best settings of each panel get a place in turn.
    ranked = sorted(((place, name) for panel in panels for place, name in enumerate(panel)), key=lambda pair: pair[0])
    names = list(dict.fromkeys(name for _, name in ranked))
    if len(names) > len(COLORS):
        notes.append(f"only the best {len(COLORS)} of {len(names)} settings are drawn; name the folders of others")
    order = list((labels or {}).values())
    names = sorted(names[: len(COLORS)], key=lambda name: (order.index(name) if name in order else len(order), name))
    with style.context(["default", _STYLE]):  # a user's matplotlibrc may ask for LaTeX
        save_figure(_draw(panels, names, score, cost, target), path)
    return notes


def _scored(contenders: Sequence[Contender], score: str) -> list[Contender]:
    return [each for each in contenders if any(each.curves(score, "step"))]


def _check_choices(contenders: Sequence[Contender], score: str, labels: Mapping[str, str]) -> None:
    if not _scored(contenders, score):
        validations = (validation for each in contenders for seed in each.seeds for validation in seed)
        known = ", ".join(sorted({name for validation in validations for name in validation["values"]}))
        if not known:
            raise UsageError(f"a figure needs runs with scores, found no validation that has logged {score}")
        raise UsageError(f"--score must be one of {known}, found {score}")
    for options in labels:
        if not any(_has_options(each, options) for each in contenders):
            known = "; ".join(each.name for each in contenders)
            raise UsageError(f"--label must name options of a setting, found {options}. The settings are: {known}")


def _has_options(contender: Contender, options: str) -> bool:
    return {*options.split()} <= {*contender.name.split()}


def _name_curves(contenders: Sequence[Contender], labels: Mapping[str, str], is_alone: bool) -> Panel:
    """Name each setting by its label, or else by its options. A panel's title tells those of the network."""
    panel: Panel = {}
    for contender in contenders:
        words = [word for word in contender.name.split() if is_alone or not word.startswith(_IN_TITLE)]
        own_name = " ".join(words) or contender.method or "run"
        name = next((text for options, text in labels.items() if _has_options(contender, options)), own_name)
        if name in panel:
            raise UsageError(
                f"--label must give each setting another text, found {name} for both {panel[name].name} and"
                f" {contender.name}"
            )
        panel[name] = contender
    return panel


def _curve(contender: Contender, score: str, cost: Cost) -> Curve:
    unit = 1e6 if cost == "bytes_sent" else 1
    return over_seeds([{x / unit: y for x, y in seed.items()} for seed in contender.curves(score, cost)])


def _draw(panels: Sequence[Panel], names: Sequence[str], score: str, cost: Cost, target: float | None) -> Figure:
    looks = {
        name: {"color": COLORS[place], "marker": _MARKERS[place], "linestyle": _DASHES[place % len(_DASHES)]}
        for place, name in enumerate(names)
    }
    texts = [textwrap.fill(name, _LEGEND_COLUMNS) for name in names]
    legend_lines = sum(text.count("\n") + 1 for text in texts)
    height = _PANEL_INCHES * len(panels) + _LEGEND_LINE_INCHES * legend_lines
    figure = Figure((WIDTH_INCHES, height), dpi=300, layout="constrained")
    firsts = [next(iter(panel.values())) for panel in panels]
    has_same_features = len({first.features for first in firsts}) == 1
    all_axes = figure.subplots(len(panels), squeeze=False).flat
    all_curves = [{name: _curve(panel[name], score, cost) for name in names if name in panel} for panel in panels]
    for axes, first, curves in zip(all_axes, firsts, all_curves, strict=True):
        if curves:
            scale_axes(axes, [*curves.values()], may_be_logarithmic="distance" in score)
        _draw_curves(axes, curves, looks)
        if target is not None:
            axes.axhline(target, color="grey", linestyle="--", linewidth=0.8)
        axes.set_title(", ".join(filter(None, [first.network, "" if has_same_features else first.features])))
        emulated = "emulated " if first.network and cost == "seconds" else ""
        scale = ", logarithmic" if axes.get_xscale() == "log" else ""
        axes.set_xlabel(emulated + _X_LABELS[cost] + scale)
        axes.set_ylabel(score.replace("_", " ").replace("frechet", "Fréchet"))
    handles = [Line2D([], [], **look) for look in looks.values()]  # type: ignore[arg-type]
    figure.legend(handles, texts, loc="outside lower center", frameon=False, handlelength=3, labelspacing=0.3)
    return figure


def _draw_curves(axes: Axes, curves: Mapping[str, Curve], looks: Mapping[str, dict[str, str]]) -> None:
    for name, curve in curves.items():
        if axes.get_xscale() == "log":  # the untrained model has no place there, and must not stretch the y axis
            curve = Curve(*(part[curve.x > 0] for part in curve))
        axes.fill_between(curve.x, curve.low, curve.high, color=looks[name]["color"], alpha=0.18, linewidth=0)
        every = max(1, len(curve.x) // 8)
        axes.plot(curve.x, curve.mean, markevery=every, clip_on=False, **looks[name])  # type: ignore[arg-type]
