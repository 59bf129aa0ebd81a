"""Fetches a worker's batches, and finds out with the other workers which one is the last of an epoch.

An epoch has the length that `epochs.py` has planned, and a worker whose data is shorter repeats it. An epoch ends
earlier if all workers' data has ended, or if `on_train_batch_start` returns -1 on all workers.

A worker leaves a batch to the others if it has no data at all, or if it alone gets -1. It then follows their batch
record, which holds their counters after the batch: it counts their step, and gossips and saves with them.
"""

from __future__ import annotations

import math
from typing import Any, NoReturn

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.epoch_ends import Ends, wait_for_record
from lightning_decgan.engine.step_counts import StepCounts
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.hooks import has_hook
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.loaders import Loaders


class NotTrained(Exception):
    """Raised to leave Lightning's code for a batch that this worker has counted as done without training it."""


class Batches:
    """The batches of one `fit`.

    Attributes:
        has_start_hook: whether the user has written `on_train_batch_start`, which may return -1.
    """

    def __init__(
        self,
        run: Run,
        engine: Engine,
        adapter: TrainerAdapter,
        epochs: Epochs,
        loaders: Loaders,
        step_counts: StepCounts | None,
    ) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._epochs, self._loaders, self._step_counts = epochs, loaders, step_counts
        self._trainer = run.trainer
        self._world, self._group = run.world, engine.group
        self._data_ends = Ends("fetched", engine.connection, engine.clock)
        self._shrunk_ends = Ends("shrunk", engine.connection, engine.clock)
        self._early_ends = Ends("begun", engine.connection, engine.clock, sends_records=True)
        self.has_start_hook = has_hook(self._trainer, "on_train_batch_start")
        self._group_has_start_hook: bool | None = None  # a script may give a callback to one rank alone
        self._has_begun_step = False

    def close(self) -> None:
        """Stop watching the other workers."""
        for ends in (self._data_ends, self._shrunk_ends, self._early_ends):
            ends.close()

    # ---- the next batch ----

    def fetch(self, batch: int) -> tuple[Any, bool]:
        """Return what Lightning's fetcher gives for `batch`, counted from 1, and whether it is the epoch's last.

        The first is None if this worker has no data at all.

        Raises:
            StopIteration: the data of all workers has ended before the length that it states.
        """
        if self._group_has_start_hook is None:
            self._group_has_start_hook = self._group.any("a comparison of hooks", self.has_start_hook)
        self._has_begun_step = False
        loaders, length = self._loaders, self._epochs.plan.length
        fetched = loaders.fetch()
        if math.isfinite(length) and self._has_all_data_ended(batch):
            raise StopIteration
        if fetched is None:
            fetched = loaders.fetch_from_start()
        if math.isfinite(length):
            return fetched, batch >= length or self._is_end_of_shrunk_data(batch)
        is_last = self._is_end_of_streams(batch)
        return fetched, self._group.decide("the end of a stream", lambda: is_last)

    def _has_all_data_ended(self, batch: int) -> bool:
        """Whether no worker has `batch`, as when a stream states the length of all its shards together."""
        if self._loaders.samplers or self._engine.plan.may_skip:
            return False
        has_ended = self._loaders.is_overstated
        self._data_ends.note(self._trainer.current_epoch, batch - 1, is_last=has_ended)
        return has_ended and not self._data_ends.goes_on(batch - 1, self._world.present)

    def _is_end_of_shrunk_data(self, batch: int) -> bool:
        """Whether all workers' loaders have become shorter since Lightning has counted them, and end with `batch`."""
        if self._engine.plan.may_miss_batches:  # the plan of the epoch then sets its length
            return False
        has_shrunk = self._loaders.has_shrunk
        self._shrunk_ends.note(self._trainer.current_epoch, batch, is_last=has_shrunk)
        return has_shrunk and not self._shrunk_ends.goes_on(batch, self._world.present)

    def _is_end_of_streams(self, batch: int) -> bool:
        """Whether `batch` ends an epoch of streams: all workers that do not skip have reached the end of theirs."""
        epoch, has_ended = self._trainer.current_epoch, self._loaders.has_ended
        others = self.workers_that_do_not_skip  # a function, because workers may be lost during the wait
        if self._engine.roster.skips and others():
            record = self._engine.clock.at((epoch, batch))
            return record.is_last if record else all(self._data_ends.have_ended(epoch, batch, others()))
        self._data_ends.note(epoch, batch, is_last=has_ended)
        return has_ended and not self._data_ends.goes_on(batch, others)

    def workers_that_do_not_skip(self) -> list[int]:
        """Return the other workers that train every batch."""
        statuses = self._run.directory.statuses(self._others())
        return [worker for worker, status in statuses.items() if not status.get("skips")]

    def _others(self) -> list[int]:
        return [worker for worker in self._world.present() if worker != self._run.worker]

    # ---- a worker that trains the batch ----

    @property
    def _may_be_left(self) -> bool:
        """Whether some worker may leave a batch to the others."""
        return bool(self._group_has_start_hook) or self._epochs.plan.has_streams

    def announce_step(self) -> None:
        """Tell the workers that may leave this batch to others that this one trains it."""
        if self._may_be_left:
            self._early_ends.note(self._trainer.current_epoch, internals.batches_done(self._trainer) - 1, is_last=False)

    def begin_step(self) -> None:
        """Tell the members of this worker's group that do so whether it ends a step, after which they gossip too."""
        if not self._may_be_left or self._has_begun_step:  # an optimizer such as L-BFGS runs the step several times
            return
        self._has_begun_step = True
        with self._run.accesses.ignored():
            self._does_group_step(not internals.only_accumulates(self._trainer))

    def end_step(self) -> None:
        """Give those workers the batch's record, before a `ModelCheckpoint` waits for them."""
        if self._may_be_left and not self._engine.plan.may_miss_batches:  # otherwise no collective waits for them
            self._engine.clock.publish(self._adapter.batch_record())
            if self._early_ends.is_near:
                self._engine.clock.flush()

    def _does_group_step(self, steps: bool) -> bool:
        """Return whether any member of this worker's group ends a step in this batch; `steps` says if this one does."""
        return self._group.any("the start of a training step", steps)

    # ---- a worker that does not ----

    def is_early_end_told(self) -> bool:
        """Whether some worker has left a batch of this epoch to the others."""
        return self._early_ends.is_told(self._trainer.current_epoch)

    def is_trained_by_others(self, batch: int) -> bool:
        """Tell the other workers that this one leaves `batch` to them, and return whether any of them trains it."""
        self._early_ends.note(self._trainer.current_epoch, batch - 1, is_last=True)
        return self._early_ends.goes_on(batch - 1, self._world.present)

    def follow_others(self, batch: int) -> NoReturn:
        """Keep up with the other workers through a batch that only they train, and raise `NotTrained`."""
        trainer, engine = self._trainer, self._engine
        position = trainer.current_epoch, batch
        is_awaited = not engine.plan.may_miss_batches  # whether the others need this worker's swaps and collectives
        if self._step_counts is not None:
            self._step_counts.note(position, 0)
        is_step = not self._run.module.automatic_optimization or batch % trainer.accumulate_grad_batches == 0
        if self._does_group_step(is_step and is_awaited):
            engine.gossip()  # this comes first: with overlap=False the others cannot finish the batch without it
        wait_for_record(engine.connection, engine.clock, position, is_awaited)
        record = engine.clock.at(position)
        if record is None:  # the others are lost, or are in a collective
            record = self._adapter.batch_record()._replace(batch=batch)
        if is_awaited and record.steps > engine.steps:  # then no member of this group has trained the batch
            engine.gossip()
        self._adapter.skip([record])
        if is_awaited:
            for callback in internals.stop_and_save_callbacks(trainer):  # they may save by steps or by time
                callback.on_train_batch_end(trainer, self._run.module, None, None, batch - 1)
            engine.end_batch(0.0)
        raise NotTrained
