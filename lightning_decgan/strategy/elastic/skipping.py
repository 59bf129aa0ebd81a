"""Decides which of a Trainer's batches a slower worker may skip, and tells the user about it.

After each step a worker publishes a batch record with its counters. If the step must not be skipped, the record also
says why: for example, the user's code has changed something that rarely changes, or has checked whether it runs on the
first worker.
"""

from __future__ import annotations

import json
from typing import Any

from lightning_decgan.gossip.run.clock import BatchRecord
from lightning_decgan.node import Node
from lightning_decgan.strategy import patches
from lightning_decgan.strategy.elastic.epochs import Epochs
from lightning_decgan.strategy.evaluation.means import Means
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.program import has_hook, users_objects
from lightning_decgan.strategy.loop.node_adapter import TrainerAdapter

_MOST_ACCUMULATED = 256  # after this many batches without any optimizer step, a step counts as complete
_IN_A_ROW = 8  # after this many unskippable steps in a row, the log says that a slower worker holds the others back
_ONE_PACE = "let all workers keep one pace: --pace equal"


class Skipping:
    """Decides which batches this worker skips in one `fit`, and makes the records of those that it trains."""

    def __init__(self, run: Run, node: Node, adapter: TrainerAdapter, epochs: Epochs, means: Means) -> None:
        self._run, self._node, self._adapter = run, node, adapter
        self._epochs, self._means = epochs, means
        self._trainer, self._world = run.trainer, node.peers.world
        self._has_just_skipped = False  # after a skip, the worker trains a batch before it skips again
        self._has_run_hooks = True  # whether epoch or validation hooks have run since the last batch
        self._accumulated = 0  # batches since the last step
        self._forced = 0  # steps in a row that this worker would have skipped if that were allowed
        self._has_trained = self._has_said_skipping = False
        # The global step and the state of the checkpoint callbacks before the batch.
        self._step_before = 0
        self._savers_before: list[dict[str, Any]] | None = None
        self._last = BatchRecord(epoch=-1)  # the record of the last batch that this worker trained
        self._kinds: dict[str, str] = {}  # the kinds of objects in the run that this worker has joined

    # ---- a worker that skips ----

    def choose(self) -> list[BatchRecord]:
        """Return the records of the batches that this worker should skip next; empty if it should not skip."""
        node, position = self._node, self._position
        _, batches = position
        if self._accumulated or self._epochs.must_train(batches):
            return []
        is_idle = bool(self._epochs.workers_with_samples(batches))  # this worker has no samples left, but others have
        if self._has_just_skipped and not is_idle and not node.peers.collectives.awaited:
            return []
        records = node.pacing.choose(position, lambda record: not self._why_not_skipped(record), is_idle)
        self._has_just_skipped |= bool(records)
        if records and is_idle:
            node.gossip_while_idle()
        if records and not self._has_said_skipping and node.roster.is_slower:
            self._say_skipping()
        return records

    @property
    def is_within_step(self) -> bool:
        """Whether this worker is in the middle of accumulating gradients for a step."""
        return bool(self._accumulated)

    @property
    def _position(self) -> tuple[int, int]:
        return self._trainer.current_epoch, patches.batches_done(self._trainer)

    def _why_not_skipped(self, record: BatchRecord) -> str:
        """Return why this worker must train the batch of `record`; "" if it may skip it."""
        if record.epoch != self._trainer.current_epoch:
            return "it is in a later epoch"
        if record.is_last and not self._epochs.batches_trained and self._has_epoch_results():
            return "epochs are short, and the hooks at the end of each need a batch"
        return record.why_for_all or (record.why_for_first if self._world.is_first else "")

    def _has_epoch_results(self) -> bool:
        """Whether the hooks at the end of an epoch may depend on results that the epoch's batches have collected."""
        trainer = self._trainer
        return not self._has_trained or has_hook(trainer, "on_train_epoch_end") or patches.logs_epochs(trainer)

    # ---- a worker that trains ----

    def note_hooks(self) -> None:
        """Record that the hooks of an epoch or a validation run before the next batch."""
        self._has_run_hooks = True
        self._has_just_skipped = False

    def begin_as_newcomer(self, program: dict[str, Any]) -> None:
        """Forget the earlier batches after this worker has joined a run.

        `program` is the state of the user's module and callbacks, from `describe_program` on a running worker.
        """
        self._accumulated = 0
        self._kinds = program["state"]["kinds"]
        self._last = BatchRecord(epoch=-1)

    def begin_batch(self) -> None:
        """Record the state before a batch that this worker is about to train."""
        if not self._accumulated:
            self._count_forced()
        if self._has_run_hooks:
            self._adapter.program.look_between_steps()
        self._has_run_hooks = self._has_just_skipped = False
        self._run.questions.rank_read_at = ""
        self._node.optimizers.stepped.clear()
        self._step_before = self._trainer.global_step
        self._savers_before = self._adapter.savers()

    def end_batch(self) -> BatchRecord:
        """Return the record of the batch just trained, with what it changed and any reason not to skip it."""
        record = self._adapter.batch_record()
        asker = self._run.questions.rank_read_at
        has_stepped = self._trainer.global_step > self._step_before or bool(self._node.optimizers.stepped)
        self._accumulated = 0 if has_stepped else (self._accumulated + 1) % _MOST_ACCUMULATED
        self._follow_length(record, has_stepped)
        self._has_trained = True
        self._last = record
        record = record._replace(
            is_within_step=bool(self._accumulated),
            why_for_first=f"the program asks for the first worker in each ({asker})" if asker else "",
            why_for_all="a checkpoint is due" if self._adapter.savers() != self._savers_before else "",
        )
        if self._accumulated:
            return record
        self._say_differences()
        values, rare = self._adapter.program.look_after_step(reads_device=bool(self._node.roster.skipping))
        why_for_all = f"the program changes {rare} now and then" if rare else record.why_for_all
        return record._replace(values=json.dumps(values) if values else "", why_for_all=why_for_all)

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
        events, steps = self._node.events, self._node.steps
        if users_objects(self._trainer):
            detail = (
                "this worker is slower than others, so it skips some batches and their hooks, and its `global_step`"
                " jumps. It still gets the changes to the numbers and flags of your module and callbacks. If other code"
                " must run on every worker at step N, such as writing a file, run it once when `global_step >= N`, or"
                f" {_ONE_PACE}"
            )
            events.add("behind", steps, None, detail)
        if name := self._means.moving_average():
            detail = (
                f"{name} changes without an optimizer, like a moving average, so it falls behind when this worker skips"
                " batches. Checkpoints and the final model get it from a faster worker, and validations do unless the"
                f" line is slow. If your steps need its current value, {_ONE_PACE}"
            )
            events.add("average", steps, None, detail)

    def _count_forced(self) -> None:
        """Count the steps in a row that this slower worker may not skip, and tell the user if there are many."""
        node = self._node
        epoch, batches = self._position
        ahead = node.clock.after((epoch, batches)) if node.roster.is_slower and node.roster.skips else []
        batches_in_step = next((count for count, record in enumerate(ahead, 1) if not record.is_within_step), 0)
        next_step = ahead[:batches_in_step]
        reason = max((self._why_not_skipped(record) for record in next_step if record.epoch == epoch), default="")
        self._forced = self._forced + 1 if reason else 0
        if self._forced == _IN_A_ROW:
            detail = f"the others wait for this slower worker, which may not skip its steps: {reason}"
            node.events.add_once("pace", node.steps, None, detail)

    def _say_differences(self) -> None:
        """Warn of objects that differ from the other workers' after this worker has joined.

        This runs after the worker's first step, because the hooks of that step may have made up for what it had missed.
        """
        kinds, self._kinds = self._kinds, {}
        if not kinds:
            return
        for path in self._adapter.program.differing(kinds):
            detail = (
                f"the other workers set {path} to {kinds[path]} before this worker joined. Such an object cannot be"
                " sent, so this worker has a different one. Set it in on_train_epoch_start, or under a condition such"
                " as `global_step >= N` instead of `== N`"
            )
            self._node.events.add("differs", self._node.steps, None, detail)
