"""Chooses the charts and drawings of a report."""

from __future__ import annotations

import math

from matplotlib import style

from lightning_decgan.cli.drawing.charts import COLORS, Chart, draw_chart
from lightning_decgan.cli.drawing.pictures import inline_svg
from lightning_decgan.cli.drawing.plots import draw_topology
from lightning_decgan.runs.facts import Run
from lightning_decgan.runs.race import Cost, Race

NEVER = math.inf
"""The time to a score that was not reached."""

_FIRST = {
    "losses": ["d_loss", "g_loss", "penalty"],
    "mean logits": ["d_real", "d_fake"],
    "workers that take part": ["gossip/workers"],
    "workers' distance from their mean": ["gossip/relative_consensus_distance"],
}
_OTHERS = {
    "losses on validation images": ["val/d_loss", "val/g_loss"],
    "mean logits on validation images": ["val/d_real", "val/d_fake"],
}


def run_charts(run: Run) -> tuple[list[Chart], list[Chart]]:
    """Return the charts to look at first (scores, losses, logits and the workers' distance), and all others."""

    def draw(title: str, names: list[str], note: str = "") -> Chart | None:
        curves = {name: [run.metrics.get(name, {})] for name in names}
        return draw_chart(title, curves, note=note, x_end=run.last_step, marks=run.turning_points)

    scores = sorted(name for name in run.metrics if name.startswith("fidelity/"))
    grouped = {*scores, *(name for names in (_FIRST | _OTHERS).values() for name in names)}
    first = [draw(_score_title(name), [name], _score_note(name)) for name in scores]
    first += [draw(title, names) for title, names in _FIRST.items()]
    others = [draw(title, names) for title, names in _OTHERS.items()]
    others += [draw(name, [name]) for name in run.metrics if name not in grouped]
    return list(filter(None, first)), list(filter(None, others))


def race_colors(race: Race) -> dict[str, str]:
    """Return the colour of each contender that is drawn, by its name. Each method's best setting is among them."""
    return {contender.name: color for contender, color in zip(race.leaders_first, COLORS, strict=False)}


def race_charts(race: Race) -> list[Chart]:
    """Return charts of the score against time, steps and bytes, and of the distance between the workers."""
    colors, score = race_colors(race), race.goal.name
    drawn = [contender for contender in race.contenders if contender.name in colors]

    def draw(title: str, name: str, cost: Cost, x_label: str, unit: float = 1) -> Chart | None:
        curves = {
            contender.name: [{x / unit: y for x, y in seed.items()} for seed in contender.curves(name, cost)]
            for contender in drawn
        }
        level = race.goal.target if name == score else None
        return draw_chart(title, curves, x_label=x_label, colors=colors, level=level)

    title = score.replace("_", " ")
    charts = [
        draw(f"{title} against time", score, "seconds", "seconds (emulated)" if drawn[0].network else "seconds"),
        draw(f"{title} against steps", score, "step", "step"),
        draw(f"{title} against bytes", score, "bytes_sent", "MB sent by a worker", unit=1e6),
        draw("workers' distance from their mean, relative to its norm", "distance", "step", "step"),
    ]
    return list(filter(None, charts))


def topology_svg(run: Run) -> str:
    """Return a drawing of who averages with whom; it is empty if the run's topology cannot be drawn."""
    if (topology := run.topology) is None:
        return ""
    with style.context("default"):  # a user's matplotlibrc may ask for LaTeX
        return inline_svg(draw_topology(topology, run.summary["members"]))


def _score_title(name: str) -> str:
    """A score is logged as `fidelity/FEATURES/SCORE`."""
    return name.rpartition("/")[2].replace("_", " ")


def _score_note(name: str) -> str:
    features, _, score = name.removeprefix("fidelity/").rpartition("/")
    return f"features: {features}; {'higher' if score == 'inception_score' else 'lower'} is better"
