"""Runs the script for one job, and tells the terminal of its progress and its warnings."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_decgan.cli.comparing.job import Job
from lightning_decgan.cli.results_file import read_summary
from lightning_decgan.cli.sandbox.sandbox import LOG, Sandbox, last_lines
from lightning_decgan.utils.errors import UsageError

_POLL_SECONDS = 0.5
_NEWS_SECONDS = 15
_MOST_WARNINGS = 30  # of one run

Summary = dict[str, Any]


class ScriptFailed(Exception):
    """A run of the script has ended with an error."""


def run(job: Job, sandbox: Sandbox, arguments: Sequence[str], check: Callable[[Summary], None] | None) -> Summary:
    """Run the script to the end of its first `fit`, and return the job's summary.

    Args:
        job: what the script is to do.
        sandbox: the script's sandbox.
        arguments: the script's arguments.
        check: gets the summary again and again while the script runs. Its error ends the script.

    Raises:
        UsageError: the script cannot be compared.
        ScriptFailed: it has ended with an error.
    """
    folder = Path(job.folder)
    terminal = _Terminal(job)
    terminal.say(f"{job.workers} worker{'s' * (job.workers > 1)}; output in {folder / LOG}")
    with sandbox.start(arguments, folder, job.variables()) as script:
        while script.returncode is None:
            with suppress(subprocess.TimeoutExpired):
                script.wait(_POLL_SECONDS)
            summary = read_summary(folder)
            terminal.update(summary)
            if reason := job.refusal():
                raise UsageError(f"the script cannot be compared, because {reason}")
            if check is not None:
                check(summary)
    if summary.get("status") == "finished":
        return summary
    if script.returncode == 0 and not summary:
        raise UsageError("SCRIPT must call fit of a Lightning Trainer, found that it has ended without")
    heading = f"the script has failed with {job.method}; {folder / LOG} ends with:"
    raise ScriptFailed("\n".join([heading, *last_lines(folder)]))


class _Terminal:
    """Prints the lines about one run, each after the run's name."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._shown_warnings = 0
        self._last_news = time.monotonic()

    def say(self, text: str) -> None:
        print(f"{Path(self._job.folder).name}: {text}", file=sys.stderr, flush=True)

    def update(self, summary: Summary) -> None:
        """Print the new warnings, and from time to time how far the run is."""
        if self._shown_warnings < _MOST_WARNINGS:
            for warning in self._job.warnings()[self._shown_warnings : _MOST_WARNINGS]:
                self.say(f"warning: {warning}")
                self._shown_warnings += 1
            if self._shown_warnings == _MOST_WARNINGS:
                self.say(f"further warnings are only in {LOG}")
        if time.monotonic() - self._last_news > _NEWS_SECONDS:
            self._last_news = time.monotonic()
            self.say(f"step {summary.get('steps') or 0} of at most {self._job.steps}")
