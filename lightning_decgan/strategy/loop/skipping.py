"""Decides which of a Trainer's batches a slower worker may skip under `pace="own"`.

After each batch a worker publishes a batch record with its counters. The record also says whether others may skip the
batch. A batch without a record is never skipped. Attributes and ranks are looked at only while some worker is slower.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.step_changes import StepChanges
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.waiting import Reason, Waiting

_MOST_ACCUMULATED = 256  # after this many batches without any optimizer step, a step counts as complete
_DECLARE = (
    "If each worker may keep its own value, say --own-attribute NAME. If it is small and must be the same on all, say"
    " --shared-attribute NAME"
)
_TEST_STEP_FIRST = "Test the step before the rank: `global_step % 100 == 0 and is_global_zero`"
_CALL_RARELY = "Make that call in fewer steps, or begin the run on the fastest machine"
_CHECKPOINT = Reason("a checkpoint is due", "Save less often")
_LOGGING = Reason("rank 0 logs them", "Raise log_every_n_steps, or begin the run on the fastest machine", True)
_EPOCH = Reason("the hooks at the end of each epoch need a batch", "Make the epochs longer")


class Skipping:
    """Decides which batches this worker skips in one `fit`, and makes the records of those that it trains."""

    def __init__(self, run: Run, engine: Engine, adapter: TrainerAdapter, epochs: Epochs) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._epochs = epochs
        self._trainer, self._world = run.trainer, engine.connection.world
        self._has_just_skipped = False  # after a skip, the worker trains a batch before it skips again
        self._changes: StepChanges | None = None  # None while no worker is slower
        self._has_run_hooks = True  # whether anything else than a batch has run since the last one
        self._accumulated = 0  # batches since the last step
        self._waiting = Waiting(engine)
        self._reasons: dict[Reason, None] = {}  # why the current step may not be skipped
        self._has_trained = self._has_said_skipping = False
        # The global step and the state of the checkpoint callbacks before the batch.
        self._step_before = 0
        self._savers_before: list[dict[str, Any]] | None = None
        self._last = BatchRecord(epoch=-1)  # the record of the last batch that this worker trained

    # ---- a worker that skips ----

    def choose(self) -> list[BatchRecord]:
        """Return the records of the batches that this worker should skip next; empty if it should not skip."""
        engine, (_, batches) = self._engine, self._position
        if not engine.plan.may_skip:
            return []
        is_idle = bool(self._epochs.workers_with_samples(batches))  # this worker has no samples left, but others have
        records = engine.choose_skipped(lambda: self._choose(is_idle))
        self._waiting.note_skipped(sum(not record.is_within_step for record in records))
        self._has_just_skipped |= bool(records)
        self._has_run_hooks |= bool(records)
        if len(records) > 0 and engine.group.decide("a look for data", lambda: is_idle):
            engine.gossip_while_idle()
        if records and not self._has_said_skipping and engine.roster.is_slower:
            self._has_said_skipping = True
            detail = "this worker is slower than others, so it skips some batches and their hooks"
            engine.events.add("behind", engine.steps, None, detail)
        return records

    def _choose(self, is_idle: bool) -> list[BatchRecord]:
        _, batches = position = self._position
        if self._accumulated or self._epochs.must_train(batches):
            return []
        if self._has_just_skipped and not is_idle and not self._run.collectives.awaited:
            return []
        return self._engine.pacing.choose(position, self._may_skip, is_idle)

    @property
    def is_within_step(self) -> bool:
        """Whether this worker is in the middle of accumulating gradients for a step."""
        return bool(self._accumulated)

    @property
    def _position(self) -> tuple[int, int]:
        return self._trainer.current_epoch, internals.batches_done(self._trainer)

    @property
    def is_possible(self) -> bool:
        """Whether this worker can skip enough steps to count as slower, which makes its own steps larger."""
        clock, (epoch, batches) = self._engine.clock, self._position
        following = (epoch + 1, 1) if self._last.is_last else (epoch, batches + 1)
        has_lost_records = following < clock.furthest.position and clock.at(following) is None
        return self._waiting.is_worth_skipping and not has_lost_records

    def _may_skip(self, record: BatchRecord) -> bool:
        """Whether this worker may skip the batch of `record`, if it may skip those of all records before."""
        before = record.epoch, record.batch - 1
        is_after_gap = before != self._position and self._engine.clock.at(before) is None
        if record.epoch != self._trainer.current_epoch or is_after_gap:
            return False
        if record.is_last and not self._epochs.batches_trained and self._has_epoch_results():
            return False
        return not record.is_for_all and not (record.is_for_first and self._engine.group.has_first)

    def _has_epoch_results(self) -> bool:
        """Whether the hooks at the end of an epoch may depend on results that the epoch's batches have collected."""
        trainer = self._trainer
        return not self._has_trained or self._run.traits.has_epoch_end_hook or internals.logs_epochs(trainer)

    # ---- a worker that trains ----

    def note_hooks(self) -> None:
        """Record that the hooks of an epoch or a validation run before the next batch."""
        self._has_run_hooks = True
        self._has_just_skipped = False

    def begin_as_newcomer(self) -> None:
        """Forget the earlier batches after this worker has joined a run."""
        self._accumulated = 0
        self._last = BatchRecord(epoch=-1)

    def begin_batch(self) -> None:
        """Record the state before a batch that this worker is about to train."""
        engine, accesses = self._engine, self._run.accesses
        if not (engine.plan.may_skip and (engine.roster.has_slower or self._epochs.has_unequal_shares)):
            self._changes = None
        elif self._changes is None or self._has_run_hooks:  # every worker runs the hooks, so their changes do no harm
            self._changes = self._changes or StepChanges(self._adapter.attributes)
            self._changes.begin()
        self._has_run_hooks = self._has_just_skipped = False
        self._step_before = self._trainer.global_step
        accesses.begin_batch(watches_ranks=engine.plan.may_skip)
        if self._changes is not None:
            self._savers_before = self._adapter.savers()

    def end_batch(self) -> BatchRecord:
        """Return the record of the batch just trained, with what it changed and who must train it too."""
        record = self._adapter.batch_record()
        has_stepped = self._trainer.global_step > self._step_before or bool(self._engine.stepped_optimizers)
        self._accumulated = 0 if has_stepped else (self._accumulated + 1) % _MOST_ACCUMULATED
        self._follow_length(record, has_stepped)
        self._has_trained = True
        self._last = record = record._replace(is_within_step=bool(self._accumulated))
        if self._changes is None:
            return record._replace(is_for_all=True)
        changes = self._changes.look(record.is_within_step)
        reasons = [*self._reasons_in_batch()]
        names = (path.removeprefix("self.") for path in dict.fromkeys(changes.forbidding))
        reasons += [Reason(f"they change {name}", _DECLARE) for name in names]
        self._reasons |= dict.fromkeys(reasons)
        if not record.is_within_step:
            of_epoch = [_EPOCH] if record.is_last and self._has_epoch_results() else []
            self._waiting.note_trained([*self._reasons] or of_epoch)
            self._reasons = {}
        is_for_all = not all(reason.is_for_first for reason in reasons)
        return record._replace(values=changes.values, is_for_all=is_for_all, is_for_first=bool(reasons))

    def _reasons_in_batch(self) -> Iterator[Reason]:
        """Yield what forbids skipping the batch just trained, apart from changes to attributes."""
        trainer, accesses = self._trainer, self._run.accesses
        call, moment = self._run.collectives.last
        if self._adapter.savers() != self._savers_before:
            yield _CHECKPOINT
        elif moment == self._world.moment:
            yield Reason(f"they call {call}")
        if accesses.rank_read_in:
            yield Reason(f"they read the rank in {accesses.rank_read_in}", _TEST_STEP_FIRST)
        elif accesses.first_only_in:
            yield Reason(f"they check for rank 0 in {accesses.first_only_in}", _CALL_RARELY, is_for_first=True)
        for optimizer in self._engine.stepped_optimizers:  # such a schedule may count the optimizer's own steps
            if any(profile.changes_rate for profile in profiles(optimizer)):
                yield Reason(f"{type(optimizer).__name__} changes its own learning rate", "Use a scheduler for that")
        _, _, logging_steps = internals.read_counts(trainer)
        if trainer.loggers and trainer.log_every_n_steps and (logging_steps + 1) % trainer.log_every_n_steps == 0:
            yield _LOGGING

    def _follow_length(self, record: BatchRecord, has_stepped: bool) -> None:
        """Detect user code that needs a fixed number of batches per epoch, whatever the workers and their speeds."""
        trainer, last = self._trainer, self._last
        is_within_epoch = last.epoch == record.epoch and not record.is_last
        if not has_stepped and not trainer.lightning_module.automatic_optimization:
            self._epochs.fix_length("training_step adds up the gradients of several batches")
        elif trainer.max_steps == -1 and is_within_epoch and last.rates != record.rates:
            self._epochs.fix_length("a learning rate changes within it")
