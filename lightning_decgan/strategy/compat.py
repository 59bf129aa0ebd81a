"""Where Lightning would have all workers meet, and what happens instead; `loaders.py` and `logs.py` have more of it.

These are private parts of Lightning, each with a test that fails when they change.

Lightning starts every training batch with a broadcast of a SIGTERM flag to all workers, and sends another from its
signal handler. On a slow network the first costs more than the training step; after a death the second never returns.
Here each worker acts on the signal that it receives itself: the launcher forwards it to all.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from lightning_decgan.lightning_api import ModelCheckpoint, SIGTERMException, Timer

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_LOOK_SECONDS = 5.0  # between two looks at the clock


def require(owner: Any, *names: str) -> None:
    """Raise an error if Lightning has moved a private part."""
    for name in names:
        if not hasattr(owner, name):
            raise RuntimeError(
                f"this version of Lightning has no {type(owner).__name__}.{name}; install one that lightning_decgan"
                " supports (see its pyproject.toml)"
            )


def replace_method(owner: Any, name: str, method: Callable[..., Any], *arguments: Any) -> None:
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

    replace_method(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", stop_if_terminated)
    replace_method(trainer._signal_connector, "_sigterm_notifier_fn", note_sigterm)
    replace_method(trainer._signal_connector, "_slurm_sigusr_handler_fn", save_between_batches)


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

    replace_method(trainer._data_connector, "prepare_data", prepare_data)


def meet_before_saving(trainer: Trainer) -> None:
    """Let all workers meet before `Trainer.save_checkpoint`, for this trainer only.

    MLflow's `autolog`, for one, saves on the main worker alone, by way of the strategy.
    """
    replace_method(trainer, "save_checkpoint", _save_together)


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
        replace_method(callback, "on_train_batch_end", _look_at_clock, setting, callback is clocks[-1][0], [])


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
            replace_method(callback, "file_exists", _is_there)
            replace_method(callback, "_link_checkpoint", _link_together)


def _link_together(callback: Any, trainer: Any, *paths: str) -> None:
    trainer.strategy.barrier()  # all have looked whether the name is taken
    if hasattr(trainer.strategy, "checkpoints"):  # else the callback has another Trainer now
        trainer.strategy.checkpoints.finish()  # a power cut must not leave a link to an empty file
    type(callback)._link_checkpoint(trainer, *paths)


def _is_there(callback: ModelCheckpoint, path: str, _: Trainer) -> bool:
    # Another machine may not see the file, but all must count as many checkpoints.
    return path in callback.best_k_models or bool(callback._fs.exists(path))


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

    replace_method(trainer._checkpoint_connector, "resume_start", resume_start)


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

    replace_method(trainer.fit_loop, "on_run_end", on_run_end)
