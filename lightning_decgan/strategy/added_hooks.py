"""Adds the hooks and proxies that Lightning lacks. `compat/patches.py` lists all that the package replaces."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any

import torch

from lightning_decgan.compat.lightning_api import (
    PACKAGE,
    Callback,
    LightningModule,
    MPSAccelerator,
    _FitLoop,
)
from lightning_decgan.compat.patches import Proxy, patch, patch_class, patched
from lightning_decgan.strategy.internals import REST_KEY, batches_done, logs_learning_rates, validation_loop
from lightning_decgan.utils.terminal import after_failure


def watch_length(trainer: Any) -> None:
    """Notify the strategy whenever code reads the length of an epoch, as `estimated_stepping_batches` does."""
    if type(trainer.fit_loop) is _FitLoop:
        patch_class(trainer.fit_loop, _WatchedFitLoop)


class _WatchedFitLoop(_FitLoop):
    """Lightning's fit loop, changed to report every read of `max_batches`."""

    @property
    def max_batches(self) -> float:
        if run := getattr(self.trainer.strategy, "run", None):  # a search for the batch size has another strategy
            run.accesses.note_length()
        return vars(self)["max_batches"]

    @max_batches.setter
    def max_batches(self, batches: float) -> None:
        vars(self)["max_batches"] = batches


@contextmanager
def seeing_batch_start(see: Callable[[Any], None] | None) -> Iterator[None]:
    """Within the block, call `see` with the result of the module's `on_train_batch_start` before Lightning uses it."""
    call: Any = sys.modules[f"{PACKAGE}.trainer.call"]
    original = call._call_lightning_module_hook

    def call_and_see(trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        response = original(trainer, name, *args, **kwargs)
        if see is not None and name == "on_train_batch_start":
            see(response)
        return response

    replacement = {"_call_lightning_module_hook": call_and_see} if see else {}
    with patched(call, **replacement):
        yield


@cache
def allow_apples_gpu() -> None:
    """Let Trainers accept a strategy object of this package on Apple's GPU (MPS), as they accept its name.

    Lightning refuses every parallel strategy object there.
    """
    if not MPSAccelerator.is_available():
        return
    module: Any = sys.modules[f"{PACKAGE}.trainer.connectors.accelerator_connector"]
    original = module._AcceleratorConnector._check_config_and_set_final_flags

    def check(connector: Any, strategy: Any, **flags: Any) -> None:
        is_gossip = getattr(strategy, "strategy_name", "") == "decentralized_gossip"
        # Lightning checks `isinstance(strategy, ParallelStrategy)`, and nothing is an instance of an empty tuple.
        replacement = {"ParallelStrategy": ()} if is_gossip else {}
        with patched(module, **replacement):
            original(connector, strategy, **flags)

    patch(module._AcceleratorConnector, _check_config_and_set_final_flags=check)


class OneBatch(Proxy):
    """A proxy for Lightning's data fetcher that calls `on_taken`, and takes its only batch out of `fetched`."""

    def __init__(self, fetcher: Any, fetched: list[Any], is_last: bool, on_taken: Callable[[], None]) -> None:
        super().__init__(fetcher)
        self._fetched, self._is_last, self._on_taken = fetched, is_last, on_taken

    def __next__(self) -> Any:
        self._on_taken()
        return self._fetched.pop()

    @property
    def done(self) -> bool:
        """Whether this was the epoch's last batch."""
        # With `training_step(dataloader_iter)` the user's code takes the batches, as many as it likes.
        return self._original.done if hasattr(self._original, "iterator_wrapper") else self._is_last


class FirstHooks(Callback):
    """A callback that runs before all of the user's callbacks, and so also before the module's hooks."""

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Let the user's hooks see and change the script's seeds, also in a resumed run."""
        trainer.strategy.fit.data_order.set_aside_for_hooks()

    def on_train_epoch_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Look for the seeds that the user's hooks set, and not at what new loaders have just drawn."""
        trainer.strategy.fit.draws.watch_hooks()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Report the batch as trained, before a ModelCheckpoint makes all workers meet.

        A `LearningRateMonitor` sees the rates without the strategy's factors, so those that were used go beside them.
        """
        trainer.strategy.fit.loop.has_trained()
        trainer.strategy.scored_sites.hide_partial_scores()
        if logs_learning_rates(trainer):
            trainer.strategy.log_learning_rates()

    def on_validation_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Reseed the random numbers, or hooks would make the same random choices in every validation.

        This must happen before the user's hooks, which may set a seed themselves.
        """
        if not trainer.sanity_checking:
            trainer.strategy.scored_sites.begin_validation()
            trainer.strategy.fit.draws.seed("validation", trainer.current_epoch, batches_done(trainer))

    def on_validation_batch_start(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Record the count of collectives at the first batch, to see later whether validation steps call any.

        If they do, all workers must validate the same number of batches, whatever their speeds.
        """
        trainer.strategy.evaluations.see_batch(is_first=validation_loop(trainer).batch_progress.current.ready == 1)

    def on_validation_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Finish up after the last batch, as Lightning computes logged metrics before the end-of-validation hooks."""
        if validation_loop(trainer).batch_progress.is_last_batch:
            trainer.strategy.evaluations.see_last_batch()
            trainer.strategy.logs.end_epoch()

    def on_validation_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Look whether the sites have changed, before callbacks compare the new scores with earlier ones."""
        trainer.strategy.scored_sites.see_new_scores()

    def on_train_epoch_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Do the same for a program without validation, whose scores are compared at the end of an epoch."""
        if not trainer.enable_validation:
            trainer.strategy.scored_sites.see_new_scores()

    def on_save_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Save which samples of the epoch are still to be trained on, and which sites have measured the scores.

        If faster workers were given more samples than slower ones, the batch count does not show which are left.
        """
        if (rest := trainer.strategy.fit.loop.rest_of_epoch()) is not None:
            checkpoint[REST_KEY] = rest
        trainer.strategy.scored_sites.save(checkpoint)
        trainer.strategy.absent_sites.save(checkpoint)

    def on_load_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Tell a joining worker of the sites that have left before it came."""
        trainer.strategy.absent_sites.load(checkpoint)

    def on_train_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Give the model the average of all workers, because users save their model in this hook."""
        trainer.strategy.fit.loop.before_last_hooks()

    def on_exception(self, trainer: Any, pl_module: LightningModule, exception: BaseException) -> None:
        """Save this machine's model if it is leaving the run."""
        with after_failure("logging the last values"):
            trainer.strategy.logs.write_rows(is_last_call=True)
        trainer.strategy.fit.loop.own_model.save_on_leaving(exception)


def no_group_for_preparing() -> AbstractContextManager[None]:
    """Hide the process group within the block.

    Lightning would otherwise create a gloo group around `prepare_data`, and that group needs connections of its own.
    """
    return patched(torch.distributed, is_initialized=lambda: False)
