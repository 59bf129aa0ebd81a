"""Brings a worker that joins to the exact batch and state of the others, by a join state (`engine/join_state.py`)."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.join_state import JoinStates
from lightning_decgan.engine.rates import RunsRates
from lightning_decgan.engine.step_counts import StepCounts
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.state_transfer import JOIN_STATE_BYTES, summarize
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.loaders import Loaders
from lightning_decgan.strategy.loop.skipping import Skipping
from lightning_decgan.strategy.loop.timed_callbacks import TimeLimits
from lightning_decgan.strategy.traits import Traits


class Newcomers:
    """Sends the state of the loop's parts to workers that join, and loads it into them if this worker joins.

    Attributes:
        have_come: whether any worker has joined this training late.
    """

    def __init__(
        self,
        run: Run,
        engine: Engine,
        adapter: TrainerAdapter,
        *,
        epochs: Epochs,
        loaders: Loaders,
        skipping: Skipping,
        rates: RunsRates,
        time_limits: TimeLimits,
        step_counts: StepCounts | None,
    ) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._epochs, self._loaders, self._skipping, self._rates = epochs, loaders, skipping, rates
        self._time_limits, self._step_counts = time_limits, step_counts
        self._trainer, self._world = run.trainer, run.world
        self._join_states = JoinStates(engine, self._describe)
        self._join_state: dict[str, Any] | None = None  # kept until this joining worker reaches the epoch that it names
        self._until_first_batch = ExitStack()  # holds what is undone before a joining worker's first batch
        self._is_first_step = False  # whether this worker has joined, and has yet to finish a step
        self.have_come = self._world.is_outside

    def close(self) -> None:
        """Undo what was changed for a first batch that has never come."""
        self._until_first_batch.close()

    @property
    def is_waiting(self) -> bool:
        """Whether this worker has joined, and has yet to get its join state."""
        return self._join_states.is_due

    @property
    def has_missed_epoch_end(self) -> bool:
        """At the end of an epoch, whether this worker has just joined, and the run has already left that epoch."""
        return self._join_state is not None

    def welcome(self) -> None:
        """Send a join state to each worker that takes part from here on."""
        self.have_come |= self._join_states.send_to_newcomers()

    def check_before_step(self) -> None:
        """Before a step, end this worker if it has just joined and lacks a part of the run's state."""
        if self._is_first_step:
            with self._adapter.refusing_lack():
                self._adapter.state_transfer.check_before_first_step()

    def check_after_step(self) -> None:
        """Do the same after a step, which may have shown what is lacking."""
        if self._is_first_step:
            self._is_first_step = False
            with self._adapter.refusing_lack():
                self._adapter.state_transfer.check_after_first_step()

    def _describe(self) -> dict[str, Any]:
        """Return what a joining worker needs at its first batch: counters, the epoch's plan and the user's attributes.

        This message is called a join state, and `join_state.py` sends it.
        """
        is_before_hooks = self._world.moment[1:] == (0, 0)
        record = self._adapter.batch_record()
        return {
            "record": [*record._replace(batch=0 if is_before_hooks else record.batch, is_last=False)],
            "is_before_hooks": is_before_hooks,
            "loaded_in": internals.loaded_in(self._trainer),
            "next_check": self._time_limits.next_check,
            "epochs": self._epochs.describe(),
            "loaders": self._loaders.describe(),
            "asked_in": self._step_counts and self._step_counts.asked_in,
            "traits": [*self._run.traits],
            "program": self._adapter.describe_program(JOIN_STATE_BYTES),
        }

    def _wait_for_join_state(self) -> dict[str, Any]:
        """Wait for this worker's join state. If all others have gone meanwhile, make one from the furthest record."""
        if (join_state := self._join_states.wait()) is not None:
            return join_state
        record = self._join_states.go_on_alone()
        return self._describe() | {"record": [*record], "is_before_hooks": False, "epochs": None}

    def go_to_epoch(self) -> None:
        """Move a joining worker to the epoch of its join state, before Lightning runs the epoch's start hooks."""
        if not self.is_waiting and not self.has_missed_epoch_end:
            return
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

    def go_to_batch(self) -> None:
        """Before a batch, move a worker that has joined to the position that the others' join state names."""
        if self._join_states.is_due:  # the others had evicted this worker, and it has joined again
            self._join_state = self._wait_for_join_state()
            record = BatchRecord(*self._join_state["record"])
            if self._join_state["is_before_hooks"] or record.epoch != self._trainer.current_epoch:
                raise StopIteration  # end this epoch; `go_to_epoch` then goes to the join state's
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
        self._loaders.take_over(join_state["loaders"])
        self._skipping.begin_as_newcomer()
        self._is_first_step = True
        if copied := {name for name in self._adapter.state_transfer.copied if not name.endswith("training")}:
            detail = f"this worker has copied {summarize(copied)}. To keep its own instead, say --own-attribute NAME"
            self._engine.events.add_once("copied", self._engine.steps, None, detail)
        self.have_come = True
        self._rates.note_join()
        self._run.take_over_traits(Traits(*join_state["traits"]))
        if self._step_counts is not None:
            self._step_counts.take_over(join_state["asked_in"])
        self._time_limits.begin_timing(join_state["next_check"])
