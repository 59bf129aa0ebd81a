"""The training loop for workers without common rounds, which may come and go.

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
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, override

from lightning_decgan.engine.join_state import JoinStates
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.peers import RunEnded
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.evaluation.shares import Validations
from lightning_decgan.strategy.fit_state import Stage
from lightning_decgan.strategy.introspection import snapshots
from lightning_decgan.strategy.introspection.state_transfer import JOIN_STATE_BYTES, summarize
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.loaders import Loaders
from lightning_decgan.strategy.loop.rates import RunsRates
from lightning_decgan.strategy.loop.skipping import Skipping
from lightning_decgan.strategy.loop.steps import NotTrained, Steps
from lightning_decgan.strategy.traits import Traits
from lightning_decgan.utils.temporary import changed


class AsynchronousSteps(Steps):
    """The training loop of one `fit` where workers may skip batches, join and leave. `Steps` describes the methods."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._loaders = Loaders(self._run, self._engine)
        self._epochs = Epochs(self._run, self._engine, self._loaders)
        self._skipping = Skipping(self._run, self._engine, self._adapter, self._epochs)
        self._join_states = JoinStates(self._engine, self._describe)
        self._join_state: dict[str, Any] | None = None  # kept until this joining worker reaches the epoch that it names
        self._until_first_batch = ExitStack()  # holds what is undone before a joining worker's first batch
        self._stream_has_ended = False  # whether this worker's stream has ended in this epoch
        self._has_had_late_worker = self._world.is_outside
        self._is_first_step = False  # whether this worker has joined, and has yet to finish a step
        self._rates = RunsRates(self._engine)
        self._validations = Validations(self._run, self._engine, self._evaluations, self._logs)

    @property
    @override
    def _seeds_each_batch(self) -> bool:
        return self._has_had_late_worker or self._engine.policy.may_skip

    @override
    def close(self) -> None:
        super().close()
        self._until_first_batch.close()
        self._loaders.close()

    @override
    def begin_training(self) -> None:
        self._loaders.follow()
        if self._has_had_late_worker:
            self._loaders.check_late_start()
        if self._run.is_split_in_setup and self._run.settings.mode.is_open:  # no worker can join, so never pause
            self._run.until_return.enter_context(changed(self._run.settings, min_workers=1))
        if (rest := self._checkpoints.loader.rest_of_epoch) is not None:
            self._epochs.load_state_dict(rest)
        super().begin_training()

    @override
    def rest_of_epoch(self) -> dict[str, Any] | None:
        return self._epochs.state_dict()

    @override
    def _finish_training(self) -> None:
        if self._world.is_outside:
            raise RunEnded("the training has ended before this worker could take part")
        last_records = self._run.gather_values(self._adapter.batch_record(), "the last step")
        self._adapter.move_to(max(map(BatchRecord._make, last_records)))

    # ---- a batch ----

    @override
    def _advance(self, train: Callable[[], None]) -> None:
        trainer = self._trainer
        batches_before = self._batches.total.ready
        try:
            train()
        except NotTrained:
            self.follow_stop()
            return
        finally:
            self._run.accesses.watches_ranks = False
        # If no batch was counted, Lightning has only returned to a validation that it is resuming.
        if self._batches.total.ready > batches_before:
            self._epochs.batches_trained += 1
            self.follow_stop()  # this comes first, so that a worker that skips to this batch knows of the stop
            is_urgent = self._batches.is_last_batch or internals.is_ending(trainer)
            record = self._rates.after_batch(self._skipping.end_batch())
            self._engine.end_batch(self._loaders.samples, record, is_urgent)
            self._engine.roster.may_skip &= self._skipping.is_possible
            if self._is_first_step and not record.is_within_step:
                self._is_first_step = False
                with self._adapter.refusing_lack():
                    self._adapter.state_transfer.check_after_first_step()

    @override
    def before_optimizer_step(self) -> None:
        self._rates.apply()

    @override
    def _before_batch(self) -> None:
        """Return if this worker should train the next batch; otherwise skip ahead and raise `NotTrained`."""
        self._loaders.follow()
        while True:
            self._engine.between_batches()
            self._follow_join_state()
            batches = self._batches.current.ready
            # The position that matches collectives across workers. The -1 sorts it before the batch itself.
            before_next_batch = self._trainer.current_epoch, batches + 1, -1
            if self._world.moment != before_next_batch:
                self._world.enter(before_next_batch)
                self._run.update_members()
                self._welcome_newcomers()
            self._leave_if_epoch_has_ended()
            if self._group.ask("a comparison of epochs", self._has_other_epochs):
                self._mesh.join_again("it has trained apart from the others, in epochs of another length")
                continue
            self._epochs.meet_if_due(batches)
            was_furthest = self._engine.clock.furthest.position <= self._position
            if records := self._skipping.choose():
                self._skip(records)
                raise NotTrained
            if not self._wait_for_others(was_furthest) and not self._join_states.is_due:
                if self._is_first_step and not self._skipping.is_within_step:
                    with self._adapter.refusing_lack():
                        self._adapter.state_transfer.check_before_first_step()
                self._rates.follow_leader()
                self._skipping.begin_batch()
                return

    def _leave_if_epoch_has_ended(self) -> None:
        """Skip to the end of the epoch, and raise `NotTrained`, if another worker has ended it here or earlier.

        That can happen when `training_step` fetches batches itself, for example.
        """
        epoch, batches = self._position

        def passed_end() -> BatchRecord | None:
            end = self._engine.clock.end
            is_passed = end.epoch == epoch and end.batch <= batches and self._epochs.plan.epoch == epoch
            return end if is_passed else None

        if end := self._group.ask("a look at the epoch's end", passed_end):
            self._adapter.move_to(BatchRecord._make(end))
            raise NotTrained

    def _has_other_epochs(self) -> bool:
        """Whether the worker that is furthest has had other epochs, so that this one must join the run again.

        Each side of a partition plans its own epochs. When the sides meet again, a worker that has joined one of them
        in the meantime was never evicted by the other, and so would go on with the epochs of its side.
        """
        is_settled = not self._world.is_outside and not self._join_states.is_due
        records = self._engine.clock.furthest, self._engine.clock.end
        return self._run.settings.mode.is_open and is_settled and any(map(self._epochs.contradicts, records))

    def _wait_for_others(self, was_furthest: bool) -> bool:
        """Wait if this worker may not begin the next batch yet; return whether it must check the records again."""
        engine, position = self._engine, self._position
        epoch, _ = position

        def has_news() -> bool:
            # Another idle worker may have got the record first, and may already wait in a collective after the batch.
            is_in_batch = not engine.peers.collectives.awaited.keys().isdisjoint(self._workers_to_follow())
            is_awaited = is_in_batch or self._epochs.is_called or self._early_ends.is_told(epoch)
            return is_awaited or engine.clock.furthest.position > position or self._join_states.is_due

        if not self._group.ask("a look for data", lambda: was_furthest and bool(self._workers_to_follow())):
            engine.wait_for_stragglers(or_until=self._has_other_epochs)
            return False
        engine.wait(lambda: has_news() or not self._workers_to_follow(), self._workers_to_follow, "to train on")
        return self._group.decide(
            "a look for news", lambda: engine.clock.furthest.position > position or self._epochs.is_called
        )

    def _workers_to_follow(self) -> list[int]:
        """Return the workers whose record of the next batch this worker must wait for.

        It needs that record if it has no data left, or if it must learn whether the batch is a stream's last.
        """
        if math.isinf(self._epochs.plan.length) and self._engine.roster.skips:
            return [*{*self._workers_that_do_not_skip()} - {*self._group.workers}]
        if self._skipping.is_within_step:
            return []
        _, batches = self._position
        return self._epochs.workers_with_samples(batches)

    @override
    def _fetch(self) -> tuple[Any, bool]:
        fetched, has_run_out = self._loaders.fetch()
        length = self._epochs.plan.length
        batch = self._batches.current.ready + 1
        if math.isfinite(length):
            return fetched, batch >= length
        is_last = self._is_end_of_streams(batch, has_run_out)
        return fetched, self._group.decide("the end of a stream", lambda: is_last)

    def _is_end_of_streams(self, batch: int, has_run_out: bool) -> bool:
        """Whether `batch` ends an epoch of streams: all workers that do not skip have reached the end of theirs."""
        epoch = self._trainer.current_epoch
        others = self._workers_that_do_not_skip  # a function, because workers may be lost during the wait
        self._stream_has_ended |= has_run_out
        if self._engine.roster.skips and others():
            record = self._engine.clock.at((epoch, batch))
            return record.is_last if record else all(self._stream_ends.have_ended(epoch, batch, others()))
        if has_run_out or not self._stream_has_ended or not self._stream_ends.has_noted(epoch):
            self._stream_ends.note(epoch, batch, self._stream_has_ended)
        return self._stream_has_ended and not self._stream_ends.goes_on(batch, others)

    def _workers_that_do_not_skip(self) -> list[int]:
        statuses = self._mesh.statuses(self._world.present())
        not_skipping = [worker for worker, status in statuses.items() if not status.get("skips")]
        return [worker for worker in not_skipping if worker != self._mesh.worker]

    @override
    def _follow_others(self, batch: int) -> None:
        engine = self._engine
        position = self._trainer.current_epoch, batch

        def others() -> list[int]:
            return [worker for worker in self._world.present() if worker != self._mesh.worker]

        def is_done_waiting() -> bool:
            return bool(engine.clock.at(position) or engine.peers.collectives.awaited or not others())

        if self._does_group_step(False):
            engine.gossip()
        self._mesh.wait(is_done_waiting, others, "to train on")
        self._skip([engine.clock.at(position) or self._adapter.batch_record()])

    def _skip(self, records: list[BatchRecord]) -> None:
        """Count the batches of these records as done, and adopt the shared values that have changed in them."""
        last = records[-1]
        values: dict[str, Any] = {}
        for record in records:
            for path, value in snapshots.from_json(record.values).items():
                values.pop(path, None)  # the order matters, as a dictionary and its entries may both be set
                values[path] = value
        if values:
            self._adapter.attributes.assign(values)
        self._adapter.move_to(last)
        moment = (*last.position, 0)
        if self._world.moment != moment:
            self._world.enter(moment)
        self._engine.pacing.note_progress(last.steps)

    @property
    def _position(self) -> tuple[int, int]:
        """The current epoch, and how many of its batches are done."""
        return self._trainer.current_epoch, self._batches.current.ready

    # ---- epochs ----

    @override
    def _enter_epoch(self) -> None:
        if self._join_states.is_due or self._join_state:
            self._go_to_epoch_of_join_state()
        self._stream_has_ended = False
        self._skipping.note_hooks()
        super()._enter_epoch()
        self._run.update_members()
        self._welcome_newcomers()
        with self.edits.reseeding():
            self.draws.before_hooks("start of epoch", self._trainer.current_epoch, reseeds=self._seeds_each_batch)

    @override
    def end_epoch(self, original: Callable[[], None]) -> None:
        if self._join_state is None:
            self._loaders.end_epoch(self._epochs.batches_trained)
            self.draws.before_hooks("end of epoch", self._trainer.current_epoch, reseeds=self._seeds_each_batch)
            super().end_epoch(original)
        else:  # This worker has just joined, and the run has already left this epoch.
            internals.forget_logged_values(self._trainer)
            self._enter_epoch()

    # ---- newcomers ----

    def _welcome_newcomers(self) -> None:
        self._has_had_late_worker |= self._join_states.send_to_newcomers()

    def _describe(self) -> dict[str, Any]:
        """Return what a joining worker needs at its first batch: counters, the epoch's plan and the user's attributes.

        This message is called a join state, and `join_state.py` sends it.
        """
        is_before_hooks = self._is_at_epoch_start
        record = self._adapter.batch_record()
        return {
            "record": [*record._replace(batch=0 if is_before_hooks else record.batch, is_last=False)],
            "is_before_hooks": is_before_hooks,
            "loaded_in": internals.loaded_in(self._trainer),
            "next_check": self._time_limits.next_check,
            "epochs": self._epochs.describe(),
            "asked_in": self._step_counts and self._step_counts.asked_in,
            "traits": [*self._run.traits],
            "program": self._adapter.describe_program(JOIN_STATE_BYTES),
        }

    def _wait_for_join_state(self) -> dict[str, Any]:
        """Wait for this worker's join state. If all others have gone meanwhile, make one from the furthest record."""
        if (join_state := self._join_states.wait()) is not None:
            return join_state
        own_record = self._engine.joiner.own_record()
        self._engine.clock.drop_lost_progress()
        furthest = BatchRecord._make(self._group.decide("a look at the run", lambda: self._engine.clock.furthest))
        record = furthest if furthest.position > own_record.position else own_record
        if record.is_last:
            record = record._replace(epoch=record.epoch + 1, batch=0, is_last=False)
        since = self._mesh.members.own.since
        self._mesh.update(since=min(since, (self._mesh.session, record.epoch, 0)))
        self._join_states.forget()
        return self._describe() | {"record": [*record], "is_before_hooks": False, "epochs": None}

    def _go_to_epoch_of_join_state(self) -> None:
        """Move a joining worker to the epoch of its join state, before Lightning runs the epoch's start hooks."""
        trainer, first_missed = self._trainer, self._adapter.first_missed_epoch
        join_state = self._join_state = self._join_state or self._wait_for_join_state()
        record = BatchRecord(*join_state["record"])
        self._adapter.take_over_program(join_state["program"], range(first_missed, record.epoch))
        with self._world.echoing():
            internals.load_as_in_epoch(trainer, join_state["loaded_in"])
        internals.set_epoch(trainer, record.epoch)
        self._adapter.move_to(record)
        if join_state["is_before_hooks"]:
            self._take_join_state(join_state)
        else:
            self._until_first_batch.enter_context(self._adapter.ignoring_known_parameters())

    def _follow_join_state(self) -> None:
        """Before a batch, move a worker that has joined to the position that the others' join state names."""
        if self._join_states.is_due:  # the others had evicted this worker, and it has joined again
            self._join_state = self._wait_for_join_state()
            record = BatchRecord(*self._join_state["record"])
            if self._join_state["is_before_hooks"] or record.epoch != self._trainer.current_epoch:
                raise StopIteration  # end this epoch; `_enter_epoch` then goes to the join state's
        if self._join_state is not None:
            self._take_join_state(self._join_state)

    def _take_join_state(self, join_state: dict[str, Any]) -> None:
        """Load the counters, the user's state and the epoch's plan from a join state."""
        record = BatchRecord(*join_state["record"])
        self._join_state = None
        self._until_first_batch.close()
        self._loaders.follow()
        self._adapter.take_over_program(join_state["program"])
        self._adapter.move_to(record)
        self._epochs.take_over(join_state["epochs"], record.batch)
        self._skipping.begin_as_newcomer()
        self._is_first_step = True
        if copied := {name for name in self._adapter.state_transfer.copied if not name.endswith("training")}:
            detail = f"this worker has copied {summarize(copied)}. To keep its own instead, say --own-attribute NAME"
            self._engine.events.add_once("copied", self._engine.steps, None, detail)
        self._rates.has_joined = self._has_had_late_worker = True
        needs_every_step = self._run.traits.needs_every_step  # this machine's script may have another callback
        self._run.traits = Traits(*join_state["traits"])._replace(needs_every_step=needs_every_step)
        if self._step_counts is not None:
            self._step_counts.asked_in = join_state["asked_in"]
        self._time_limits.next_check = join_state["next_check"]
        self._time_limits.begin_timing()

    # ---- validations ----

    @override
    def _run_validation(self, validate: Callable[[], None]) -> None:
        if self._run.stage is not Stage.TRAINING:
            validate()
            return
        self._skipping.note_hooks()
        with self._validations.agreed():
            validate()
