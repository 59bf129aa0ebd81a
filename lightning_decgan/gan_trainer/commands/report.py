"""`decgan report`: what became of a run, or of several side by side, on one page that needs no other file."""

from __future__ import annotations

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

if TYPE_CHECKING:
    from lightning_decgan.gan_trainer.runs.facts import Run

REFRESH_SECONDS = 10
MOST_GRIDS = 40
"""Pictures of samples on a page, of all its runs together; but each has its last."""


def main(argv: Sequence[str]) -> int:
    """Runs `decgan report`."""
    parser = RunParser("report", "Write one HTML page about a run, or one that compares several.")
    parser.add_run(several=True)
    parser.add_argument("--live", action="store_true", help="write it again every 10 seconds until training ends")
    text = "compare by the time to this Frechet distance (default: the best that the two leading methods reach)"
    parser.add_argument("--target", type=number(), metavar="SCORE", help=text)
    parser.add_output("report.html", ".html")
    arguments = parser.parse_args(argv)
    folder = run_folder(arguments.run[0]) if len(arguments.run) == 1 else Path.cwd()
    output = arguments.output or folder / "report.html"
    # a sweep needs a while between two of its runs
    pause_seconds = 60 if any((path / "multirun.yaml").is_file() for path in arguments.run) else 0
    print("decgan report: reading the runs ...", file=sys.stderr, flush=True)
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
    return 0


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
    from lightning_decgan.gan_trainer.runs.facts import Run

    folders = list(dict.fromkeys(folder for path in paths for folder in find_runs(path)))
    common = Path(os.path.commonpath([folder.parent for folder in folders]))
    runs = [Run(folder, str(folder.relative_to(common)), max(1, MOST_GRIDS // len(folders))) for folder in folders]
    runs.sort(key=lambda run: (run.score is None, run.summary["features"] or "", run.score))
    settings = group_by_setting(runs)
    write_page(
        Path(__file__).with_name("report.html"),
        output,
        run_figures=report_figures,
        races=races((setting.contender for setting in settings), Goal(target=target)),
        runs=[run for setting in settings for run in setting.runs],
        settings=settings,
        failed_jobs=[job for path in paths for job in failed_jobs(path)],
        differing=differing_options([setting.runs[0] for setting in settings]),
        labels=label_runs(settings),
        refresh_seconds=REFRESH_SECONDS if live else None,
    )
    return runs
