"""Chooses the charts and drawings of a report."""

from __future__ import annotations

from matplotlib import style

from lightning_decgan.cli.drawing.charts import Chart, draw_chart
from lightning_decgan.cli.drawing.figures import inline_svg
from lightning_decgan.cli.drawing.plots import draw_topology
from lightning_decgan.gan_trainer.runs.facts import Run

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
