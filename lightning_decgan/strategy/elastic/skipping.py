"""Decides which of a Trainer's batches a slower worker may skip, and tells the user about it.

After each batch a worker publishes a batch record with its counters. The record also says whether others may skip the
batch. A batch without a record is never skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.run.clock import BatchRecord
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.elastic.epochs import Epochs
from lightning_decgan.strategy.elastic.waiting import Reason, Waiting
from lightning_decgan.strategy.evaluation.means import Means
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.program import find_hook, users_objects
from lightning_decgan.strategy.introspection.step_changes import Changes
from lightning_decgan.strategy.introspection.variables import is_variable, name_of
from lightning_decgan.strategy.loop.adapter import TrainerAdapter

_MOST_ACCUMULATED = 256  # after this many batches without any optimizer step, a step counts as complete
_ONE_PACE = "let all workers keep one pace: --pace equal"
_DECLARE = (
    "If each worker may keep its own value, say --own-attribute NAME. If it is small and must be the same on all, say"
    " --shared-attribute NAME"
)
_DECLARE_VARIABLE = (
    "If each worker may keep its own value, say --own-attribute NAME. To share a global variable, first make it an"
    " attribute of the module"
)
_TEST_STEP_FIRST = "Test the step before the rank: `global_step % 100 == 0 and is_global_zero`"
_CALL_RARELY = "Make that call in fewer steps, or begin the run on the fastest machine"
_DECLARE_UNWATCHED = "If it does not change, or each worker may keep its own value, say --own-attribute NAME"
_CHECKPOINT = Reason("a checkpoint is due", "Save less often")
_LOGGING = Reason("rank 0 logs them", "Raise log_every_n_steps, or begin the run on the fastest machine", True)
_BUFFERS = Reason("workers get the buffers of rank 0 in an epoch's first batch", "Make the epochs longer")
_EPOCH = Reason("the hooks at the end of each epoch need a batch", "Make the epochs longer")


class Skipping:
    """Decides which batches this worker skips in one `fit`, and makes the records of those that it trains."""

    def __init__(self, run: Run, engine: Engine, adapter: TrainerAdapter, epochs: Epochs, means: Means) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._epochs, self._means = epochs, means
        self._trainer, self._world = run.trainer, engine.peers.world
        self._has_just_skipped = False  # after a skip, the worker trains a batch before it skips again
        self._has_run_hooks = True  # whether epoch or validation hooks have run since the last batch
        self._shares_buffers = False  # whether they wrote to buffers, which workers take from the first in this batch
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
        is_idle = bool(self._epochs.workers_with_samples(batches))  # this worker has no samples left, but others have
        records = engine.choose_skipped(lambda: self._choose(is_idle))
        self._waiting.note_skipped(sum(not record.is_within_step for record in records))
        self._has_just_skipped |= bool(records)
        if len(records) > 0 and engine.group.decide("a look for data", lambda: is_idle):
            engine.gossip_while_idle()
        if records and not self._has_said_skipping and engine.roster.is_slower:
            self._say_skipping()
        return records

    def _choose(self, is_idle: bool) -> list[BatchRecord]:
        _, batches = position = self._position
        if self._accumulated or self._epochs.must_train(batches):
            return []
        if self._has_just_skipped and not is_idle and not self._engine.peers.collectives.awaited:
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
        has_hook = bool(find_hook(trainer, "on_train_epoch_end"))
        return not self._has_trained or has_hook or internals.logs_epochs(trainer)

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
        program, (_, batches) = self._adapter.program, self._position
        # Every worker has run the hooks, so their changes do not count as the batch's.
        changed = map(program.attribute, program.find_changes() if self._has_run_hooks else ())
        self._shares_buffers = not batches and any(attribute and attribute.is_buffer for attribute in changed)
        self._has_run_hooks = self._has_just_skipped = False
        self._run.accesses.rank_read_at = self._run.accesses.first_only_at = ""
        self._engine.optimizers.stepped.clear()
        self._step_before = self._trainer.global_step
        self._savers_before = self._adapter.savers()

    def end_batch(self) -> BatchRecord:
        """Return the record of the batch just trained, with what it changed and who must train it too."""
        record = self._adapter.batch_record()
        has_stepped = self._trainer.global_step > self._step_before or bool(self._engine.optimizers.stepped)
        self._accumulated = 0 if has_stepped else (self._accumulated + 1) % _MOST_ACCUMULATED
        self._follow_length(record, has_stepped)
        self._has_trained = True
        self._last = record
        is_within_step = bool(self._accumulated)
        changes = self._adapter.changes.look(bool(self._engine.roster.skipping), is_within_step)
        reasons = [*self._reasons_in_batch(), *self._reasons_in_state(changes)]
        self._reasons |= dict.fromkeys(reasons)
        if not is_within_step:
            of_epoch = [_EPOCH] if record.is_last and self._has_epoch_results() else []
            self._waiting.note_trained([*self._reasons] or of_epoch)
            self._reasons = {}
        return record._replace(
            is_within_step=is_within_step,
            values=changes.values or "",
            is_for_all=changes.values is None or not all(reason.is_for_first for reason in reasons),
            is_for_first=bool(reasons),
        )

    def _reasons_in_state(self, changes: Changes) -> Iterator[Reason]:
        """Yield a reason for each attribute or variable that forbids skipping the batch just trained."""
        program = self._adapter.program
        changed = dict.fromkeys(map(program.whole_of, changes.forbidding))
        for whole in changed:
            advice = _DECLARE_VARIABLE if is_variable(whole) else _DECLARE
            yield Reason(f"they change {name_of(program.public_path(whole))}", advice)
        for path in changes.unwatched:
            if (whole := program.whole_of(path)) not in changed:
                why = "looks like a copy of weights" if path in program.weight_copies else "is large or an iterator"
                name = name_of(program.public_path(whole))
                yield Reason(f"{name} {why}, so the strategy cannot see whether it changes", _DECLARE_UNWATCHED)

    def _reasons_in_batch(self) -> Iterator[Reason]:
        """Yield what forbids skipping the batch just trained, apart from changes to attributes."""
        trainer, accesses = self._trainer, self._run.accesses
        call, moment = self._engine.peers.collectives.last
        if self._adapter.savers() != self._savers_before:
            yield _CHECKPOINT
        elif moment == self._world.moment:
            yield Reason(f"they call {call}")
        if self._shares_buffers:
            yield _BUFFERS
        if accesses.rank_read_at:
            yield Reason(f"they read the rank ({accesses.rank_read_at})", _TEST_STEP_FIRST)
        elif accesses.first_only_at:
            yield Reason(f"they check for rank 0 ({accesses.first_only_at})", _CALL_RARELY, is_for_first=True)
        for optimizer in self._engine.optimizers.stepped:  # such a schedule may count the optimizer's own steps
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
            self._epochs.reason = "training_step adds up the gradients of several batches"
        elif trainer.max_steps == -1 and is_within_epoch and last.rates != record.rates:
            self._epochs.reason = "a learning rate changes within it"

    # ---- what the user is told ----

    def _say_skipping(self) -> None:
        """Tell the user that this worker skips batches, and what that means for the user's code."""
        self._has_said_skipping = True
        events, steps = self._engine.events, self._engine.steps
        if users_objects(self._trainer):
            detail = (
                "this worker is slower than others, so it skips some batches and their hooks, and its `global_step`"
                " jumps. It trains each step that changes a number or flag of your module or callbacks. If other code"
                " must run on every worker at step N, such as writing a file, run it once when `global_step >= N`, or"
                f" {_ONE_PACE}"
            )
            events.add("behind", steps, None, detail)
        if name := self._means.moving_average():
            detail = (
                f"{name} changes without an optimizer, like a moving average, so it falls behind when this worker skips"
                " batches. Checkpoints and the final model get it from a faster worker, and so do validations that"
                f" average the models. If your steps need its current value, {_ONE_PACE}"
            )
            events.add("average", steps, None, detail)
