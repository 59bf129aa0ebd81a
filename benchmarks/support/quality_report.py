"""The tables and the chart of the quality benchmark."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from support.harness import Result, group, markdown_table, mean_and_range
from support.quality_simulation import ALONE, DDP, GOSSIP, TASKS
from support.quality_tasks import STEPS

HOME_BITS = 0.15
SEVERAL_DEVICES = {"transformer": [(2, 4), (2, 8), (4, 4), (8, 8)], "DCGAN": [(2, 4)]}
"""For each task, the machines and the devices of each."""

_CHANGES = {"lr_scale": "`lr_scale={}`", "has_forecast": "no forecast", "is_bundled": "a message in every step"}


def worth(score: float, alone: Mapping[float, float]) -> float:
    """Return the length at which one machine first reaches a score; 0 or infinity outside the measured lengths.

    Example:
        >>> [round(worth(score, {1: 8.0, 4: 2.0, 8: 5.0}), 9) for score in (4.0, 9.0, 1.0)]
        [2.0, 0.0, inf]
    """
    lengths = sorted(alone)
    for index, length in enumerate(lengths):
        if alone[length] <= score:
            if not index:
                return 0.0
            pair = length, lengths[index - 1]
            return math.exp(np.interp(math.log(score), np.log([alone[each] for each in pair]), np.log(pair)))
    return math.inf


class Cell:
    """The runs that differ only in their seed.

    Attributes:
        scores: their mean score, the worst and the best.
        worths: what those three are worth, by one machine's mean scores at the same rate.
    """

    def __init__(self, runs: Sequence[Result], results: Sequence[Result]) -> None:
        self.case, self.seeds = runs[0], len(runs)
        by_length = defaultdict[float, list[float]](list)
        for run in group(results, "form", "task", "rate")[ALONE, self.case["task"], self.case["rate"]]:
            for steps, score in run["scores"]:
                by_length[steps / STEPS].append(score)
        self.alone = {length: statistics.fmean(scores) for length, scores in by_length.items()}
        scores = [dict(run["scores"])[STEPS] for run in runs]
        self.scores = statistics.fmean(scores), max(scores), min(scores)
        self.worths = [worth(score, self.alone) for score in self.scores]

    @property
    def rate(self) -> str:
        """Whether the rate is the best or the usual one."""
        return next(name for name, rate in TASKS[self.case["task"]].rates.items() if rate == self.case["rate"])

    def worth_texts(self) -> list[str]:
        """Return `worths` as text."""
        outside = {0.0: f"under {min(self.alone):g}", math.inf: f"over {max(self.alone):g}"}
        return [outside.get(each, f"{each:.1f}") for each in self.worths]

    def columns(self) -> list[str]:
        """Return the number of seeds, the score and the worth."""
        mean, worst, best = (f"{score:.{3 if self.case['task'] == 'transformer' else 1}f}" for score in self.scores)
        worth_text = "1" if self.case["form"] == ALONE else _with_range(*self.worth_texts())
        return [str(self.seeds), _with_range(mean, best, worst), worth_text]


def _with_range(middle: str, low: str, high: str) -> str:
    return middle if low == high else f"{middle} ({low} to {high})"


def main_cells(results: Sequence[Result]) -> list[Cell]:
    """Return the rows of the main table."""
    runs = [run for run in results if run["part"] == "main" and STEPS in dict(run["scores"])]
    runs.sort(key=lambda run: ([*TASKS].index(run["task"]), -run["rate"], run["workers"], run["bits"]))
    return [Cell(same, results) for same in group(runs, "task", "rate", "workers", "bits").values()]


def _devices_row(results: Sequence[Result], task: str, machines: int, devices: int) -> list[str]:
    """Return the scores of one machine, of all separately, in groups and under DDP, and the groups' gain."""
    runs = group(results, "task", "rate")[task, TASKS[task].rates["best"]]
    gossip = {"form": GOSSIP, "workers": machines * devices, "devices": devices}
    one, with_ddp = ({"form": DDP, "workers": count} for count in (devices, machines * devices))
    forms = one, gossip | {"is_grouped": False}, gossip | {"is_grouped": True}, with_ddp
    columns = [[run["scores"][-1][1] for run in runs if form.items() <= run.items()] for form in forms]
    alone, _, grouped, ddp = (statistics.fmean(scores or [math.nan]) for scores in columns)
    cells = (mean_and_range(scores, digits=3 if task == "transformer" else 2) for scores in columns)
    return [task, f"{machines} x {devices}", *cells, f"{(alone - grouped) / (alone - ddp):.2f}"]


def tables(results: Sequence[Result]) -> str:
    """Return all tables, in Markdown."""
    main, changes, others, alone = [], [], [], []
    for cell in main_cells(results):
        task, rate, form, workers, bits = map(cell.case.get, ("task", "rate", "form", "workers", "bits"))
        main.append([task, f"{cell.rate}, {rate}", form, str(workers), str(bits or ""), *cell.columns()])
    for name, text in _CHANGES.items():
        changed = group([run for run in results if name in run], name, "rate", "workers")
        for (value, _, workers), runs in changed.items():
            cell = Cell(runs, results)
            changes.append([text.format(value), cell.rate, str(workers), *cell.columns()])
    other_links = group([run for run in results if run["part"] == "other links"], "task", "workers", "bits")
    for (task, workers, bits), runs in other_links.items():
        others.append([task, str(workers), str(bits), *Cell(runs, results).columns()])
    for (task, rate), runs in sorted(group([run for run in results if run["form"] == ALONE], "task", "rate").items()):
        points = [{"steps": steps, "score": score} for run in runs for steps, score in run["scores"] if steps >= STEPS]
        for steps, same in sorted(group(points, "steps").items()):
            alone.append([task, str(rate), f"{steps:,}", ", ".join(f"{each['score']:.3f}" for each in same)])
    tasks = group(results, "task")
    devices = [_devices_row(results, task, *shape) for task in tasks for shape in SEVERAL_DEVICES.get(task, [])]
    forms = ["one machine, DDP", "all, separately", "all, in groups", "all, DDP"]
    return "\n\n".join(
        [
            f"After {STEPS:,} steps; lower scores are better. In brackets is the range of the seeds.",
            markdown_table(["task", "rate", "form", "workers", "bits", "seeds", "score", "worth"], main),
            "Other settings, for the transformer at 0.15 bit:",
            markdown_table(["setting", "rate", "workers", "seeds", "score", "worth"], changes),
            "Other links, at the best rate:",
            markdown_table(["task", "workers", "bits", "seeds", "score", "worth"], others),
            "Several devices in each machine, at the best rate and 0.15 bit for each machine. The gain is the part of"
            " the way from one machine's score to DDP's that the groups go:",
            markdown_table(["task", "machines x devices", *forms, "gain"], devices),
            "One machine:",
            markdown_table(["task", "rate", "steps", "score of each seed"], alone),
        ]
    )


def draw(results: Sequence[Result], path: Path) -> None:
    """Draw a pair of bars, for gossip and DDP, for each setup at 0.15 bit."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.6), layout="constrained")
    axis, rows, legend = figure.subplots(), dict[str, int](), {}
    styles = {
        GOSSIP: (-0.19, "#d9722e", "gossip on a home's line (0.15 bit a weight and step)"),
        DDP: (0.19, "#a9bfd6", "DDP on an infinitely fast network"),
    }
    for cell in main_cells(results):
        if cell.case["form"] == ALONE or cell.case["bits"] not in (0, HOME_BITS):
            continue
        shift, color, name = styles[cell.case["form"]]
        label = f"{cell.case['task']}, {cell.rate} rate, {cell.case['workers']} machines"
        place = rows.setdefault(label, len(rows)) + shift
        middle, low, high = np.minimum(cell.worths, max(cell.alone))
        legend[name] = axis.barh(place, middle, 0.36, color=color)
        axis.plot([low, high], [place, place], color="black", linewidth=0.8)
        axis.text(high + 0.08, place, cell.worth_texts()[0], verticalalignment="center", fontsize=8)
    axis.axvline(1, color="grey", linestyle=":")
    axis.set(yticks=range(len(rows)), yticklabels=[*rows], xmargin=0.12, ymargin=0.02)
    axis.set_xlabel("speed-up in steps (black: range of the seeds)", fontsize=9)
    axis.invert_yaxis()
    axis.tick_params(axis="y", length=0, labelsize=9)
    axis.spines[["top", "right"]].set_visible(False)
    figure.legend(legend.values(), legend, loc="outside lower center", ncols=2, frameon=False, fontsize=9, reverse=True)
    figure.suptitle("What are several machines worth? A simulation of tiny models", fontsize=11)
    figure.savefig(path, dpi=160)
