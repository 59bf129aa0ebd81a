"""`decgan report`: what became of a run, or of several side by side, on one page or in a figure for a paper."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_decgan.cli.arguments import number
from lightning_decgan.cli.pages import write_page
from lightning_decgan.cli.race import Goal, races
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.runs.comparison import differing_options, group_by_setting, label_runs
from lightning_decgan.gan_trainer.runs.folder import failed_jobs, find_runs, run_folder
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.terminal import with_progress

if TYPE_CHECKING:
    from lightning_decgan.gan_trainer.runs.facts import Run

REFRESH_SECONDS = 10
MOST_GRIDS = 40
"""Pictures of samples on a page, of all its runs together; but each has its last."""
MOST_DETAILED_RUNS = 12
"""The runs that get a section with their own curves, which takes about a second for each."""
FIGURES = ".pdf", ".svg", ".png"


def main(argv: Sequence[str]) -> int:
    """Runs `decgan report`."""
    parser = RunParser("report", "Write an HTML page about one run or several, or draw their scores as a figure.")
    parser.add_run(several=True)
    parser.add_argument("--live", action="store_true", help="write it again every 10 seconds until training ends")
    text = "compare by the time to this Frechet distance (default: the best that the two leading methods reach)"
    parser.add_argument("--target", type=number(), metavar="SCORE", help=text)
    parser.add_output("report.html", ".html", *FIGURES)
    of_figure = parser.add_argument_group(f"for a figure, which is a {' or '.join(FIGURES)}")
    of_figure.add_argument("--score", metavar="NAME", help="a column of results.csv (default: frechet_distance)")
    of_figure.add_argument("--against", choices=["seconds", "step", "bytes_sent"], help="the x axis (default: seconds)")
    text = "call the setting that has these options so in the legend, as in --label strategy=ddp DDP; may be repeated"
    of_figure.add_argument("--label", nargs=2, action="append", metavar=("OPTIONS", "TEXT"), help=text)
    arguments = parser.parse_args(argv)
    is_figure = arguments.output is not None and arguments.output.suffix.lower() in FIGURES
    for flag in ("live",) if is_figure else ("score", "against", "label"):
        if getattr(arguments, flag):
            raise UsageError(f"--{flag} needs an output that ends in {'.html' if is_figure else ' or '.join(FIGURES)}")
    print("decgan report: reading the runs ...", file=sys.stderr, flush=True)
    if is_figure:
        _write_figure(arguments)
    else:
        _write_pages(arguments)
    return 0


def _write_figure(arguments: argparse.Namespace) -> None:
    from lightning_decgan.gan_trainer.drawing.paper_figure import draw_figure

    contenders = [setting.contender for setting in group_by_setting(read_runs(arguments.run))]
    score = arguments.score or "frechet_distance"
    labels = dict(arguments.label or ())
    notes = draw_figure(arguments.output, contenders, score, arguments.against, labels, arguments.target)
    for note in notes:
        print(f"decgan report: {note}", file=sys.stderr)
    print(arguments.output)


def _write_pages(arguments: argparse.Namespace) -> None:
    """Write the page once, or with --live until training ends."""
    folder = run_folder(arguments.run[0]) if len(arguments.run) == 1 else Path.cwd()
    output = arguments.output or folder / "report.html"
    # a sweep needs a while between two of its runs
    pause_seconds = 60 if any((path / "multirun.yaml").is_file() for path in arguments.run) else 0
    write = partial(write_report, arguments.run, output, target=arguments.target)
    runs = write(arguments.live)
    print(output, flush=True)
    try:
        while arguments.live and any(run.is_active or time.time() - run.heard < pause_seconds for run in runs):
            time.sleep(REFRESH_SECONDS)
            runs = write(live=True)
    finally:
        if arguments.live:
            write()


def read_runs(paths: Sequence[Path]) -> list[Run]:
    """Return the runs in these folders, the best first; raises a UsageError if a folder has none."""
    from lightning_decgan.gan_trainer.runs.facts import Run

    folders = list(dict.fromkeys(folder for path in paths for folder in find_runs(path)))
    common = Path(os.path.commonpath([folder.parent for folder in folders]))
    most_grids = max(1, MOST_GRIDS // len(folders))
    reading = with_progress(folders, len(folders), "reading the runs")
    runs = [Run(folder, str(folder.relative_to(common)), most_grids) for folder in reading]
    return sorted(runs, key=lambda run: (run.score is None, run.summary["features"] or "", run.score))


def write_report(paths: Sequence[Path], output: Path, live: bool = False, target: float | None = None) -> list[Run]:
    """Writes a page about the runs in some folders.

    Args:
        paths: each a run's folder, a checkpoint in one, or a folder of runs, such as a sweep's.
        output: the page.
        live: whether the page loads itself again and again.
        target: the Frechet distance by whose time the settings are compared; None chooses one.

    Returns:
        The runs, the best first.

    Raises:
        UsageError: if a folder has no run.
    """
    from lightning_decgan.gan_trainer.drawing import report_figures

    runs = read_runs(paths)
    settings = group_by_setting(runs)
    in_order = [run for setting in settings for run in setting.runs]
    write_page(
        Path(__file__).with_name("report.html"),
        output,
        run_figures=report_figures,
        races=races((setting.contender for setting in settings), Goal(target=target)),
        runs=in_order,
        detailed=in_order[:MOST_DETAILED_RUNS],
        progress=lambda items, text: with_progress(items, len(items), text),
        settings=settings,
        failed_jobs=[job for path in paths for job in failed_jobs(path)],
        differing=differing_options([setting.runs[0] for setting in settings]),
        labels=label_runs(settings),
        refresh_seconds=REFRESH_SECONDS if live else None,
    )
    return runs
