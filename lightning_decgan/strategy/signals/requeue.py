"""Chooses when and where Lightning's handler of SLURM's requeue signal runs. It saves, and calls `scontrol requeue`.

Under DDP the handler runs at once on all workers. Here the signal finds them at different points, and within a batch a
model may be half updated. So the handler runs before the next batch: with rounds on all workers, which agree on that
batch and save their shards, and otherwise on the job's first worker alone. If no batch begins for a few seconds, as in
a validation, the first worker saves alone where it is.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any

from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.stop import Stop
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.signals import interruptions
from lightning_decgan.utils.temporary import changed

_BATCH_SECONDS = 2.5  # how long the first worker waits for the next batch
_REPEATED_SECONDS = 5.0  # a signal this soon after a requeue is the same one, which has come late or by two ways
_SAVING = ("lightning_decgan.strategy.checkpoints",)
_CHANGING_WEIGHTS = "lightning_decgan.engine", "lightning_decgan.gossip", "lightning_decgan.peers"


class Requeue:
    """Handles the requeue signal during one call of the Trainer.

    Args:
        run: this worker's `Run`.
        number: the signal.
        handler: the handler that the signal has had so far.
    """

    def __init__(self, run: Run, number: int, handler: Callable[..., Any]) -> None:
        self._run, self._number, self._handler = run, number, handler
        self._pid = os.getpid()
        # Lightning leaves a handler of the script's in place. That one runs on every worker that gets the signal.
        self._is_lightnings = hasattr(handler, "signal_handlers")
        self._job = token_for(os.environ.get("SLURM_JOB_ID", ""))
        self._agreement: Stop | None = None
        self._asked_at: float | None = None
        self._done_at = -math.inf
        self._has_saved_alone = False

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Handle the signal within the block. One that is left at its end is handled then, unless there is an error."""
        run, journal = self._run, self._run.launcher.journal
        local_rank = os.environ.get("LOCAL_RANK", "0")
        with ExitStack() as stack:
            if self._is_lightnings and not run.settings.plan.may_miss_batches and run.stage is not None:
                self._agreement = run.connection.make_stop("requeue")
                stack.callback(self._agreement.close)
            run.directory.publish(job=self._job)
            stack.enter_context(changed(run, before_batch=self._before_batch, may_requeue=True))
            stack.enter_context(_blocked_in_new_processes(self._number))
            signal.signal(self._number, self._see_signal)
            journal.add(Note.REQUEUE_SIGNAL, local_rank, str(int(self._number)))
            stack.callback(journal.remove, Note.REQUEUE_SIGNAL, local_rank)
            try:
                yield
            except SystemExit:  # SLURM's SIGTERM has followed
                self._handle_alone()
                raise
            else:
                self._handle_alone()
            finally:
                self._asked_at, self._done_at = None, math.inf

    def _see_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.perf_counter()
        if os.getpid() != self._pid or now - self._done_at < _REPEATED_SECONDS:
            return
        if self._asked_at is None:
            self._asked_at, self._has_saved_alone = now, False
            interruptions.repeat(number, lambda: self._asked_at == now)
        elif now - self._asked_at > _BATCH_SECONDS and self._can_save_at(frame):
            self._handle_alone()

    def _can_save_at(self, frame: FrameType | None) -> bool:
        """Whether the weights and the counters belong together while this frame is interrupted."""
        batches = self._run.trainer.fit_loop.epoch_loop.batch_progress.current
        is_in_batch = self._run.trainer.training and batches.processed < batches.ready
        if is_in_batch or interruptions.is_within(frame, _SAVING):
            return False
        if self._is_lightnings and interruptions.waiting_call(frame):  # the script's handler may have collectives
            return True
        return not interruptions.is_within(frame, _CHANGING_WEIGHTS)

    def _before_batch(self) -> None:
        if self._agreement is None:
            self._handle_alone()
        elif self._agreement.is_due(self._asked_at is not None):
            with self._handling():
                has_saved_alone, self._has_saved_alone = self._has_saved_alone, False
                if not any(self._run.gather_values(has_saved_alone, "a requeue")):
                    self._handler(self._number, None)

    def _handle_alone(self) -> None:
        """Handle a signal that has come, without meeting the other workers."""
        run = self._run
        if self._asked_at is None:
            return
        if not self._is_lightnings:
            with self._handling():
                self._handler(self._number, None)
        elif self._is_first_of_job():
            fit = run.trainer.strategy.fit
            weights = fit.loop.own_model.holding_trained_weights() if fit else nullcontext()
            with self._handling(), run.world.solo(), weights:
                self._has_saved_alone = True
                self._handler(self._number, None)
        elif self._agreement is None:
            self._asked_at, self._done_at = None, time.perf_counter()

    def _is_first_of_job(self) -> bool:
        """Whether this is the oldest worker of its SLURM job. A run of `decgan run` may consist of several jobs."""
        directory, own = self._run.directory, self._run.worker
        if not self._run.settings.plan.may_join:
            return self._run.world.workers[0] == own
        older = directory.statuses([worker for worker in directory.view.workers if worker < own])
        return all(status.get("job") != self._job for status in older.values())

    @contextmanager
    def _handling(self) -> Iterator[None]:
        """Ignore the signal within the block, and leave no write to the background, as `scontrol` ends the job."""
        self._done_at, self._asked_at = math.inf, None
        try:
            with changed(self._run, is_training=False):
                yield
        finally:
            self._done_at = time.perf_counter()


def _blocked_in_new_processes(number: int) -> AbstractContextManager[None]:
    """Return a context within which `multiprocessing` starts processes that never get this signal.

    SLURM sends it to loader processes too. Spawned ones would die of it, and the training must go on until it is saved.
    """
    original = BaseProcess.start

    def start(process: BaseProcess) -> None:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, [number])  # a new process inherits the mask
        try:
            original(process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    return changed(BaseProcess, start=start)
