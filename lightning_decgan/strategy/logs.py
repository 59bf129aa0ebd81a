"""What is logged: values are reduced in one meeting, and another worker can go on in the files of a lost one."""

from __future__ import annotations

import csv
import os
import warnings
from typing import TYPE_CHECKING, Any

import torch

from lightning_decgan.lightning_api import CSVLogger
from lightning_decgan.peers.backend import reduction
from lightning_decgan.strategy.compat import replace_method, require

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_LINE_BYTES = 1 << 20  # more than any line of a log has


def reduce_logged_values_at_once(trainer: Trainer) -> None:
    """Let the workers meet once for all values that were logged with `sync_dist=True`, for this trainer only.

    Lightning reduces each value, and the number of samples behind it, on its own: on a far network two logged metrics
    would cost four latencies. At each step a worker logs its own value, or all would wait for each other every time.
    """
    loop = trainer.fit_loop.epoch_loop
    replace_method(loop._results, "log", _log, trainer)
    for results in (loop._results, loop.val_loop._results, trainer.validate_loop._results, trainer.test_loop._results):
        require(results, "valid_items")
        replace_method(results, "metrics", _metrics, trainer.strategy, False)

    def epoch_end_reached(connector: Any) -> None:
        type(connector).epoch_end_reached(connector)
        # In the hooks that follow, the main worker alone may ask for them, to show or to print them.
        _metrics(trainer._results, trainer.strategy, at_once=True, on_step=False)

    replace_method(trainer._logger_connector, "epoch_end_reached", epoch_end_reached)


def _log(results: Any, trainer: Any, fx: str, name: str, *args: Any, **settings: Any) -> None:
    """`_ResultCollection.log` without a function that reduces values of a step; `_metrics` does those of an epoch."""
    # What callbacks and schedules go by must be the same on all workers.
    monitors = [getattr(judge, "monitor", None) for judge in (*trainer.callbacks, *trainer.lr_scheduler_configs)]
    monitored = {name for its in monitors for name in (its if isinstance(its, list | tuple | set | dict) else [its])}
    if settings.get("sync_dist_group") is None and not monitored & {name, f"{name}_step"}:
        settings["sync_dist_fn"] = None
    if (key := f"{fx}.{name}") in results and results[key].has_reset:  # it is of an earlier epoch
        del results[key]  # what is monitored may have changed
    type(results).log(results, fx, name, *args, **settings)


def _metrics(results: Any, strategy: Any, at_once: bool, on_step: bool) -> Any:
    """`_ResultCollection.metrics`, after one reduction of all that it needs.

    Between the hooks at the end of an epoch it is not `at_once`: the main worker may ask earlier than the others. Then
    only what all have logged so far is reduced, and the rest when they ask again.
    """
    due = {} if on_step else {key: metric for key, metric in results.valid_items() if _is_due(metric, strategy)}
    while due:
        due = _reduce(due, strategy, at_once)
    return type(results).metrics(results, on_step)


def _is_due(metric: Any, strategy: Any) -> bool:
    sync = metric.meta.sync
    if sync.rank_zero_only or not metric.meta.on_epoch or metric._computed is not None:
        return False
    return not metric.is_tensor or (sync.fn in (None, strategy.reduce) and sync.should and sync.group is None)


def _reduce(metrics: dict[str, Any], strategy: Any, at_once: bool) -> dict[str, Any]:
    """Reduce all of them, or what everybody has; returns the rest."""
    parts = ("value", "cumulated_batch_size")  # the second only of a mean
    own = {key: [float(getattr(m, part, 1)) for part in parts] if m.is_tensor else [] for key, m in metrics.items()}
    everybodys = strategy.gather_values(own)
    common = [key for key in sorted(metrics) if at_once or all(key in its for its in everybodys)] or sorted(metrics)
    for key, metric in ((key, metrics[key]) for key in common if metrics[key].is_tensor):
        # A worker that has just joined may have logged other things.
        values, samples = torch.tensor([its[key] for its in everybodys if key in its], dtype=torch.float64).T
        meta = metric.meta
        computed = values.sum() / samples.sum() if meta.is_mean_reduction else reduction(meta.sync.op)(values)
        metric._computed = computed.to(metric.value)
    for key in common:
        if not metrics[key].is_tensor:
            metrics[key].compute()  # torchmetrics gathers by itself, and must know before who is lost
    return {key: metric for key, metric in metrics.items() if key not in common}


def agree_on_log_versions(trainer: Trainer) -> None:
    """Give all workers' loggers the version (folder) of worker 0's, so that another can take over; a collective."""
    own = [logger.version if hasattr(logger, "_version") else None for logger in trainer.loggers]
    versions = trainer.strategy.broadcast([v if isinstance(v, int | str) else None for v in own])
    for logger, version in zip(trainer.loggers, versions, strict=False):
        if version is not None:
            logger._version = version  # type: ignore[attr-defined]


def follow_logs(trainer: Trainer) -> None:
    """Let this process, and workers that it starts later, go on in the files of the workers that have ended."""
    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger):
            logger._experiment = None  # what it had yet to write, the main worker has written
    continue_logs(trainer, "", "")


def continue_logs(trainer: Trainer, old: str, new: str) -> None:
    """Go on in the log files of the last main worker; if their names ended with `old`, they end with `new` now."""
    for logger in list[Any](trainer.loggers):
        if "_version" in vars(logger):  # that of fast_dev_run has any attribute one asks for, and must keep its writer
            if getattr(logger, "_experiment", None) is not None:
                logger.finalize("success")  # it was the main worker before, and its files may have grown meanwhile
                logger._experiment = None
            if old or new:
                version = logger.version if isinstance(logger.version, str) else f"version_{logger.version}"
                logger._version = version.removesuffix(old) + new
        if isinstance(logger, CSVLogger) and os.path.isdir(folder := os.path.expanduser(logger.log_dir)):
            # Lightning's writer removes the file that it finds, which after weeks has millions of rows: put it aside.
            path = os.path.join(folder, "metrics.csv")
            aside = f"{path}.before"
            if os.path.isfile(path):
                os.replace(path, aside)
            with warnings.catch_warnings(action="ignore"):  # that the file will be removed
                writer = logger.experiment
            if os.path.isfile(aside):
                os.replace(aside, path)
                with open(path, "rb+") as whole:
                    begin = max(os.path.getsize(path) - _LINE_BYTES, 0)
                    whole.seek(begin)
                    whole.truncate(begin + whole.read().rfind(b"\n") + 1)  # the last line may be half written
                with open(path, newline="") as file:
                    writer.metrics_keys = next(csv.reader(file), [])
