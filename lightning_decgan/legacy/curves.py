"""`decgan curves`: the losses, scores and distances of a run in one picture."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lightning_decgan.cli.arguments import Parser, UsageError
from lightning_decgan.cli.drawing.charts import read_metrics
from lightning_decgan.cli.run_folder.runs import run_folder

_PANELS = {
    "losses": ["d_loss", "g_loss", "penalty"],
    "mean logits": ["d_real", "d_fake"],
    "distance of the workers from their mean, relative": ["gossip/relative_consensus_distance"],
}


def main(argv: Sequence[str]) -> int:
    """Runs `decgan curves`."""
    parser = Parser("curves", "Draw the losses, scores and distances that a run has logged.")
    parser.add_run()
    parser.add_output("curves.png", ".png")
    arguments = parser.parse_args(argv)
    from matplotlib.figure import Figure

    from lightning_decgan.cli.drawing.pictures import PAPER, save_figure

    folder = run_folder(arguments.run)
    series = read_metrics(folder / "csv" / "metrics.csv")
    scores = {name: [name] for name in sorted(series) if name.startswith("fidelity/")}
    panels = {title: found for title, names in (_PANELS | scores).items() if (found := sorted({*names} & {*series}))}
    if not panels:
        raise UsageError(f"{folder} has no curves in csv/metrics.csv, which the logger csv writes")
    rows = math.ceil(len(panels) / 2)
    figure = Figure((10.4, 3.1 * rows + 0.4), dpi=110, facecolor=PAPER, layout="constrained")
    figure.suptitle(folder.name)
    for place, (title, names) in enumerate(panels.items(), 1):
        axes = figure.add_subplot(rows, 2, place, title=title, xlabel="step")
        for name in names:
            axes.plot(*series[name], label=name, marker=".", linewidth=0.8)
        values = [value for name in names for value in series[name][1]]
        if "distance" in title and 0 < 30 * min(values) < max(values):
            axes.set_yscale("log")
        if len(names) > 1:
            axes.legend(frameon=False)
    print(save_figure(figure, arguments.output or folder / "curves.png"))
    return 0
