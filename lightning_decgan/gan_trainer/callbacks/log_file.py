"""Fills a run's `train.log` with the steps, the scores and the warnings of all its processes.

Hydra opens the file, and only in the process that it runs in. The terminal shows steps and warnings in other ways, so
they are written to the file alone.
"""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.core.utils import configure_log
from omegaconf import OmegaConf

from lightning_decgan.callbacks.batches import find_callback, training_batches
from lightning_decgan.callbacks.fidelity import FidelityCallback
from lightning_decgan.compat.lightning_api import PACKAGE, Callback, LightningModule, Trainer
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.strategy import internals
from lightning_decgan.utils.temporary import changed
from lightning_decgan.utils.terminal import LINE_SECONDS, log_detail

_HYDRA_FORMAT = "[%(asctime)s][%(name)s][%(levelname)s] - %(message)s"


class LogFile(Callback):
    """Logs the losses every ten seconds and the scores of each validation, and opens the log in spawned workers."""

    own_attributes = ("_job_logging", "_logged_at")

    def __init__(self) -> None:
        super().__init__()
        self._job_logging: Any = None
        hydra: Any = HydraConfig.get() if HydraConfig.initialized() else None
        if hydra and OmegaConf.select(hydra, "runtime.output_dir"):  # only a job has a folder
            self._job_logging = OmegaConf.to_container(hydra.job_logging, resolve=True)
        self._logged_at = time.perf_counter()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Set logging up as in the parent process. A forked worker has inherited that."""
        if self._job_logging and not HydraConfig.initialized():
            configure_log(OmegaConf.create(self._job_logging))
            tidy_terminal()
            logging.raiseExceptions = False
            warnings.showwarning = _also_to_file(warnings.showwarning)

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Log the losses, if it is time."""
        if time.perf_counter() - self._logged_at > LINE_SECONDS:
            self._log(trainer, _losses(trainer))

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Log the losses and the new scores."""
        history = getattr(find_callback(trainer, FidelityCallback), "history", None) or [{}]
        scores = dict(history[-1])
        is_new = scores.pop("step", None) == training_batches(trainer)
        self._log(trainer, _losses(trainer) | (scores if is_new else {}))

    def _log(self, trainer: Trainer, values: Mapping[str, float]) -> None:
        self._logged_at = time.perf_counter()
        if values and (trainer.is_global_zero or is_open_run()):  # with `decgan run` each worker has its own folder
            text = ", ".join(f"{name}={value:.4g}" for name, value in values.items())
            log_detail(f"step {training_batches(trainer)}: {text}")


def _losses(trainer: Trainer) -> dict[str, float]:
    """Return what the module has logged for the progress bar."""
    shown, _ = internals.last_logged(trainer)
    return {name: value for name, value in shown.items() if isinstance(value, int | float) and "/" not in name}


@contextmanager
def warnings_in_file() -> Iterator[None]:
    """Copy Python's warnings into the log file, also those of workers that are forked within the block."""
    with changed(warnings, showwarning=_also_to_file(warnings.showwarning)):
        yield


def _also_to_file(show: Any) -> Any:
    def show_and_write(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> None:
        log_detail(f"{category.__name__}: {message}", logging.WARNING)
        show(message, category, *args, **kwargs)

    return show_and_write


def tidy_terminal() -> None:
    """Drop Lightning's notes and advertisements, and show Hydra's long prefix only before warnings and errors."""
    lightning, root = logging.getLogger(PACKAGE), logging.getLogger()
    lightning.setLevel(logging.WARNING)
    if root.hasHandlers():  # then Lightning's warnings reach the file too
        lightning.handlers.clear()
        lightning.propagate = True
    for handler in root.handlers:
        if handler.name == "console" and getattr(handler.formatter, "_fmt", None) == _HYDRA_FORMAT:
            handler.setFormatter(_PlainProgress(_HYDRA_FORMAT))


class _PlainProgress(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return record.getMessage() if record.levelno == logging.INFO else super().format(record)
