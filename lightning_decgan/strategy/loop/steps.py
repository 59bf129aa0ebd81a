"""The part of the training loop that all runs have in common.

`replaced_methods.py` hands four methods of Lightning's loop to `Steps`. Each runs at a moment: a tuple that names a
point in the training. Collectives of different workers are paired if they are called at the same moment.

    begin_epoch   an epoch's start      moment (epoch, 0, 0)
    advance       a batch               moment (epoch, batch, 0)
    after_batch   perhaps a validation  moment (epoch, batch, 1)
    end_epoch     the hooks at its end  moment (epoch, LAST, 2)

Two subclasses add the rest. In `rounds.py` all workers go through the same batches. In `asynchronous.py` they may come
and go, and the collectives that divide the data among them run before a batch, at (epoch, batch, -1).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.edit_notices import Notices
from lightning_decgan.engine.epoch_ends import Ends
from lightning_decgan.engine.step_counts import StepCounts
from lightning_decgan.gossip.averaging.edits import Edits
from lightning_decgan.launch.activity import Activity
from lightning_decgan.peers.protocols.world import LAST, Participants
from lightning_decgan.peers.stop import Stop
from lightning_decgan.strategy import added_hooks, internals
from lightning_decgan.strategy.checkpoints.own_model import OwnModel
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.introspection.hooks import has_hook, is_users_hook
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.timed_callbacks import TimeLimits
from lightning_decgan.strategy.outputs.metric_sync import Logs
from lightning_decgan.strategy.outputs.progress import TrainerDetails
from lightning_decgan.utils.temporary import changed


class NotTrained(Exception):
    """Raised to leave Lightning's code for a batch that this worker has counted as done without training it."""


class Steps:
    """Runs the batches and epochs of one `fit`.

    Attributes:
        draws: decides which random numbers the batches and hooks get.
        edits: detects the changes that hooks make to the model.
        own_model: saves this machine's model when it leaves, or when the training ends.
    """

    def __init__(
        self,
        run: Run,
        engine: Engine,
        adapter: TrainerAdapter,
        logs: Logs,
        evaluations: Evaluations,
        checkpoints: Checkpoints,
    ) -> None:
        self._run, self._engine, self._adapter = run, engine, adapter
        self._trainer = run.trainer
        self._logs, self._evaluations, self._checkpoints = logs, evaluations, checkpoints
        self._mesh, self._world, self._group = engine.peers.mesh, engine.peers.world, engine.group
        self._batches = self._trainer.fit_loop.epoch_loop.batch_progress
        self._stop = Stop(engine.peers)
        self._is_stop_agreed = self._has_met_group = False
        self._time_limits = TimeLimits(self._trainer)
        # For streams, which are loaders without a length.
        self._stream_ends = Ends("fetched", engine.peers, engine.clock)
        # For epochs that `on_train_batch_start` ends by returning -1.
        self._early_ends = Ends("begun", engine.peers, engine.clock)
        self._may_end_early = has_hook(self._trainer, "on_train_batch_start")
        self._group_may_end_early: bool | None = None  # a script may give a callback to one rank alone
        self._step_counts: StepCounts | None = None  # only a step of the user's can leave out an optimizer's
        self._global_step_before = 0
        self.own_model = OwnModel(run, checkpoints)
        assert run.draws is not None
        self.draws = run.draws
        self.edits = Edits(run.module)
        self._notices = Notices(engine, self.edits, self._has_epoch_hooks)
        self.edits.open()
        run.launcher.progress.details = TrainerDetails(self._trainer)

    def close(self) -> None:
        """Stop watching the other workers and reporting progress, at the end of `fit`."""
        for part in (self._stop, self._stream_ends, self._early_ends):
            part.close()
        self._run.launcher.progress.details = None

    @property
    def _is_at_epoch_start(self) -> bool:
        """Whether this worker is at the moment (epoch, 0, 0): it has entered an epoch, but none of its batches."""
        return self._world.moment[1:] == (0, 0)

    def _has_epoch_hooks(self) -> bool:
        return has_hook(self._trainer, "on_train_epoch_start", "on_train_epoch_end")

    # ---- what differs with the pace ----

    @property
    def _seeds_each_batch(self) -> bool:
        """Whether each batch gets its own seed, because some workers may train a batch that others leave out."""
        raise NotImplementedError

    def begin_training(self) -> None:
        """Start the timers and enter the first epoch. Call this after `Engine.begin` has started or joined the run."""
        module = self._run.module
        if not module.automatic_optimization and is_users_hook(module, "training_step"):
            self._step_counts = StepCounts(self._engine)
        self._time_limits.begin_timing()
        self._evaluations.begin_training()
        if not getattr(self._run.module, "_draws_own_latents", False):
            self.draws.cure = "add the callback lightning_decgan.callbacks.OwnRandomNumbers()"
        self._enter_epoch()

    def has_trained(self) -> None:
        """React to a trained batch, before the other `on_train_batch_end` hooks run."""

    def before_optimizer_step(self) -> None:
        """Prepare for the step of an optimizer."""

    def rest_of_epoch(self) -> dict[str, Any] | None:
        """Return what a checkpoint needs, in addition to Lightning's counters, to resume within this epoch."""
        return None

    def _advance(self, train: Callable[[], None]) -> None:
        """Run one batch by calling `train`, which is Lightning's code for a batch and may raise `NotTrained`."""
        raise NotImplementedError

    def _before_batch(self) -> None:
        """Prepare for a batch, just before Lightning fetches it."""

    def _fetch(self) -> tuple[Any, bool]:
        """Return the next batch, and whether it is the last of the epoch."""
        fetcher = internals.fetcher(self._trainer)
        return next(fetcher), fetcher.done

    def _follow_others(self, batch: int) -> None:
        """Keep up with the other workers through a batch that only they train; `batch` counts from 1 in the epoch."""
        raise NotImplementedError

    def _run_validation(self, validate: Callable[[], None]) -> None:
        """Run a validation by calling `validate`, which is Lightning's code for it."""
        validate()

    def _enter_epoch(self) -> None:
        """Move to the start of the Trainer's current epoch, before its hooks run."""
        self._world.enter((self._trainer.current_epoch, 0, 0))

    def _finish_training(self) -> None:
        """Finish up after all workers have done their last batch."""

    # ---- a batch ----

    def advance(self, original: Callable[[Any], None], _: Any) -> None:
        """Replace the epoch loop's `advance`: train the next batch, or skip it, or end the epoch."""
        self._run.before_batch()
        self._run.check_signal()
        is_training = self._run.stage is Stage.TRAINING

        def train() -> None:
            # Act as a single worker until Lightning fetches the batch, or Lightning would broadcast its SIGTERM flag.
            participants = self._world.participants
            self._world.participants = Participants.SOLO
            try:
                see_batch_start = self._see_batch_start if is_training and self._may_end_early else None
                with added_hooks.seeing_batch_start(see_batch_start):
                    original(
                        added_hooks.Batches(internals.fetcher(self._trainer), lambda: self._begin_batch(participants))
                    )
            finally:
                self.draws.restore(keeps_new_seed=True)
                self._world.participants = participants

        if not is_training:
            train()
            return
        if internals.is_resumed_epoch_over(self._trainer) or (self._is_at_epoch_start and self.follow_stop()):
            raise StopIteration  # this is how Lightning's epoch loop is ended
        self._advance(train)

    def _begin_batch(self, participants: Participants) -> tuple[Any, bool]:
        """Begin a batch when Lightning fetches it, and return the batch and whether it is the last of the epoch.

        Until now `advance` has kept this worker out of collectives. From here on they include `participants` again.
        """
        self._world.participants = participants
        if self._run.stage is not Stage.TRAINING:
            return Steps._fetch(self)
        self.edits.close()
        self._before_batch()
        position = self._trainer.current_epoch, self._batches.current.ready + 1
        self._engine.begin_batch(position)
        self._run.update_members()
        self._run.check_split()
        if self._group_may_end_early is None:
            self._group_may_end_early = self._group.any("a comparison of hooks", self._may_end_early)
        self._has_met_group = False
        self.draws.before_step(self._group)
        fetched = self._fetch()
        if self._seeds_each_batch:
            self.draws.save()
            self.draws.seed("batch", *position)
        if not self._batches.total.ready:  # latent diffusion models set their scale in the first `on_train_batch_start`
            self.edits.open()
        return fetched

    def _see_batch_start(self, response: Any) -> None:
        """Handle the result of `on_train_batch_start`.

        A result of -1 ends the epoch if all workers return it. Otherwise this worker leaves the batch to the others.
        """
        batch = self._batches.current.ready
        self._early_ends.note(self._trainer.current_epoch, batch - 1, is_last=response == -1)
        if response == -1 and self._early_ends.goes_on(batch - 1, self._workers_with_data):
            if self._step_counts is not None:
                self._step_counts.note((self._trainer.current_epoch, batch), 0)
            self._follow_others(batch)
            raise NotTrained

    def _workers_with_data(self) -> list[int]:
        """Return the workers that may still have batches to train in this epoch."""
        return self._world.present()

    def before_training_step(self) -> None:
        """Share the changes that hooks have made to the model, once the hooks before a batch have run."""
        if self._run.stage is Stage.TRAINING:
            self.edits.close()
            self._notices.exchange(self._trainer.current_epoch)
            self.own_model.has_trained = True
            self._global_step_before = self._trainer.global_step
            # An optimizer such as L-BFGS calls `training_step` several times.
            if self._may_only_follow and not self._has_met_group:
                with self._run.accesses.ignored():
                    self._does_group_step(not internals.only_accumulates(self._trainer))

    def after_manual_step(self) -> None:
        """Agree with the other workers on the number of optimizer steps that `training_step` has taken."""
        if self._step_counts is not None:
            position = self._trainer.current_epoch, self._batches.current.ready
            steps = self._trainer.global_step - self._global_step_before
            if missing := self._step_counts.count_missing(position, steps, self._workers_with_data):
                internals.set_global_step(self._trainer, self._trainer.global_step + missing)

    @property
    def _may_only_follow(self) -> bool:
        """Whether some member of this worker's group may come to `_follow_others`."""
        return bool(self._group_may_end_early)

    def _does_group_step(self, steps: bool) -> bool:
        """Return whether any member of this worker's group ends a step in this batch; `steps` says if this one does.

        A member that trains nothing in the batch must then gossip with the others.
        """
        self._has_met_group = True
        return self._group.any("the start of a training step", steps)

    def clip_gradients(
        self, original: Callable[..., None], optimizer: Any, clip_val: float = 0.0, *args: Any, **kwargs: Any
    ) -> None:
        """Correct the gradients for this site's data, and clip them as `gradient_clip_val` or the module asks."""
        inner = getattr(optimizer, "_optimizer", optimizer)  # unwraps a LightningOptimizer
        if clip_val:
            # With manual optimization and a scaler, only the program knows whether the gradients are still scaled.
            has_scaler = getattr(self._trainer.precision_plugin, "scaler", None) is not None
            if self._trainer.lightning_module.automatic_optimization or not has_scaler:
                self._engine.correct_gradients(inner)
        original(optimizer, clip_val, *args, **kwargs)

    def run_batch_end_hook(self, callback: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run `on_train_batch_end` of a callback that may save or stop after a set time, such as `Timer`.

        Checking that time takes a collective, so it is done only in a few batches that the workers have agreed on.
        """
        self._time_limits.after_batch(callback, hook, *args, **kwargs)

    def after_batch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Replace the epoch loop's `on_advance_end`: validate if that is due, and then agree on whether to stop."""
        if self._run.stage is Stage.TRAINING:
            batch = self._batches.current.ready
            moment = self._trainer.current_epoch, (LAST if self._batches.is_last_batch else batch), 1
            self._world.enter(moment, batch)
        if internals.is_validation_due(self._trainer):
            self._evaluations.prepare_validation()
            with self.own_model.validating():
                self._run_validation(lambda: original(fetcher))
            self.draws.restore(keeps_new_seed=False)  # in case that this worker has left the validation out
        else:
            original(fetcher)
        self._logs.write_rows()
        self.follow_stop()

    # ---- epochs, and the end ----

    def begin_epoch(self, original: Callable[[], None]) -> None:
        """Run the hooks at the start of an epoch, and take over the seeds that they set."""
        original()
        self.draws.after_hooks(self._trainer.current_epoch)

    def end_epoch(self, original: Callable[[], None]) -> None:
        """Run the hooks at the end of an epoch."""
        if self._run.stage is not Stage.TRAINING:
            original()
            return
        if self._is_at_epoch_start and self._trainer.should_stop and not self.follow_stop():
            # A hook at the start of the epoch wants to stop, but other workers have already begun a batch.
            self._trainer.fit_loop.advance()
        self._world.enter((self._trainer.current_epoch, LAST, 2), self._batches.current.ready)
        self._run.update_members()
        if self._notices.is_due_each_epoch:
            self.edits.open()
        if self._engine.policy.may_skip:
            self._engine.broadcasts.drop_older(self._engine.steps)
        with self._evaluations.ending_epoch():
            self._logs.end_epoch()
            original()
        has_all_steps = 0 <= self._trainer.max_steps <= self._trainer.global_step
        if self._step_counts is not None and not has_all_steps and (skipped := self._step_counts.end_epoch()):
            internals.set_global_step(self._trainer, self._trainer.global_step - skipped)
        self._notices.is_due = True
        self.follow_stop()
        self._enter_epoch()

    def before_last_hooks(self) -> None:
        """End the gossip and give the model the average, before the `on_train_end` hooks run."""
        run, engine = self._run, self._engine
        if run.stage is not Stage.TRAINING:  # this is the end of a Tuner's search
            self._evaluations.apply_mean()
            return
        with Activity("ending the training"):
            engine.end()
            self._checkpoints.wait_for_all()  # the training is not over while other workers still train
            self._logs.write_rows(is_last_call=True)
            self._finish_training()
            self._evaluations.apply_mean()
            if not run.settings.mode.has_rounds:
                self._checkpoints.bring_to_first()
        run.stage = Stage.OVER
        engine.drift.see_end(engine.steps)

    def after_last_hooks(self) -> None:
        """Average again if the `on_train_end` hooks have changed the weights, for example to a moving average."""
        consensus, peers = self._engine.consensus, self._engine.peers
        is_changed = not consensus.is_applied or consensus.is_changed()
        are_changed = peers.collectives.gather_values("the end", is_changed)
        if are_changed.keys() < {*peers.world.workers}:  # a worker that was lost in the hooks may have been rank 0
            with changed(self._run, stage=Stage.TRAINING):
                self._run.update_members()
        if True in are_changed.values():
            consensus.restore()
            self._evaluations.apply_mean()
        if self._run.stage is Stage.OVER:
            self.own_model.save_at_end()

    def follow_stop(self) -> bool:
        """Make `should_stop` true on all workers or on none yet, and return whether to stop.

        Call this at the end of a moment.
        """
        trainer = self._trainer
        self._is_stop_agreed &= trainer.should_stop  # a Tuner's search resets `should_stop`
        if self._run.stage is Stage.TRAINING and not self._is_stop_agreed and not self._world.is_outside:
            wants_to_stop = trainer.should_stop and internals.may_stop(trainer)
            self._is_stop_agreed = self._stop.is_due(wants_to_stop)
            trainer.should_stop = self._is_stop_agreed or (trainer.should_stop and not wants_to_stop)
        return self._is_stop_agreed
