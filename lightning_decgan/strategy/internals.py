"""Reads and sets the private state of Lightning's loops and callbacks. `replaced_methods.py` replaces their methods."""

from __future__ import annotations

import math
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from torch.nn import Module

from lightning_decgan.compat.lightning_api import (
    PACKAGE,
    AsyncCheckpointIO,
    Checkpoint,
    EarlyStopping,
    LearningRateMonitor,
    Timer,
)
from lightning_decgan.utils.temporary import changed

if TYPE_CHECKING:
    from lightning_decgan.compat.lightning_api import Trainer

_NO_SCORES = (
    None,
    "step",
    "epoch",
)  # a ModelCheckpoint that monitors one of these keeps the latest checkpoints
_SCORE_IN_NAME = re.compile(r"\{(?!(epoch|step)[:}])")

REST_KEY = "gossip_rest_of_epoch"
"""The checkpoint key for the samples that are left in the checkpoint's epoch."""

SAVER_STATE = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""The attributes that a ModelCheckpoint's decisions depend on and that its `state_dict` leaves out."""


def stop_and_save_callbacks(trainer: Any) -> list[Any]:
    """Return the callbacks that decide when to save and when to stop."""
    return [callback for callback in trainer.callbacks if isinstance(callback, Checkpoint | EarlyStopping | Timer)]


def savers_by_score(trainer: Any) -> list[Any]:
    """Return the callbacks that choose checkpoints by a logged value."""
    savers = (each for each in trainer.checkpoint_callbacks if getattr(each, "save_top_k", 1))
    return [saver for saver in savers if getattr(saver, "monitor", None) not in _NO_SCORES]


def files_by_score(trainer: Any) -> bool:
    """Whether a checkpoint callback has been given a logged value to monitor, or to put into its file names."""
    names = (getattr(saver, "filename", None) or "" for saver in trainer.checkpoint_callbacks)
    return bool(savers_by_score(trainer)) or any(map(_SCORE_IN_NAME.search, names))


def pass_over_step(saver: Any, trainer: Any) -> None:
    """Make a `ModelCheckpoint` save nothing more at this step."""
    saver._last_global_step_saved = trainer.global_step


def time_limit_of(callback: Any) -> str | None:
    """Return the name of the attribute that holds a callback's time limit, or None if no limit is set."""
    return next((name for name in ("_duration", "_train_time_interval") if getattr(callback, name, None)), None)


def seconds_left(trainer: Any) -> float:
    """Return the seconds until the next callback saves or stops because of its time limit."""
    left = [math.inf]
    for callback in filter(time_limit_of, stop_and_save_callbacks(trainer)):
        if isinstance(callback, Timer):
            left.append(callback.time_remaining() or 0.0)
        else:
            # Lightning records this time with `monotonic`, whose origin differs from `perf_counter`'s on some systems.
            last_checked = getattr(callback, "_last_time_checked", None) or -math.inf
            passed = time.monotonic() - last_checked
            left.append(callback._train_time_interval.total_seconds() - passed)
    return min(left)


def averaged_modules(trainer: Any) -> list[Any]:
    """Return the LightningModule, followed by the averaged copies that `WeightAveraging` callbacks keep of it."""
    averages = (getattr(callback, "_average_model", None) for callback in trainer.callbacks)
    return [trainer.lightning_module, *(module for module in averages if module is not None)]


def all_layers(trainer: Any) -> list[Module]:
    """Return the layers and metrics of the LightningModule, and those in the attributes of the callbacks."""
    held = (value for callback in trainer.callbacks for value in vars(callback).values() if isinstance(value, Module))
    return [layer for module in (trainer.lightning_module, *held) for layer in module.modules()]


# ---- counters ----


def logging_step(trainer: Trainer) -> int:
    """Return the step under which Lightning logs the current batch."""
    return trainer.fit_loop.epoch_loop._batches_that_stepped


def read_counts(trainer: Trainer) -> list[int]:
    """Return the numbers of batches, optimizer steps and logging steps so far."""
    loop = trainer.fit_loop.epoch_loop
    return [loop.batch_progress.total.ready, trainer.global_step, logging_step(trainer)]


def set_counts(trainer: Any, batch: int, is_last: bool, counts: Any) -> None:
    """Set Lightning's counters to their values after `batch` of this epoch; `counts` comes from `read_counts`."""
    loop = trainer.fit_loop.epoch_loop
    batches, steps, loop._batches_that_stepped = counts
    if trainer.lightning_module.automatic_optimization:
        step_progress = loop.automatic_optimization.optim_progress.optimizer.step
    else:
        step_progress = loop.manual_optimization.optim_step_progress
    for tracker, count in (
        (loop.batch_progress.total, batches),
        (loop.batch_progress.current, batch),
        (step_progress.total, steps),
    ):
        _set_tracker(tracker, count)
    loop.batch_progress.is_last_batch = is_last


def set_global_step(trainer: Any, steps: int) -> None:
    """Set `trainer.global_step` of a module with manual optimization."""
    _set_tracker(trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total, steps)


def _set_tracker(tracker: Any, count: int) -> None:
    """Set all counters of one of Lightning's progress trackers (`ready`, `completed` and so on) to `count`."""
    vars(tracker).update(dict.fromkeys(vars(tracker), count))


def set_epoch(trainer: Trainer, epoch: int) -> None:
    """Set Lightning's epoch counters to their values at the start of `epoch`."""
    for tracker in (trainer.fit_loop.epoch_progress.total, trainer.fit_loop.epoch_progress.current):
        _set_tracker(tracker, epoch)


def in_epoch(trainer: Trainer, epoch: int) -> AbstractContextManager[None]:
    """Make `trainer.current_epoch` return `epoch` within the block."""
    return changed(trainer.fit_loop.epoch_progress.current, processed=epoch, completed=epoch)


def batches_done(trainer: Trainer) -> int:
    """Return how many batches of the current epoch Lightning has begun; between batches, all of them are done."""
    return trainer.fit_loop.epoch_loop.batch_progress.current.ready


def set_length(trainer: Any, batches: float, keeps_validations: bool = False) -> None:
    """Set the number of batches in the epoch, and adjust the validation interval to it.

    Args:
        trainer: the Trainer whose epoch is changed.
        batches: the new number of batches.
        keeps_validations: matters only if `val_check_interval` is a fraction below 1. If true, the number of batches
            between validations stays as it is once the epoch has reached the old or the new number, whichever is
            smaller.
    """
    interval = trainer.val_check_interval
    trainer.fit_loop.max_batches = batches
    if isinstance(interval, float):
        every = max(1, int(batches * interval)) if math.isfinite(batches) else batches
        if not keeps_validations or interval == 1.0 or batches_done(trainer) < min(every, trainer.val_check_batch):
            trainer.val_check_batch = every
    elif trainer.check_val_every_n_epoch is not None:  # otherwise the interval counts batches across epochs
        trainer.val_check_batch = min(interval, batches)


def is_ending(trainer: Trainer) -> bool:
    """Whether the training ends after the current batch."""
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs and trainer.is_last_batch
    return (trainer.should_stop and may_stop(trainer)) or is_last_epoch or 0 <= trainer.max_steps <= trainer.global_step


def complete_saved_batch(trainer: Any) -> None:
    """Count as completed the batch at whose end the resumed checkpoint was saved.

    Lightning before 2.5 would train that batch again.
    """
    loop = trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.current
    if not hasattr(loop, "restarted_on_train_batch_end") and loop.restarting and batches.completed < batches.processed:
        loop.batch_progress.increment_completed()


def is_resumed_epoch_over(trainer: Trainer) -> bool:
    """Whether the resumed epoch has no batches left, but Lightning (before 2.5) would add one to it."""
    loop = trainer.fit_loop.epoch_loop
    is_past_end = loop.restarting and loop.batch_progress.is_last_batch and not is_validation_due(trainer)
    return is_past_end and not hasattr(loop, "restarted_on_train_batch_end")


def is_resuming(trainer: Trainer) -> bool:
    """Whether the epoch loop has yet to go on from the place at which a checkpoint was saved."""
    return trainer.fit_loop.epoch_loop.restarting


def resumes_validation(trainer: Any) -> bool:
    """Whether the epoch loop's next `advance` trains nothing, as a validation follows the resumed checkpoint's batch.

    If not, `advance` trains a batch even if the validation interval changes before that.
    """
    loop = trainer.fit_loop.epoch_loop
    if loop.restarting and not is_validation_due(trainer):
        loop.restarting = False
    if not loop.restarting:
        return False
    # Since 2.5, Lightning may instead count that validation as done.
    return getattr(loop, "restarted_on_last", True) or loop.val_loop.restarted_mid_evaluation


def call_hook(trainer: Trainer, name: str) -> None:
    """Call a hook without arguments on the callbacks and the module, as the loops do."""
    call = sys.modules[f"{PACKAGE}.trainer.call"]
    call._call_callback_hooks(trainer, name)
    call._call_lightning_module_hook(trainer, name)


def is_validation_due(trainer: Trainer) -> bool:
    """Whether a validation follows the current batch."""
    return trainer.fit_loop.epoch_loop._should_check_val_fx(fetcher(trainer))


def may_stop(trainer: Trainer) -> bool:
    """Whether `min_epochs` and `min_steps` are reached."""
    return trainer.fit_loop._can_stop_early


# ---- data ----


def fetcher(trainer: Trainer) -> Any:
    """Return the data fetcher from which the loop takes training batches."""
    return trainer.fit_loop._data_fetcher


def only_accumulates(trainer: Any) -> bool:
    """Whether the optimizer will not step in this batch, because Lightning accumulates its gradients."""
    return bool(trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


def takes_batches_itself(trainer: Trainer) -> bool:
    """Whether the module has `training_step(dataloader_iter)`, and takes as many batches as it likes."""
    return hasattr(fetcher(trainer), "iterator_wrapper")


def fetch_anew(trainer: Trainer, is_endless: bool) -> None:
    """Begin a new iteration of the training loaders.

    With `is_endless`, the fetcher does not stop at the loaders' declared length if they yield more batches.
    """
    iter(fetcher(trainer))
    if is_endless and not takes_batches_itself(trainer):
        fetcher(trainer).length = sys.maxsize


def uncount_fetched(trainer: Trainer, batches: int) -> None:
    """Take batches off the count by which the fetcher finds the end of the loaders."""
    fetcher(trainer).fetched -= batches


def validation_loop(trainer: Trainer) -> Any:
    """Return the validation loop that runs inside `fit`."""
    return trainer.fit_loop.epoch_loop.val_loop


def loaders_and_batches(loop: Any) -> tuple[list[Any], list[Any]]:
    """Return a validation loop's loaders, and the loop's own (mutable) list of how many batches it takes from each."""
    is_sequential = loop._combined_loader is not None and loop._combined_loader._mode == "sequential"
    loaders = loop._combined_loader.flattened if is_sequential else []
    return loaders, loop._max_batches


def loaded_in(trainer: Trainer) -> float:
    """Return the epoch in which Lightning last created the training loaders."""
    return trainer.fit_loop._last_train_dl_reload_epoch


def load_as_in_epoch(trainer: Any, epoch: int) -> None:
    """Bring the training loaders to the state of a worker that last reloaded them in `epoch`."""
    if trainer.reload_dataloaders_every_n_epochs and loaded_in(trainer) != epoch:
        with in_epoch(trainer, epoch):
            make_loaders(trainer.fit_loop, anew=True)
    trainer.fit_loop._last_train_dl_reload_epoch = epoch


def remake_training_loaders(trainer: Trainer) -> None:
    """Recreate the training loaders as of the epoch of their last reload, so all workers reload in the same epochs."""
    with in_epoch(trainer, int(loaded_in(trainer))), changed(trainer.fit_loop, _last_train_dl_reload_epoch=-math.inf):
        make_loaders(trainer.fit_loop, anew=True)


def make_loaders(loop: Any, anew: bool) -> None:
    """Make a training or validation loop create its loaders: always with `anew`, otherwise only if they are due."""
    if anew and loop._combined_loader is not None:
        for loader in loop._combined_loader.flattened:
            if getattr(loader, "persistent_workers", False):
                loader._iterator = None  # its worker processes still have the old rank
        loop._combined_loader = None
    loop.setup_data()


def avoid_inference_mode(trainer: Any) -> None:
    """Make evaluations use `no_grad` instead of inference mode, as Lightning does with gloo.

    A later `fit` could not write to the tensors that inference mode leaves in the module, such as a metric's state.
    """
    for loop in (trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
        loop.inference_mode = False


# ---- logged values and checkpoints ----


def uncomputed_values(trainer: Trainer, only_at_end: bool) -> Iterator[tuple[str, Any]]:
    """Yield the key and the metric of each value that was logged with `on_epoch` and has not been computed yet.

    With `only_at_end`, yield nothing until the loop has finished its last batch.
    """
    if trainer._results is None:
        return
    if only_at_end and is_in_batch(trainer):
        return
    for key, metric in trainer._results.items():
        if metric.meta.on_epoch and not metric.has_reset and metric._computed is None:
            yield key, metric


def is_in_batch(trainer: Trainer) -> bool:
    """Whether what Lightning logs now are the values of a step, and not those of an epoch."""
    return trainer._logger_connector._first_loop_iter is not None


def values_of_step(trainer: Any) -> Iterator[tuple[str, Any]]:
    """Yield the metric of each number that is logged with `on_step`, and the name under which loggers get it."""
    for metric in (trainer._results or {}).values():
        if metric.is_tensor and metric.meta.on_step:
            _, name = trainer._results._forked_name(metric, on_step=True)
            yield name, metric


def epochs_done(trainer: Trainer) -> float:
    """Return the epochs done, including a fraction of the current one.

    This bypasses `watch_length`, so it does not count as the user's code reading the length of the epoch.
    """
    batches = trainer.fit_loop.epoch_loop.batch_progress.current.completed
    length = vars(trainer.fit_loop)["max_batches"]
    return trainer.current_epoch + float(min(batches / max(length, 1), 1))


def last_logged(trainer: Trainer) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the progress bar's metrics and the callback metrics, without any collective.

    Lightning's public properties may reduce these values among the workers.
    """
    connector = trainer._logger_connector
    return connector._progress_bar_metrics, dict(dict.items(connector._callback_metrics))


def logs_learning_rates(trainer: Any) -> bool:
    """Whether there is a `LearningRateMonitor`, and this batch is one that Lightning logs."""
    has_monitor = any(isinstance(callback, LearningRateMonitor) for callback in trainer.callbacks)
    return has_monitor and bool(trainer._logger_connector.should_update_logs)


def logs_epochs(trainer: Trainer) -> bool:
    """Whether the training logs any value for a whole epoch."""
    return any(metric.meta.on_epoch for metric in trainer.fit_loop.epoch_loop._results.values())


def forget_logged_values(trainer: Trainer) -> None:
    """Drop what the training has logged for this epoch."""
    trainer.fit_loop.epoch_loop._results.reset()


def set_computed(metric: Any, value: Any) -> None:
    """Store `value` as the computed result of a logged metric, so that Lightning does not compute it."""
    metric._computed = value


def dump_checkpoint(trainer: Trainer) -> dict[str, Any]:
    """Return the dictionary that `save_checkpoint` would save."""
    return trainer._checkpoint_connector.dump_checkpoint(weights_only=False)


def load_checkpoint(trainer: Trainer, checkpoint: dict[str, Any], before_optimizers: Callable[[], None]) -> None:
    """Load everything from a checkpoint except the loops' counters and the learning rate schedulers."""
    connector = trainer._checkpoint_connector
    connector._loaded_checkpoint = checkpoint
    connector.restore_datamodule()
    connector.restore_model()
    connector.restore_callbacks()
    before_optimizers()
    connector.restore_precision_plugin_state()
    connector.restore_optimizers()
    connector._loaded_checkpoint = {}


def wait_until_written(plugin: Any) -> None:
    """Wait until an `AsyncCheckpointIO` has written all it was given, and raise its error if it had one.

    Other plugins write synchronously, so there is nothing to wait for.
    """
    if isinstance(plugin, AsyncCheckpointIO) and plugin._executor is not None:
        plugin._executor.submit(bool).result()  # an empty task, which its single thread runs after all earlier ones
        if plugin._error is not None:
            raise plugin._error
