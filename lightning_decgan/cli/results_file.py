"""Reads each job's `summary.json`, and writes `results.csv`, which has a row for each validation of each job."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_decgan.cli.race import Validation
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.files import write_bytes_atomically
from lightning_decgan.utils.label_table import escape

RESULTS = "results.csv"
"""A row for each validation of a run, or of all jobs of a sweep."""

_COSTS = "step", "seconds", "bytes_sent", "distance"


def write_results(jobs: Iterable[tuple[Mapping[str, Any], Sequence[Validation]]], path: Path) -> None:
    """Write the validations of each job, after the columns that describe the job."""
    described = [(job, validation) for job, validations in jobs for validation in validations]
    of_jobs = dict.fromkeys(key for job, _ in described for key in job)
    of_values = dict.fromkeys(name for _, validation in described for name in validation["values"])
    names = [name for name in of_values if name not in (*of_jobs, *_COSTS)]
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(map(_cell, [*of_jobs, *_COSTS, *names]))
    for job, validation in described:
        cells = [*map(job.get, of_jobs), *map(validation.get, _COSTS), *map(validation["values"].get, names)]
        writer.writerow(map(_cell, cells))
    write_bytes_atomically(path, text.getvalue().encode(errors="backslashreplace"))


def _cell(value: Any) -> Any:
    """Keep a spreadsheet from taking text for a formula."""
    return escape(value) if isinstance(value, str) else value


def read_summary(folder: Path) -> dict[str, Any]:
    """What a run has written about itself; nothing where it has not."""
    file = folder / "summary.json"
    return read_record(file) if file.is_file() else {}


def read_record(file: Path) -> dict[str, Any]:
    """Return the dictionary in a JSON file; raises a UsageError if the file is damaged."""
    with suppress(ValueError):
        if isinstance(record := json.loads(file.read_text()), dict):
            return record
    raise UsageError(f"{file} is damaged: copy it again, or delete it; the checkpoints do not need it")
