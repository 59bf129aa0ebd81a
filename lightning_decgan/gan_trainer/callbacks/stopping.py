"""Ctrl-C, SIGTERM or a closed terminal end a run with a checkpoint, after a batch that all workers agree on."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NoReturn, Self

import torch

from lightning_decgan.callbacks.batches import training_batches
from lightning_decgan.callbacks.run_summary import cause_of, mark_failed
from lightning_decgan.compat.lightning_api import Callback, LightningModule, SIGTERMException, Trainer
from lightning_decgan.launch.invitation import is_open_run

SAVE_SECONDS = 20
"""That workers are given to save the checkpoint: batch systems kill 30 seconds after they have asked for the end."""

_HANGUP, _ALARM = (getattr(signal, name, None) for name in ("SIGHUP", "SIGALRM"))  # Windows has neither
_SIGNALS = [*filter(None, (signal.SIGINT, signal.SIGTERM, _HANGUP))]
_CHOOSING = -2  # stands in for the last batch while `ask` chooses it

MOST_WORKERS = 1024
"""Of one machine."""


class SaveAndStop(Callback):
    """Saves a checkpoint and ends training, in all workers after the same batch, when :meth:`ask` is called.

    The workers and the process that started them share a few numbers: how far each worker is, and where to stop.

    Args:
        path: of the checkpoint.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self._made_by = os.getpid()
        self._batches = torch.full((MOST_WORKERS,), -1, device="cpu").share_memory_()
        self._last_batch = torch.full((1,), -1, device="cpu").share_memory_()

    def ask(self) -> bool:
        """Names a batch that no worker has finished; False if training has not begun."""
        if self._batches.max() < 0:
            return False
        if not is_open_run():  # there each worker leaves by itself, after its batch
            self._last_batch.fill_(_CHOOSING)  # the workers wait, or one could pass the batch before it is named
            self._last_batch.fill_(int(self._batches.max()) + 2)
        return True

    @property
    def has_stopped(self) -> bool:
        """Whether training has ended because it was asked to."""
        return bool(0 <= self._last_batch <= self._batches.max())

    def on_sanity_check_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves signals, which a terminal sends to all processes, to the one that started the workers."""
        if os.getpid() != self._made_by:
            for number in _SIGNALS:
                signal.signal(number, signal.SIG_IGN)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Says that there is something to save from now on."""
        self.on_sanity_check_start(trainer, pl_module)
        self._count(trainer)

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Stops where it was asked for."""
        self._count(trainer)
        until = time.perf_counter() + SAVE_SECONDS
        while self._last_batch == _CHOOSING and time.perf_counter() < until:
            time.sleep(0.001)
        if 0 <= self._last_batch <= training_batches(trainer):
            trainer.save_checkpoint(self.path, weights_only=False)
            trainer.limit_val_batches = 0
            trainer.should_stop = True

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Saves what is trained: after a signal there may be no time to wait for the end of the validation."""
        if trainer.checkpoint_callbacks and not trainer.sanity_checking:
            trainer.save_checkpoint(self.path, weights_only=False)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Saves where a SIGTERM ends a run in one process: Lightning does so after the batch, whatever we ask for."""
        # Under `decgan run` the strategy has saved already.
        is_alone = trainer.world_size == 1 and not is_open_run() and self._batches[0] >= 0
        if isinstance(exception, SIGTERMException) and is_alone and not trainer.should_stop:
            trainer.save_checkpoint(self.path, weights_only=False)

    def _count(self, trainer: Trainer) -> None:
        """Writes down this worker's batches, unless another machine has workers as well."""
        if trainer.num_nodes == 1 or is_open_run():
            self._batches[trainer.local_rank] = training_batches(trainer)


class StopOnSignals:
    """Within the block, a first Ctrl-C, SIGTERM or hangup stops training with a checkpoint, and a second one at once.

    Workers end with this process: they would train on, and it would wait for them.

    Args:
        callback: of the trainer.
        summary: the run's file that says how it has ended.

    Attributes:
        signals: those that have come.

    Raises:
        KeyboardInterrupt, SystemExit: at the end of the block, if a signal has ended training before its time.
    """

    def __init__(self, callback: SaveAndStop, summary: Path | None) -> None:
        self._callback, self._summary = callback, summary
        self.signals: list[int] = []
        self._handlers: dict[signal.Signals, Any] = {}  # those from before the block
        self._other_children: set[BaseProcess] = set()

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():  # Python lets no other thread handle signals
            for number in filter(None, (*_SIGNALS, _ALARM)):
                if signal.getsignal(number) != signal.SIG_IGN:  # as of a program in the background
                    self._handlers[number] = signal.signal(number, self._handle)
        self._other_children = set(multiprocessing.active_children())
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if _ALARM in self._handlers:
            signal.alarm(0)
        for worker in set(multiprocessing.active_children()) - self._other_children:
            worker.kill()
            worker.join()
        for number, handler in self._handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
        if isinstance(error, SIGTERMException):  # what Lightning makes of a SIGTERM where there is one process
            _end(signal.SIGTERM)
        if error is None and self.signals and self._callback.has_stopped:  # else it was at its end already
            _end(self.signals[0])

    def _handle(self, number: int, frame: object) -> None:
        if number == _HANGUP:
            signal.signal(number, signal.SIG_IGN)  # a shell that ends sends it twice
        if self.signals and (is_open_run() or number == _HANGUP) and number != _ALARM:
            return  # the same once more, by way of `decgan run`, which ends its workers itself; or the terminal closed
        self.signals.append(number)  # first of all, because another signal may interrupt this handler
        if len(self.signals) > 1 or not self._callback.ask():
            _end(self.signals[0])
        if number == signal.SIGTERM:
            self._prepare_to_be_killed()
        with suppress(OSError):  # Ctrl-C has ended `tee` too
            if not is_open_run():  # `decgan run` has said so
                print("\nSaving a checkpoint. Once more ends the run at once.", flush=True)

    def _prepare_to_be_killed(self) -> None:
        """Note the end now, and limit the time for saving. Docker kills after ten seconds, even during a validation."""
        with suppress(OSError):
            if self._summary is not None and json.loads(self._summary.read_text())["status"] != "finished":
                mark_failed(self._summary, cause_of(SystemExit(128 + signal.SIGTERM)))
        if _ALARM:
            signal.alarm(SAVE_SECONDS)


def _end(number: int) -> NoReturn:
    raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(128 + number)
