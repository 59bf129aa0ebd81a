"""What the files in a run's folder say about it."""

from __future__ import annotations

import base64
import csv
import io
import json
import math
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from omegaconf import OmegaConf
from PIL import Image

from lightning_decgan.cli.race import Validation, describe_network
from lightning_decgan.cli.results_file import read_summary
from lightning_decgan.engine.figures import table
from lightning_decgan.gan_trainer.runs.folder import (
    CONFIG,
    OWN_CURVES,
    holds_run,
    leaves,
    named_checkpoint,
    run_folder,
    sample_grids,
    typed_options,
)
from lightning_decgan.gan_trainer.runs.migration import read_options, validations_from_logs, with_members
from lightning_decgan.topology import TOPOLOGIES, Topology, build_topology
from lightning_decgan.utils.errors import UsageError

type Metrics = dict[str, dict[int, float]]
"""Logged values, by their name and by the number of batches that were trained before them."""

SILENT_SECONDS = 900.0
"""A run that has written nothing for so long is not taken to be training; a validation may last minutes."""

MOST_DRAWN_WORKERS = 32
MOST_WEBP_PIXELS = 16_383
COUNTERS = ("share", "bytes_sent", "wait_seconds", "late_steps", "rejected")
REPEATED = {"payload_rejected", "not_published", "network"}
"""Events that may come in great numbers; curves do not mark them."""


@dataclass(frozen=True)
class Grid:
    """A picture of samples."""

    step: int
    url: str
    width: int
    height: int


class Run:
    """A run of `decgan train`, as far as it has come.

    Args:
        folder: of the run.
        name: for people.
        most_grids: sample grids to take; of a run that has more, as many from its whole course.
    """

    def __init__(self, folder: Path, name: str, most_grids: int) -> None:
        self.folder, self.name = folder, name
        self.options, self.typed = _options(folder), typed_options(folder)
        self.summary: dict[str, Any] = defaultdict(lambda: None, with_members(read_summary(folder)))
        files = folder / CONFIG, folder / "summary.json"
        self.heard = max(file.stat().st_mtime for file in files if file.is_file())
        self._most_grids = most_grids

    @cached_property
    def _history(self) -> tuple[Metrics, dict[int, Path]]:
        return _read_history(self.folder, self.options.get("ckpt_path"))

    @property
    def metrics(self) -> Metrics:
        """All that it has logged."""
        return self._history[0]

    @property
    def last_step(self) -> int:
        """The last step of which any file tells."""
        metrics, pictures = self._history
        return int(max([self.summary["steps"] or 0, *map(max, metrics.values()), *pictures]))

    @cached_property
    def grids(self) -> list[Grid]:
        """Pictures of its samples. The last one is always among them."""
        grids = sorted(self._history[1].items())
        chosen = np.linspace(len(grids) - 1, 0, min(len(grids), self._most_grids)).round()[::-1]
        return [read_grid(*grids[int(place)]) for place in chosen]

    @property
    def real(self) -> Grid | None:
        """A picture of its training images."""
        file = self.folder / "samples" / "real.png"
        return read_grid(0, file) if file.is_file() else None

    @property
    def legend(self) -> list[str]:
        """The lines that explain its pictures."""
        file = self.folder / "samples" / "legend.txt"
        return file.read_text("utf-8", errors="replace").splitlines() if file.is_file() else []

    @property
    def title(self) -> str:
        """What it learned to draw."""
        return (self.summary["data"] or {}).get("name") or self.name

    @property
    def state(self) -> str:
        """`"finished"`, `"failed"`, `"training"`, `"silent"` (nobody knows) or `"not begun"`."""
        if self.summary["status"] != "running":
            return self.summary["status"] or "not begun"
        return "training" if self.is_active else "silent"

    @property
    def is_active(self) -> bool:
        """Whether there is more to come, as far as one can tell."""
        return self.summary["status"] in (None, "running") and time.time() - self.heard < SILENT_SECONDS

    @property
    def score(self) -> float | None:
        """What runs are compared by: the last Frechet distance."""
        return (self.summary["scores"] or {}).get("frechet_distance")

    @property
    def seed(self) -> str:
        """The option `seed`, as text."""
        return str(self.options.get("seed"))

    @property
    def network(self) -> str:
        """Its emulated network in words; "" if it has none."""
        return describe_network(self.summary)

    @property
    def validations(self) -> list[Validation]:
        """Its scores and what they have cost."""
        if self.summary["validations"] is None:
            return validations_from_logs(self.summary, self.metrics)
        return list(self.summary["validations"])

    @property
    def training_seconds(self) -> float | None:
        """The time that it has trained, without validations; on an emulated network, the emulated time."""
        if self.network:
            return float(self.summary["network"]["seconds"])
        seconds = self.summary["seconds"]
        return None if seconds is None else seconds - (self.summary["validation_seconds"] or 0)

    @property
    def megabytes_sent(self) -> float | None:
        """What all workers together have sent; None if the strategy does not count it."""
        counts = self.summary["bytes_sent_per_worker"]
        return sum(counts) / 1e6 if counts else None

    def checkpoint(self, name: str) -> Path | None:
        """Return its "last" or "best" checkpoint, if it has one."""
        path = named_checkpoint(self.folder, name, self.summary)
        return path if path.is_file() else None

    @property
    def is_open(self) -> bool:
        """Whether others have joined it, as `decgan run` lets them; whoever comes back has a new number."""
        return any(event["kind"].endswith("joined") for event in self.events)

    @property
    def machines(self) -> list[tuple[str, ...]]:
        """A heading, and a row on what each machine has done. Empty for a run on one machine."""
        machines = self.summary["machines"] or []
        return table(machines) if len(machines) > 1 else []

    @property
    def members(self) -> list[dict[str, Any]]:
        """What is known of each worker, also of those that were lost."""
        lost, data = self.summary["lost_workers"] or [], self.summary["data"] or {}
        if len(lost) > MOST_DRAWN_WORKERS:  # whoever comes back has a new number: after weeks there are thousands
            lost = []
        present = self.summary["members"] or range(self.summary["workers"] or 0)
        histograms = [] if self.is_open else data.get("class_histogram_per_worker") or []
        rows: dict[int, dict[str, Any]] = {
            worker: {"worker": worker, "is_lost": worker in lost} | dict.fromkeys(("images", "classes", *COUNTERS))
            for worker in sorted({*present, *lost})
        }
        for worker, row in rows.items():
            if worker < len(histograms):
                row["images"] = sum(histograms[worker])
                row["classes"] = list(zip(data["class_names"] or (), histograms[worker], strict=False))
        for name in COUNTERS:
            for worker, count in zip(present, self.summary.get(f"{name}_per_worker") or (), strict=False):
                rows[worker][name] = count
        return list(rows.values())

    @property
    def events(self) -> list[dict[str, Any]]:
        """What happened, in the order of time; what several workers noticed is there once."""
        events: dict[Any, dict[str, Any]] = {}
        for event in self.summary["events"] or ():
            key = event["kind"], event["neighbor"], event["detail"]
            first = events.setdefault(key, {**event, "workers": []})
            if event["worker"] not in first["workers"]:
                first["workers"].append(event["worker"])
        return list(events.values())

    @property
    def turning_points(self) -> list[int]:
        """The steps at which charts mark an event."""
        return sorted({event["step"] for event in self.events if event["kind"] not in REPEATED})

    @property
    def topology(self) -> Topology | None:
        """The topology of the workers that were left at the end; None if it is too large to draw, or not known."""
        members, name = self.summary["members"] or (), self.summary["topology"]
        if name not in TOPOLOGIES or not 1 < len(members) <= MOST_DRAWN_WORKERS:
            return None
        if {"topology._target_", "strategy.topology._target_"} & self.options.keys():  # it may have settings of its own
            return None
        seed = self.options.get("strategy.seed")
        seed = seed if isinstance(seed, int) else self.options.get("seed", 0)
        return build_topology(name, len(members), seed=seed, rounds=self.summary["rounds"])


def _options(folder: Path) -> dict[str, Any]:
    return dict(leaves(OmegaConf.to_container(read_options(folder / CONFIG))))


def read_metrics(folder: Path) -> Metrics:
    """Return the finite values that a run has logged so far."""
    metrics = defaultdict[str, dict[int, float]](dict)
    for step, values in _logged(folder):
        for name, value in values.items():
            if math.isfinite(value):
                metrics[name][step] = value
    return dict(metrics)


def _logged(folder: Path) -> Iterator[tuple[int, dict[str, float]]]:
    """Yield each step and its values, from the files of the CSVLogger and of `OwnCurves`."""
    for path in folder.glob("csv*/metrics.csv"):  # there are several if the network had split the run, say
        for row in csv.DictReader(_whole_lines(path)):
            values = {name: float(text) for name, text in row.items() if text and name not in ("step", "epoch")}
            yield int(row["step"]) + 1, values  # Lightning's step is the index of the batch
    if (folder / OWN_CURVES).is_file():
        yield from map(json.loads, _whole_lines(folder / OWN_CURVES))


def _whole_lines(path: Path) -> list[str]:
    """While a run trains, a file's last line may be half written, and half a number is a number too."""
    return path.read_text().split("\n")[:-1]


def _read_history(
    folder: Path, checkpoint: str | None, later: tuple[Path, ...] = ()
) -> tuple[Metrics, dict[int, Path]]:
    """The curves and sample grids of a run, and before them those that led to the `checkpoint` it began with."""
    metrics, grids = read_metrics(folder), sample_grids(folder)
    begin = min([*grids, *map(min, metrics.values())], default=0)
    earlier = run_folder(Path(str(checkpoint)))
    if checkpoint and holds_run(earlier) and earlier not in later:
        its_checkpoint = None
        with suppress(UsageError):  # this run needs no more of a damaged one than its curves
            its_checkpoint = _options(earlier).get("ckpt_path")
        its_metrics, its_grids = _read_history(earlier, its_checkpoint, (*later, earlier))
        grids |= {step: path for step, path in its_grids.items() if step < begin}
        for name, series in its_metrics.items():
            metrics.setdefault(name, {}).update({step: value for step, value in series.items() if step < begin})
    return {name: dict(sorted(series.items())) for name, series in metrics.items() if series}, grids


@lru_cache(maxsize=256)
def read_grid(step: int, path: Path) -> Grid:
    """A picture as a part of the page: exact if that takes less room, as of enlarged pixels, else nearly so."""
    with Image.open(path, formats=("PNG",)) as image:  # Pillow would run PostScript, whatever the file's name
        kind = "webp" if max(image.size) <= MOST_WEBP_PIXELS else "png"
        ways: list[dict[str, Any]] = [{"lossless": True}, {"quality": 90}] if kind == "webp" else [{}]
        files = []
        for how in ways:
            buffer = io.BytesIO()
            image.save(buffer, kind, **how)
            files.append(buffer.getvalue())
        data = base64.b64encode(min(files, key=len)).decode()
        return Grid(step, f"data:image/{kind};base64,{data}", *image.size)
