"""Writes `results.csv`, which has a row for each validation of each job."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from lightning_decgan.runs.race import Validation
from lightning_decgan.utils.files import write_bytes_atomically
from lightning_decgan.utils.label_table import escape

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
