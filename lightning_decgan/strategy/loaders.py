"""Lightning's loaders and the length of its epochs, where workers come and go: each makes its own, by itself."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from lightning_decgan.lightning_api import MisconfigurationException
from lightning_decgan.strategy import start
from lightning_decgan.strategy.compat import replace_method, require
from lightning_decgan.strategy.resume import get_random_state

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer


def make_loaders_locally(trainer: Trainer) -> None:
    """Let each worker make the loaders of `fit` without the others, for this trainer only.

    Lightning has all workers meet for it. But when workers are lost or join, one may share the data out again before a
    validation, and another after it. Lightning also makes the validation loaders only once, and would leave out the
    images of a worker that is lost later.
    """
    for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop):
        require(loop, "_combined_loader")
        replace_method(loop, "setup_data", _setup_data, loop is trainer.fit_loop)
    replace_method(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", _begin_validation)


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


def keep_trainer_here(trainer: Trainer) -> None:
    """Let loader processes that are not forked, as with Python 3.14, get the datamodule without its trainer.

    With `collate_fn=self.collate` they get all of it. The trainer's connections and functions cannot be pickled.
    """
    if (datamodule := getattr(trainer, "datamodule", None)) is not None:
        replace_method(datamodule, "__getstate__", _without_trainer)


def _without_trainer(datamodule: Any) -> Any:
    cls: Any = type(datamodule)
    state = cls.__getstate__(datamodule)
    if not isinstance(state, dict):  # the user's own
        return state
    return {name: None if name == "trainer" else value for name, value in state.items() if name != "__getstate__"}
