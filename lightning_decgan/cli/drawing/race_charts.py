"""Chooses the charts that compare several methods."""

from __future__ import annotations

import math

from lightning_decgan.cli.drawing.charts import COLORS, Chart, draw_chart
from lightning_decgan.cli.race import Cost, Race

NEVER = math.inf
"""The time to a score that was not reached."""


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
