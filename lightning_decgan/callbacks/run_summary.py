"""One small JSON file that says what a run was and what came of it."""

from __future__ import annotations

import json
import math
import platform
import re
import signal
import sys
import time
from pathlib import Path
from typing import Any

from lightning_decgan.callbacks.batches import find_callback, gather_rows, training_batches
from lightning_decgan.callbacks.best_checkpoint import BestCheckpoint
from lightning_decgan.callbacks.class_histogram import ClassHistogram
from lightning_decgan.callbacks.emulated_clock import EmulatedClock
from lightning_decgan.callbacks.fidelity import FidelityCallback, images_of
from lightning_decgan.callbacks.sample_grid import SampleGrid
from lightning_decgan.compat.lightning_api import Callback, LightningModule, SIGTERMException, Trainer, TrainerFn
from lightning_decgan.launch.exits import JOINS_AGAIN
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.files import write_json_atomically
from lightning_decgan.utils.terminal import after_failure

REFRESH_SECONDS = 10.0
"""Seconds between two writings while training: a run whose workers are killed leaves at most so much untold."""

PACKAGES = ("lightning_decgan", "torch", "lightning", "pytorch_lightning", "torchmetrics")
COUNTERS = ("wait_seconds", "late_steps", "rejected")

# In a traceback: the first line of an exception, and the words between two exceptions.
_RAISED = re.compile(r"^  File .*\n(?:  .*\n)*(\S.*)", re.MULTILINE)
_DURING = "During handling of the above exception, another exception occurred:"


class RunSummary(Callback):
    """Writes a JSON summary to `path` while the run goes on, at its end, and after an error.

    Fields that do not apply are null. Counts go on across a resume, and leave out lost workers.

    - State: `status` ("running", "finished" or "failed"), `error`, `lost_workers`, `events` and `versions`.
    - Settings: `workers`, `strategy`, `topology`, `spectral_gap`, `rounds`, `overlap`, `max_delay`, `compression`,
      `extras` (additions to plain gossip), `data` (`ClassHistogram.facts`) and the emulated `network`.
    - Totals: `steps` (batches), `images_seen`, `seconds` (with validation), `validation_seconds`, `images_per_second`
      (without it) and `machines` (the figures of `decgan status`).
    - In the order of `members`: `share_per_worker`, `bytes_sent_per_worker`, `wait_seconds_per_worker`,
      `late_steps_per_worker` and `rejected_per_worker` (invalid messages).
    - Results: `consensus_distance`, `relative_consensus_distance`, `features`, `scores_before`, `scores`,
      `sites_changed` (those two cannot be compared) and `scores_lack_site` (`BestCheckpoint.lacks_site`).
    - `validations`: for each, its `step`, the `seconds` of training until then (emulated, if the network is), a
      worker's `bytes_sent`, the workers' `distance` and the logged `values`.
    - Files: `best_checkpoint` (perhaps of an earlier run), `last_sample_grid`, `file_suffix` (of checkpoints and logs)
      and `checkpoint_elsewhere` (MACHINE:FILE, if another worker wrote the last one).
    """

    own_attributes: tuple[str, ...] = ("validations", "bytes_sent")

    def __init__(self, path: str | Path) -> None:
        super().__init__()
        self.path = Path(path)
        self._written = 0.0
        self._spectral_gap: tuple[tuple[int, ...], float | None] = ((), None)  # of which workers
        self._images = 0.0  # of this worker; NaN where batches do not tell
        self._workers: int | None = None
        self._seconds = self._validation_seconds = 0.0
        self._looked: float | None = None  # when the clock was last read; None while it stands
        self._validates = False
        self._gathered: dict[str, Any] = {}  # from all workers, once training is over
        self.validations: list[dict[str, Any]] = []
        self.bytes_sent = 0.0  # by this worker
        self._bytes_counted = 0.0  # the strategy's count when that was last updated

    def state_dict(self) -> dict[str, Any]:
        """What a resumed run adds to."""
        self._read_clock()
        return {
            "images": self._images,
            "workers": self._workers,
            "seconds": self._seconds,
            "validation_seconds": self._validation_seconds,
            "validations": self.validations,
            "bytes_sent": self.bytes_sent,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Goes on from an earlier run's counts."""
        if self._looked is None:  # else it joins a run in its midst, and has seen none of these
            self._images, self._workers = state_dict["images"], state_dict["workers"]
        self._seconds, self._validation_seconds = state_dict["seconds"], state_dict["validation_seconds"]
        self.validations = [*state_dict.get("validations", self.validations)]
        self.bytes_sent = state_dict.get("bytes_sent", self.bytes_sent)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Begins to count bytes, before the workers get the first one's weights."""
        self._bytes_counted = getattr(trainer.strategy, "bytes_sent", 0)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves a file that says the run began, in case that its end is never reached."""
        self._looked, self._gathered = None, {}
        if getattr(trainer.strategy, "is_outside", False):
            self._images = 0.0  # of a checkpoint: those whom it is about to join have counted them
        self._write(trainer, "running")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Starts the clock."""
        # Of a run that more or fewer workers go on with: together they have seen what the others had.
        self._images *= (self._workers or trainer.world_size) / trainer.world_size
        self._workers = trainer.world_size
        self._looked = time.perf_counter()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Counts this worker's images."""
        self._workers = trainer.world_size  # without those who are lost
        try:
            self._images += len(images_of(batch))
        except TypeError:
            self._images = math.nan
        self._count_bytes(trainer)
        if time.perf_counter() - self._written > REFRESH_SECONDS:
            self._write(trainer, "running")

    def on_validation_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Counts the seconds from now on as validation. The mean of all workers, which comes before, is training."""
        self._read_clock()
        self._validates = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Counts them as training again, and records the validation."""
        self._read_clock()
        self._validates = False
        if trainer.state.fn != TrainerFn.FITTING:
            return
        if not trainer.sanity_checking:
            self.record(trainer)
            self._write(trainer, "running")
        elif trainer.num_sanity_val_steps == math.inf and not training_batches(trainer):
            self.record(trainer)  # a check of all data scores the untrained model

    def record(self, trainer: Trainer) -> None:
        """Add the logged values to `validations`, with what the training has cost so far."""
        self._read_clock()
        self._count_bytes(trainer)
        clock = find_callback(trainer, EmulatedClock)
        self.validations.append(
            {
                "step": training_batches(trainer),
                "seconds": round(clock.seconds if clock else self._seconds - self._validation_seconds, 3),
                "bytes_sent": round(self.bytes_sent) if _counts_bytes(trainer) else None,
                "distance": getattr(trainer.strategy, "relative_consensus_distance", None),
                "values": self.logged_values(trainer),
            }
        )

    def logged_values(self, trainer: Trainer) -> dict[str, float]:
        """Return the values that `record` keeps."""
        return {name: float(value) for name, value in trainer.callback_metrics.items() if value.numel() == 1}

    def _count_bytes(self, trainer: Trainer) -> None:
        before, self._bytes_counted = self._bytes_counted, getattr(trainer.strategy, "bytes_sent", 0)
        self.bytes_sent += self._bytes_counted - before

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stops the clock and gathers the workers' counts: training is over, everybody meets here."""
        self._read_clock()
        self._looked = None
        totals = getattr(trainer.strategy, "totals", None)
        counts = [float(getattr(totals, name, 0)) for name in COUNTERS]
        self._count_bytes(trainer)
        images, sizes, *columns = gather_rows(trainer, [self._images, self.bytes_sent, *counts]).T.tolist()
        if hasattr(trainer.strategy, "bytes_sent"):
            self._gathered["bytes_sent"] = [*map(round, sizes)]
        # Workers that have finished may exit before this one writes the file.
        self._gathered |= {"workers": len(images), "topology": getattr(trainer.strategy, "topology", None)}
        self._gathered["images"] = sum(images)
        self._gathered["shares"] = [round(its / sum(images), 3) for its in images] if sum(images) > 0 else None
        if totals is not None:
            digits = (3, None, None)  # None: a whole number
            for name, column, n in zip(COUNTERS, columns, digits, strict=True):
                self._gathered[name] = [round(count, n) for count in column]
        if hasattr(trainer.strategy, "gather_events"):
            self._gathered["events"] = trainer.strategy.gather_events()
        self._gathered["extras"] = getattr(trainer.strategy, "extras", None)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Writes the finished run."""
        self._write(trainer, "finished")

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Writes the failed run with what this worker knows; the others may be gone."""
        if trainer.state.fn != TrainerFn.FITTING:
            return
        if self._written:
            with after_failure(f"writing {self.path}"):
                self._write(trainer, "failed", cause_of(exception))
            self._looked, self._validates = None, False  # the next fit may go on from a checkpoint's counts
        else:
            # This process only started the workers (spawn, fork), in which Lightning calls no hook when they fail: what
            # worker 0 wrote while it ran is all there is.
            mark_failed(self.path, cause_of(exception))

    def _read_clock(self) -> None:
        if self._looked is not None:
            now = time.perf_counter()
            self._seconds += now - self._looked
            self._validation_seconds += (now - self._looked) * self._validates
            self._looked = now

    def _write(self, trainer: Trainer, status: str, error: str | None = None) -> None:
        self._written = time.perf_counter()
        if trainer.is_global_zero or getattr(trainer.strategy, "is_open", False):  # then each worker has its own folder
            write_json_atomically(self.path, {"status": status, "error": error, **self.summary(trainer)})

    def summary(self, trainer: Trainer) -> dict[str, Any]:
        """The fields of the file but `status` and `error`, as they are now."""
        self._read_clock()
        strategy: Any = trainer.strategy
        engine = getattr(strategy, "engine", None)
        topology = self._gathered.get("topology", getattr(strategy, "topology", None))
        if topology is not None and self._spectral_gap[0] != tuple(topology.members):
            # Only then: of thousands of workers it takes its time.
            self._spectral_gap = tuple(topology.members), float(topology.spectral_gap())
        compression = getattr(strategy, "compression", None)
        scores, grid, histogram, clock = (
            find_callback(trainer, kind) for kind in (FidelityCallback, SampleGrid, ClassHistogram, EmulatedClock)
        )
        images = self._gathered.get("images", self._images * trainer.world_size)
        training_seconds = self._seconds - self._validation_seconds
        return {
            "workers": self._gathered.get("workers", trainer.world_size),
            "strategy": type(strategy).__name__,
            "members": None if topology is None else list(topology.members),
            "topology": getattr(topology, "name", None),
            "spectral_gap": self._spectral_gap[1],
            **{name: getattr(strategy, name, None) for name in ("rounds", "overlap", "max_delay")},
            "compression": None if compression is None else str(compression),
            "steps": training_batches(trainer),
            "images_seen": images if math.isnan(images) else round(images),
            "seconds": round(self._seconds, 3),
            "validation_seconds": round(self._validation_seconds, 3),
            "images_per_second": round(images / training_seconds, 1) if training_seconds > 0 else None,
            "share_per_worker": self._gathered.get("shares"),
            **{f"{name}_per_worker": self._gathered.get(name) for name in ("bytes_sent", *COUNTERS)},
            "machines": engine.measurements.machines if engine else None,
            "lost_workers": list(getattr(strategy, "lost_workers", ())),
            "events": self._gathered.get("events", [vars(event) for event in getattr(strategy, "events", ())]),
            **{name: getattr(strategy, name, None) for name in ("consensus_distance", "relative_consensus_distance")},
            "features": getattr(scores, "features_name", None),
            "scores_before": getattr(scores, "scores_before", None),
            "scores": getattr(scores, "scores", None),
            "sites_changed": hasattr(strategy, "scored_sites") and strategy.scored_sites.have_changed,
            "scores_lack_site": getattr(find_callback(trainer, BestCheckpoint), "lacks_site", False),
            "best_checkpoint": getattr(find_callback(trainer, BestCheckpoint), "best_model_path", None) or None,
            "last_sample_grid": str(grid.last_path) if grid and grid.last_path else None,
            "file_suffix": getattr(getattr(strategy, "files", None), "suffix", "") or None,
            # Others than the first worker write this file only with `decgan run`.
            "checkpoint_elsewhere": None if trainer.is_global_zero else strategy.checkpoints.elsewhere,
            "data": getattr(histogram, "facts", None),
            "extras": self._gathered.get("extras", getattr(strategy, "extras", None)),
            "network": clock and vars(clock.network) | {"seconds": round(clock.seconds, 3)},
            "validations": self.validations,
            "versions": {"python": platform.python_version()}
            | {package: sys.modules[package].__version__ for package in PACKAGES if package in sys.modules},
        }


def _counts_bytes(trainer: Trainer) -> bool:
    """Whether it is known what a worker sends. Lightning's own DDP does not tell."""
    return hasattr(trainer.strategy, "bytes_sent") or trainer.world_size == 1


def mark_failed(path: Path, error: str) -> None:
    """Makes a summary say that its run failed, if the worker that writes it has not: it may be gone.

    If the file cannot be read or written, as on a full disk, that is only logged.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "summary.json"
        >>> _ = write_json_atomically(path, {"status": "running", "error": None})
        >>> mark_failed(path, "killed")
        >>> json.loads(path.read_text())
        {'status': 'failed', 'error': 'killed'}
    """
    with after_failure(f"writing {path}"):
        summary = json.loads(path.read_text()) if path.is_file() else {"status": "running"}
        if summary["status"] != "failed":
            write_json_atomically(path, summary | {"status": "failed", "error": error})


def cause_of(error: BaseException) -> str:
    r"""An exception in one line, after the one during whose handling it was raised. A worker's comes as a traceback.

    Example:
        >>> cause_of(ValueError("rounds must be >= 1")), cause_of(SystemExit(143)), cause_of(SystemExit(255))
        ('ValueError: rounds must be >= 1', 'ended by SIGTERM', 'SystemExit: 255')
        >>> cause_of(RuntimeError("-- Process 1 terminated:\n  File a.py, line 3\n    sizes['x']\nKeyError: 'x'"))
        "KeyError: 'x'"
    """
    is_sigterm = isinstance(error, SIGTERMException) or getattr(error, "code", None) == 128 + signal.SIGTERM
    if is_sigterm and is_open_run():  # `decgan run` passes Ctrl-C on so
        return "this machine has left the run"
    if isinstance(error, SIGTERMException):
        return "ended by SIGTERM"
    if isinstance(error, SystemExit) and isinstance(error.code, int) and error.code - 128 in list(signal.Signals):
        return f"ended by {signal.Signals(error.code - 128).name}"
    if isinstance(error, SystemExit) and error.code == JOINS_AGAIN:
        return "the others had evicted this worker; it was started again, and goes on in a new folder"
    if isinstance(error, KeyboardInterrupt):
        return "interrupted"
    text = str(error).strip()
    causes = [found[-1] for part in text.split(_DURING) if (found := _RAISED.findall(part))]
    if not causes:
        causes = [f"{type(error).__name__}: {' '.join(text.split())}".removesuffix(": ")]
    if isinstance(error.__context__, Exception) and not error.__suppress_context__:
        causes.insert(0, cause_of(error.__context__))
    return "; and then ".join(dict.fromkeys(causes))
