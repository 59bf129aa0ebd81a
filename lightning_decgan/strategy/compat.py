"""The private parts of Lightning and torch that this package touches, each with a test that fails when they change.

Lightning starts every training batch with a broadcast of a SIGTERM flag to all workers, and sends another from its
signal handler. On a slow network the first costs more than the training step; after a death the second never returns.
Here each worker acts on the signal that it receives itself: the launcher forwards it to all.
"""

from __future__ import annotations

import csv
import math
import os
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch

from lightning_decgan.lightning_api import (
    CSVLogger,
    MisconfigurationException,
    ModelCheckpoint,
    SIGTERMException,
    Timer,
)
from lightning_decgan.peers.backend import reduction
from lightning_decgan.strategy import start
from lightning_decgan.strategy.resume import get_random_state

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_LOOK_SECONDS = 5.0  # between two looks at the clock
_LINE_BYTES = 1 << 20  # more than any line of a log has


def require(owner: Any, *names: str) -> None:
    """Raise an error if Lightning has moved a private part."""
    for name in names:
        if not hasattr(owner, name):
            raise RuntimeError(
                f"this version of Lightning has no {type(owner).__name__}.{name}; install one that lightning_decgan"
                " supports (see its pyproject.toml)"
            )


def _replace(owner: Any, name: str, method: Callable[..., Any], *arguments: Any) -> None:
    """Give this one object another method, which gets the object and these arguments before its own."""
    require(owner, name)
    setattr(owner, name, partial(method, owner, *arguments))


def disarm_world_broadcasts(trainer: Trainer, may_leave: Callable[[], bool] = lambda: False) -> None:
    """Replace Lightning's two SIGTERM broadcasts by local checks, for this trainer only.

    When the signal comes, `may_leave` says whether to end at once, and not after the batch. SLURM's signal to save and
    come back is acted on after the batch too.
    """
    to_do: list[Callable[[], None]] = []

    def save_between_batches(connector: Any, *signal: Any) -> None:
        save = partial(type(connector)._slurm_sigusr_handler_fn, connector, *signal)
        strategy: Any = trainer.strategy
        # Within a batch one may train another player than the next, and whoever waits for all cannot begin to save.
        if trainer.world_size > 1 and (strategy.is_fitting or strategy.collectives.missing):
            to_do.append(save)
        else:
            save()

    def stop_if_terminated(_: Any) -> None:
        if to_do:
            to_do.pop()()
        if trainer.received_sigterm:
            raise SIGTERMException

    def note_sigterm(connector: Any, signum: int, _: FrameType | None) -> None:
        launcher = trainer.strategy.launcher
        if not connector.received_sigterm and launcher is not None:
            launcher.kill(signum)
        connector.received_sigterm = True
        if may_leave():
            raise SIGTERMException

    _replace(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", stop_if_terminated)
    _replace(trainer._signal_connector, "_sigterm_notifier_fn", note_sigterm)
    _replace(trainer._signal_connector, "_slurm_sigusr_handler_fn", save_between_batches)


def wait_for_prepared_data(trainer: Trainer, turn: Callable[[], AbstractContextManager]) -> None:
    """Let the workers wait over their own connections while `prepare_data` runs on one, for this trainer only.

    Lightning would make a gloo group for this one wait, and gloo would open new connections between all workers. This
    worker prepares data within `turn()`.
    """
    module = sys.modules[type(trainer._data_connector).__module__]
    require(module, "_InfiniteBarrier")

    @contextmanager
    def barrier() -> Iterator[None]:
        with turn():
            yield
        trainer.strategy.barrier("prepare_data")

    def prepare_data(connector: Any) -> None:
        with patch.object(module, "_InfiniteBarrier", barrier):
            type(connector).prepare_data(connector)

    _replace(trainer._data_connector, "prepare_data", prepare_data)


def keep_trainer_here(trainer: Trainer) -> None:
    """Let loader processes that are not forked, as with Python 3.14, get the datamodule without its trainer.

    With `collate_fn=self.collate` they get all of it. The trainer's connections and functions cannot be pickled.
    """
    if (datamodule := getattr(trainer, "datamodule", None)) is not None:
        _replace(datamodule, "__getstate__", _without_trainer)


def _without_trainer(datamodule: Any) -> Any:
    cls: Any = type(datamodule)
    state = cls.__getstate__(datamodule)
    if not isinstance(state, dict):  # the user's own
        return state
    return {name: None if name == "trainer" else value for name, value in state.items() if name != "__getstate__"}


def meet_before_saving(trainer: Trainer) -> None:
    """Let all workers meet before `Trainer.save_checkpoint`, for this trainer only.

    MLflow's `autolog`, for one, saves on the main worker alone, by way of the strategy.
    """
    _replace(trainer, "save_checkpoint", _save_together)


def _save_together(trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
    # A hook may save another one meanwhile: after it, this one has its own name again.
    with patch.multiple(trainer.strategy, all_save=False, _offers=[], _dumped=None):
        trainer.strategy.all_save = trainer.strategy.meet_to_save(filepath)
        type(trainer).save_checkpoint(trainer, filepath, *args, **kwargs)


def avoid_inference_mode(trainer: Trainer) -> None:
    """Let evaluations turn off gradients and no more, as Lightning does with gloo, for this trainer only.

    A later `fit` could not write to what inference mode leaves in the module, such as the state of a metric.
    """
    loops: list[Any] = [trainer.validate_loop, trainer.test_loop, trainer.predict_loop]
    for loop in loops:
        require(loop, "inference_mode")
        loop.inference_mode = False


def compare_clocks_seldom(trainer: Trainer) -> None:
    """Let the workers agree every few seconds whether it is time to stop or to save, for this trainer only.

    With `max_time` or `ModelCheckpoint(train_time_interval=...)` Lightning has all workers meet after every batch.
    """
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
    settings = ("_duration" if isinstance(callback, Timer) else "_train_time_interval" for callback in callbacks)
    clocks = [each for each in zip(callbacks, settings, strict=True) if getattr(*each, None) is not None]
    for callback, setting in clocks:
        _replace(callback, "on_train_batch_end", _look_at_clock, setting, callback is clocks[-1][0], [])


def _look_at_clock(
    callback: Any, setting: str, is_last: bool, before: list[float], trainer: Trainer, *args: Any, **kwargs: Any
) -> None:
    strategy: Any = trainer.strategy
    if not hasattr(strategy, "next_look"):  # the callback has another Trainer now
        type(callback).on_train_batch_end(callback, trainer, *args, **kwargs)
        return
    batch = trainer.fit_loop.total_batch_idx
    is_due = batch >= strategy.next_look
    with patch.object(callback, setting, getattr(callback, setting) if is_due else None):
        type(callback).on_train_batch_end(callback, trainer, *args, **kwargs)  # it may have more to do after a batch
    if is_due and is_last:
        now = time.monotonic()
        pace = (batch - before[0]) / (now - before[1]) if before else 0.0
        before[:] = batch, now
        strategy.next_look = batch + strategy.broadcast(max(1, int(pace * _LOOK_SECONDS)))


def look_for_checkpoints_locally(trainer: Trainer) -> None:
    """Let each worker look by itself whether a checkpoint's name is taken; all agree on a name when they save it."""
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, ModelCheckpoint):
            require(callback, "_fs")
            _replace(callback, "file_exists", _is_there)
            _replace(callback, "_link_checkpoint", _link_together)


def _link_together(callback: Any, trainer: Any, *paths: str) -> None:
    trainer.strategy.barrier()  # all have looked whether the name is taken
    if hasattr(trainer.strategy, "checkpoints"):  # else the callback has another Trainer now
        trainer.strategy.checkpoints.finish()  # a power cut must not leave a link to an empty file
    type(callback)._link_checkpoint(trainer, *paths)


def _is_there(callback: ModelCheckpoint, path: str, _: Trainer) -> bool:
    # Another machine may not see the file, but all must count as many checkpoints.
    return path in callback.best_k_models or bool(callback._fs.exists(path))


def reduce_logged_values_at_once(trainer: Trainer) -> None:
    """Let the workers meet once for all values that were logged with `sync_dist=True`, for this trainer only.

    Lightning reduces each value, and the number of samples behind it, on its own: on a far network two logged metrics
    would cost four latencies. At each step a worker logs its own value, or all would wait for each other every time.
    """
    loop = trainer.fit_loop.epoch_loop
    _replace(loop._results, "log", _log, trainer)
    for results in (loop._results, loop.val_loop._results, trainer.validate_loop._results, trainer.test_loop._results):
        require(results, "valid_items")
        _replace(results, "metrics", _metrics, trainer.strategy, False)

    def epoch_end_reached(connector: Any) -> None:
        type(connector).epoch_end_reached(connector)
        # In the hooks that follow, the main worker alone may ask for them, to show or to print them.
        _metrics(trainer._results, trainer.strategy, at_once=True, on_step=False)

    _replace(trainer._logger_connector, "epoch_end_reached", epoch_end_reached)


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


def make_loaders_locally(trainer: Trainer) -> None:
    """Let each worker make the loaders of `fit` without the others, for this trainer only.

    Lightning has all workers meet for it. But when workers are lost or join, one may share the data out again before a
    validation, and another after it. Lightning also makes the validation loaders only once, and would leave out the
    images of a worker that is lost later.
    """
    for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop):
        require(loop, "_combined_loader")
        _replace(loop, "setup_data", _setup_data, loop is trainer.fit_loop)
    _replace(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", _begin_validation)


def _begin_validation(loop: Any) -> None:
    # Or what hooks choose at random would be the same each time, as the random state is put back afterwards. Not later:
    # they may seed it themselves.
    start.draw_own_random_numbers(loop.trainer.strategy.global_rank, loop.trainer.fit_loop.total_batch_idx + 1)
    type(loop).on_run_start(loop)


def _setup_data(loop: Any, is_training: bool) -> None:
    trainer, strategy = loop.trainer, loop.trainer.strategy
    if is_training:
        if strategy.epochs is not None and math.isinf(strategy.epochs.length):
            strategy.barrier()  # streams end together only if all share them out among the same workers
        is_outdated, strategy.training_data_is_outdated = strategy.training_data_is_outdated, False
    else:
        strategy.random_state = get_random_state()  # put back after the evaluation that begins here
        strategy.finish_late_exchange()  # now: hooks may put other weights in place, such as a moving average
        is_outdated, strategy.validation_data_is_outdated = strategy.validation_data_is_outdated, False
    if is_outdated:
        loop._combined_loader = None
    has_new_share = is_training and (loop._combined_loader is None or loop._should_reload_train_dl)
    if has_new_share:
        strategy.forget_loaders()
    # Where only some workers make loaders anew, user code cannot wait for the others either.
    strategy.is_without_collectives = is_outdated or strategy.is_open
    try:
        _make_loaders(loop, "limit_train_batches" if is_training else "limit_val_batches")
    except ValueError:
        # Whoever is about to join may have larger batches than the others.
        is_later_epoch = is_training and strategy.is_open and (trainer.current_epoch or strategy.is_outside)
        # Now that more workers share the data, an epoch may have fewer batches than `val_check_interval`.
        if not is_later_epoch or not 0 < loop.max_batches < trainer.val_check_interval:
            raise
        trainer.val_check_batch = loop.max_batches
    finally:
        strategy.is_without_collectives = False
    if not is_training:
        # Only at first: after a loss, some make loaders anew and others do not. Nobody waits in a local evaluation.
        is_first = strategy.evaluate != "local" and not strategy.is_open and not trainer.global_step
        if is_first and strategy.reduce_boolean_decision(not loop.skip, all=False) and loop.skip:
            raise RuntimeError("this worker has no batch to validate on, and each needs one: its loader is empty")
        return
    is_empty = not loop.max_batches and trainer.limit_train_batches
    if is_empty and strategy.world_size > 1 and not strategy.is_open:  # the others would wait for it
        raise RuntimeError("this worker has no batch to train on, and each needs one: its training loader is empty")
    if strategy.epochs is not None:
        strategy.epochs.begin_epoch(has_new_share)


def _make_loaders(loop: Any, limit: str) -> None:
    try:
        type(loop).setup_data(loop)
    except MisconfigurationException as error:
        if not loop.trainer.strategy.is_open or " < 1. " not in str(error):
            raise
        # Now that more workers share the data, a part of it, as by `limit_val_batches=0.1`, may be less than a batch.
        loop._combined_loader = None
        with patch.object(loop.trainer, limit, 1):
            type(loop).setup_data(loop)


def set_epoch(trainer: Trainer, batches: float) -> None:
    """Let the epoch that goes on have so many batches, and its validations where they belong then."""
    loop, interval = trainer.fit_loop, trainer.val_check_interval
    require(loop, "_data_fetcher")
    if batches != loop.max_batches and math.isfinite(batches):
        if isinstance(interval, float):
            trainer.val_check_batch = max(1, int(batches * interval))
        elif isinstance(interval, int) and trainer.check_val_every_n_epoch is not None:  # else epochs do not count
            trainer.val_check_batch = min(interval, batches)
    loop.max_batches, fetcher = batches, loop._data_fetcher
    if fetcher is not None and fetcher.length is not None:
        fetcher.length = int(batches)
        fetcher.done = fetcher.fetched >= fetcher.length


def repeat_data(trainer: Trainer) -> None:
    """Let this worker's training data begin again if it ends before the epoch that goes on."""

    def again_and_again(loader: Any) -> Iterator[Any]:
        while batch := next(loader, None) or next(iter(loader), None):
            yield batch

    fetcher = trainer.fit_loop._data_fetcher
    if fetcher is not None and fetcher.length is not None and fetcher.iterator is fetcher.combined_loader:
        fetcher.iterator = again_and_again(fetcher.combined_loader)


def validate_equally_often(trainer: Trainer) -> bool:
    """Let workers validate equally often in an epoch; returns whether their numbers of batches differ. A collective."""
    own = trainer.fit_loop.max_batches
    everybodys: Any = trainer.strategy.gather_values([own, trainer.val_check_batch])  # type: ignore[attr-defined]
    if any(float("inf") in its for its in everybodys):  # of a stream nobody knows the end
        return True
    often = {batches // every for batches, every in everybodys}
    if len(often) > 1 and trainer.enable_validation and trainer.check_val_every_n_epoch is not None:
        fits = (n for n in range(min(often), 0, -1) if all(batches // (batches // n) == n for batches, _ in everybodys))
        trainer.val_check_batch = own // next(fits)
    return len({batches for batches, _ in everybodys}) > 1


def load_what_others_load(trainer: Trainer) -> None:
    """Let a worker that finds no `"last"` checkpoint on its machine's disk load that of the others; a collective."""

    def resume_start(connector: Any, path: Any = None, *args: Any, **kwargs: Any) -> None:
        strategy: Any = trainer.strategy
        if strategy.is_outside and strategy.is_fitting:
            return  # it joins a run, and gets a copy from the others
        for its, folders in strategy.gather_values([path and str(path), strategy.checkpoints.own_folders()]):
            if its and not path:
                path, strategy.checkpoints.folders = its, folders  # by which it is found on this machine
        type(connector).resume_start(connector, path, *args, **kwargs)

    _replace(trainer._checkpoint_connector, "resume_start", resume_start)


def is_before_meeting(trainer: Trainer) -> bool:
    """Whether a validation follows this batch, or the end of an epoch at which callbacks may save."""
    loop = trainer.fit_loop
    if loop._data_fetcher is None:  # a step outside of the loop
        return False
    may_save = trainer.is_last_batch and bool(trainer.checkpoint_callbacks)
    return may_save or loop.epoch_loop._should_check_val_fx(loop._data_fetcher)


def average_before_last_hooks(trainer: Trainer) -> None:
    """Let the workers meet before the hooks `on_train_end`, in which users save their model, for this trainer only."""

    def on_run_end(loop: Any) -> None:
        loop.trainer.strategy.meet_at_the_end()
        type(loop).on_run_end(loop)

    _replace(trainer.fit_loop, "on_run_end", on_run_end)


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
