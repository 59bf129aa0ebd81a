"""Keeps a worker in step with the others if workers can miss batches, by skipping them or by joining late.

Every worker runs every hook of every epoch and validation. By default it runs every batch too. Under `pace="own"` a
clearly slower one skips training batches (`gossip/progress/pacing.py`).

To skip, it moves its counters forward to another worker's batch record, which holds the counters after a batch
(`gossip/progress/clock.py`). It also adopts the shared values that have changed in those batches
(`introspection/step_changes.py`), and then trains the next batch.

The members of a group must train the same batches. So wherever the next step depends on what has been heard of other
workers, their leader decides (`peers/group.py`).
"""

from __future__ import annotations

import math

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.rates import RunsRates
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.peers import RunEnded
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.batches import Batches
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.newcomers import Newcomers
from lightning_decgan.strategy.loop.skipping import Skipping
from lightning_decgan.strategy.outputs.metric_sync import Logs


class Pace:
    """Decides before each batch whether this worker joins, skips, waits or trains, and publishes its progress."""

    def __init__(
        self,
        run: Run,
        engine: Engine,
        adapter: TrainerAdapter,
        *,
        epochs: Epochs,
        batches: Batches,
        skipping: Skipping,
        rates: RunsRates,
        newcomers: Newcomers,
        logs: Logs,
    ) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._epochs, self._batches, self._skipping = epochs, batches, skipping
        self._rates, self._newcomers, self._logs = rates, newcomers, logs
        self._trainer = run.trainer
        self._world, self._group = run.world, engine.group

    def wait_for_batch(self) -> bool:
        """Return true when this worker should train the next batch, or false if it has skipped ahead instead."""
        while True:
            self._engine.between_batches()
            self._newcomers.go_to_batch()
            epoch, batches = self._position
            # The position that matches collectives across workers. The -1 sorts it before the batch itself.
            before_next_batch = epoch, batches + 1, -1
            if self._world.moment != before_next_batch:
                self._world.enter(before_next_batch)
                self._run.update_members()
                self._newcomers.welcome()
            if self._follow_end_of_epoch():
                return False
            if self._group.ask("a comparison of epochs", self._has_other_epochs):
                self._engine.join_again("it has trained apart from the others, in epochs of another length")
                continue
            self._epochs.meet_if_due(batches)
            was_furthest = self._engine.clock.furthest.position <= self._position
            if records := self._skipping.choose():
                self._skip(records)
                return False
            if not self._wait_for_others(was_furthest) and not self._newcomers.is_waiting:
                break
        if not self._skipping.is_within_step:
            self._newcomers.check_before_step()
        self._rates.follow_leader()
        self._skipping.begin_batch()
        return True

    def end_batch(self, samples: float) -> None:
        """End a batch that this worker has trained, and publish its record."""
        is_urgent = self._trainer.is_last_batch or internals.is_ending(self._trainer)
        record = self._rates.after_batch(self._skipping.end_batch())
        self._engine.end_batch(samples, record, is_urgent, may_skip=self._skipping.is_possible)
        if not record.is_within_step:
            self._newcomers.check_after_step()

    def end_training(self) -> None:
        """Give all workers the counters of the one that has come furthest. All must call this at the end."""
        if self._world.is_outside:
            raise RunEnded("the training has ended before this worker could take part")
        last_records = self._run.gather_values(self._adapter.batch_record(), "the last step")
        self._adapter.move_to(max(map(BatchRecord._make, last_records)))

    def _follow_end_of_epoch(self) -> bool:
        """Skip to the end of the epoch, and return true, if another worker has ended it here or earlier.

        That can happen when `training_step` fetches batches itself, for example.
        """
        epoch, batches = self._position

        def passed_end() -> BatchRecord | None:
            end = self._engine.clock.end
            is_passed = end.epoch == epoch and end.batch <= batches and self._epochs.plan.epoch == epoch
            return end if is_passed else None

        if end := self._group.ask("a look at the epoch's end", passed_end):
            self._adapter.move_to(BatchRecord._make(end))
        return bool(end)

    def _has_other_epochs(self) -> bool:
        """Whether the worker that is furthest has had other epochs, so that this one must join the run again.

        Each side of a partition plans its own epochs. When the sides meet again, a worker that has joined one of them
        in the meantime was never evicted by the other, and so would go on with the epochs of its side.
        """
        is_settled = not self._world.is_outside and not self._newcomers.is_waiting
        records = self._engine.clock.furthest, self._engine.clock.end
        return self._run.settings.plan.may_join and is_settled and any(map(self._epochs.contradicts, records))

    def _wait_for_others(self, was_furthest: bool) -> bool:
        """Wait if this worker may not begin the next batch yet; return whether it must check the records again."""
        engine, position = self._engine, self._position

        def has_news() -> bool:
            # Another idle worker may have got the record first, and may already wait in a collective after the batch.
            is_in_batch = not engine.connection.collectives.awaited.keys().isdisjoint(self._workers_to_follow())
            is_awaited = is_in_batch or self._epochs.is_called or self._batches.is_early_end_told()
            return is_awaited or engine.clock.furthest.position > position or self._newcomers.is_waiting

        if not self._group.ask("a look for data", lambda: was_furthest and bool(self._workers_to_follow())):
            engine.wait_for_stragglers(or_until=self._has_other_epochs)
            return False
        self._logs.pass_batch(position[1] + 1)  # the others may read a logged value before they send their record
        engine.wait(lambda: has_news() or not self._workers_to_follow(), self._workers_to_follow, "to train on")
        return self._group.decide(
            "a look for news", lambda: engine.clock.furthest.position > position or self._epochs.is_called
        )

    def _workers_to_follow(self) -> list[int]:
        """Return the workers whose record of the next batch this worker must wait for.

        It needs that record if it has no data left, or if it must learn whether the batch is a stream's last.
        """
        if math.isinf(self._epochs.plan.length) and self._engine.roster.skips:
            return [*{*self._batches.workers_that_do_not_skip()} - {*self._group.workers}]
        if self._skipping.is_within_step:
            return []
        _, batches = self._position
        return self._epochs.workers_with_samples(batches)

    def _skip(self, records: list[BatchRecord]) -> None:
        """Count the batches of these records as done."""
        last = records[-1]
        self._adapter.skip(records)
        moment = (*last.position, 0)
        if self._world.moment != moment:
            self._world.enter(moment)
        self._engine.pacing.note_progress(last.steps)

    @property
    def _position(self) -> tuple[int, int]:
        """The current epoch, and how many of its batches are done."""
        return self._trainer.current_epoch, internals.batches_done(self._trainer)
