"""`Loop`: the training loop of a Trainer. `Loop.advance` tells a batch from top to bottom.

`replaced_methods.py` hands four methods of Lightning's loop to it. Each runs at a moment: a tuple that names a point in
the training. If workers can miss batches, their collectives are paired by these moments.

    begin_epoch   an epoch's start      moment (epoch, 0, 0)
    advance       a batch               moment (epoch, batch, 0), after a wait for it at (epoch, batch, -1)
    after_batch   perhaps a validation  moment (epoch, batch, 1)
    end_epoch     the hooks at its end  moment (epoch, LAST, 2)
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from typing import Any, NoReturn

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.edit_notices import Notices
from lightning_decgan.engine.rates import RunsRates
from lightning_decgan.engine.step_counts import StepCounts
from lightning_decgan.gossip.averaging.edits import Edits
from lightning_decgan.gossip.seeding.seeds import RandomNumbers
from lightning_decgan.launch.activity import Activity
from lightning_decgan.peers.protocols.world import LAST, Participants
from lightning_decgan.strategy import added_hooks, internals
from lightning_decgan.strategy.checkpoints.own_model import OwnModel
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.evaluation.shares import Validations
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.introspection.hooks import has_hook, is_users_hook
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.batches import Batches, NotTrained
from lightning_decgan.strategy.loop.epochs import Epochs
from lightning_decgan.strategy.loop.loaders import Loaders
from lightning_decgan.strategy.loop.newcomers import Newcomers
from lightning_decgan.strategy.loop.pace import Pace
from lightning_decgan.strategy.loop.skipping import Skipping
from lightning_decgan.strategy.loop.timed_callbacks import TimeLimits
from lightning_decgan.strategy.outputs.metric_sync import Logs
from lightning_decgan.strategy.outputs.progress import TrainerDetails
from lightning_decgan.utils.random_state import restored_random_state
from lightning_decgan.utils.temporary import changed


class Loop:
    """Runs the batches and epochs of one `fit`.

    Attributes:
        edits: detects the changes that hooks make to the model.
        own_model: saves this machine's model when it leaves, or when the training ends.
    """

    def __init__(
        self,
        run: Run,
        engine: Engine,
        adapter: TrainerAdapter,
        draws: RandomNumbers,
        logs: Logs,
        evaluations: Evaluations,
        checkpoints: Checkpoints,
    ) -> None:
        self._run, self._engine = run, engine
        self._trainer, self._world = run.trainer, engine.connection.world
        self._logs, self._evaluations, self._checkpoints = logs, evaluations, checkpoints
        self._progress = self._trainer.fit_loop.epoch_loop.batch_progress
        self._may_miss_batches = engine.plan.may_miss_batches
        self._stop = engine.connection.make_stop()
        self._is_stop_agreed = False
        self._time_limits = TimeLimits(self._trainer)
        self._step_counts: StepCounts | None = None  # only a step of the user's can leave out an optimizer's
        if not run.module.automatic_optimization and is_users_hook(run.module, "training_step"):
            self._step_counts = StepCounts(engine)
        self._global_step_before = 0
        self._loaders = Loaders(run, engine)
        self._epochs = Epochs(run, engine, self._loaders)
        self._batches = Batches(run, engine, adapter, self._epochs, self._loaders, self._step_counts)
        self._skipping = Skipping(run, engine, adapter, self._epochs)
        self._rates = RunsRates(engine)
        self._newcomers = Newcomers(
            run,
            engine,
            adapter,
            epochs=self._epochs,
            loaders=self._loaders,
            skipping=self._skipping,
            rates=self._rates,
            time_limits=self._time_limits,
            step_counts=self._step_counts,
        )
        self._pace = Pace(
            run,
            engine,
            adapter,
            epochs=self._epochs,
            batches=self._batches,
            skipping=self._skipping,
            rates=self._rates,
            newcomers=self._newcomers,
            logs=logs,
        )
        self._validations = Validations(run, engine, evaluations, logs)
        self.own_model = OwnModel(run, checkpoints)
        self._draws = draws
        self.edits = Edits(run.module)
        self._notices = Notices(engine, self.edits, self._has_epoch_hooks)
        self.edits.open()
        run.launcher.progress.show(TrainerDetails(self._trainer))

    def close(self) -> None:
        """Stop watching the other workers and reporting progress, at the end of `fit`."""
        for part in (self._stop, self._batches, self._newcomers, self._loaders):
            part.close()
        self._run.launcher.progress.show(None)

    @property
    def _is_at_epoch_start(self) -> bool:
        """Whether this worker is at the moment (epoch, 0, 0): it has entered an epoch, but none of its batches."""
        return self._world.moment[1:] == (0, 0)

    def _has_epoch_hooks(self) -> bool:
        return has_hook(self._trainer, "on_train_epoch_start", "on_train_epoch_end")

    @property
    def _seeds_hooks(self) -> bool:
        """Whether the hooks between epochs get their own seed, because some workers may have missed batches."""
        return self._newcomers.have_come or self._engine.plan.may_skip

    @property
    def _seeds_each_batch(self) -> bool:
        """Whether each batch does, for that reason or because the workers' data may end at different batches."""
        may_drift = not self._epochs.plan.is_even and not internals.takes_batches_itself(self._trainer)
        return self._seeds_hooks or (may_drift and not self._draws.are_own)  # different numbers need not stay in step

    def begin_training(self) -> None:
        """Start the timers and enter the first epoch. Call this after `Engine.begin` has started or joined the run."""
        run = self._run
        self._loaders.follow()
        if self._newcomers.have_come:
            self._loaders.check_late_start()
        else:
            self._epochs.resume(self._checkpoints.loader.rest_of_epoch)
        if run.is_split_in_setup and run.settings.plan.may_join:  # no worker can join, so never pause
            run.until_return.enter_context(changed(run.settings, min_workers=1))
        self._time_limits.begin_timing()
        self._evaluations.begin_training()
        if not getattr(run.module, "_draws_own_latents", False):
            self._draws.mention_same_noise("add the callback lightning_decgan.callbacks.OwnRandomNumbers()")
        self._enter_epoch()

    def rest_of_epoch(self) -> dict[str, Any] | None:
        """Return what a checkpoint needs, in addition to Lightning's counters, to resume within this epoch."""
        return self._epochs.state_dict()

    # ---- a batch ----

    def advance(self, original: Callable[[Any], None], _: Any) -> None:
        """Replace the epoch loop's `advance`: train the next batch, or skip it, or end the epoch.

        `StopIteration` is how Lightning's epoch loop is ended.
        """
        run, engine, trainer = self._run, self._engine, self._trainer
        run.before_batch()
        run.check_signal()
        is_search = run.stage is not Stage.TRAINING
        if not is_search and (internals.is_resumed_epoch_over(trainer) or self._stops_before_epoch()):
            raise StopIteration
        if internals.resumes_validation(trainer):
            original(internals.fetcher(trainer))
            return
        if is_search:  # a Tuner's batches need no plan
            fetcher = internals.fetcher(trainer)
            self._train(original, [next(fetcher)], fetcher.done)
            return

        # Find out which batch comes next, and from which samples.
        self.edits.close()
        self._loaders.follow()
        if not self._may_miss_batches:
            self._epochs.meet_if_due(self._progress.current.ready)
        elif not self._pace.wait_for_batch():
            self.follow_stop()
            return
        epoch, batch = trainer.current_epoch, self._progress.current.ready + 1

        try:
            # Begin it. The ranks stay as they are from here until it ends.
            engine.begin_batch((epoch, batch))
            run.update_members()
            run.check_split()
            self._draws.before_step(engine.group)
            *fetched, is_last = self._batches.fetch(batch)
            if fetched[0] is None:
                if not self._batches.is_trained_by_others(batch):
                    raise StopIteration
                self._follow_others(batch)
            if self._seeds_each_batch:
                self._draws.save()
                self._draws.seed("batch", epoch, batch)
            if not self._progress.total.ready:  # latent diffusion models set their scale in the first batch's hook
                self.edits.open()

            # Lightning runs the hooks and the step, and calls the next section's methods and `Engine.gossip`.
            with added_hooks.seeing_batch_start(self._see_batch_start if self._batches.has_start_hook else None):
                self._train(original, fetched, is_last)
        except NotTrained:
            self.follow_stop()
            return
        finally:
            self._draws.restore(keeps_new_seed=True)
            run.accesses.end_batch()

        # End it. The stop comes first, so that a worker that skips to this batch knows of it.
        self._epochs.count_batch()
        self.follow_stop()
        if self._may_miss_batches:
            self._pace.end_batch(self._loaders.samples)
        else:
            engine.end_batch(self._loaders.samples)

    def _stops_before_epoch(self) -> bool:
        return self._is_at_epoch_start and self.follow_stop()

    def _train(self, original: Callable[[Any], None], fetched: list[Any], is_last: bool) -> None:
        """Run Lightning's code for a batch. It takes the batch out of `fetched`, so that it can free it."""
        with ExitStack() as until_taken:
            # Act as a single worker until Lightning takes the batch, or Lightning would broadcast its SIGTERM flag.
            until_taken.enter_context(changed(self._world, participants=Participants.SOLO))
            if internals.is_resuming(self._trainer):  # Lightning draws a seed for a validation that it counts as done
                until_taken.enter_context(restored_random_state())
            original(added_hooks.OneBatch(internals.fetcher(self._trainer), fetched, is_last, until_taken.close))

    def _follow_others(self, batch: int) -> NoReturn:
        self._logs.pass_batch(batch)
        self._share_edits()
        self._batches.follow_others(batch)

    def _share_edits(self) -> None:
        """Send or apply the changes that hooks have made to the first worker's model."""
        self.edits.close()
        self._notices.exchange(self._trainer.current_epoch)

    # ---- within Lightning's code for a batch ----

    def _see_batch_start(self, response: Any) -> None:
        """Handle the result of `on_train_batch_start`.

        A result of -1 ends the epoch if all workers return it. Otherwise this worker leaves the batch to the others.
        """
        batch = self._progress.current.ready
        if response == -1 and self._batches.is_trained_by_others(batch):
            self._follow_others(batch)

    def before_optimizer_step(self) -> None:
        """Give the optimizers the run's learning rates, if this worker has joined with others."""
        self._rates.apply()

    def before_training_step(self) -> None:
        """Share the changes that hooks have made to the model, once the hooks before a batch have run."""
        if self._run.stage is Stage.TRAINING:
            self._batches.announce_step()
            self._share_edits()
            self.own_model.note_step()
            self._global_step_before = self._trainer.global_step
            self._batches.begin_step()

    def after_manual_step(self) -> None:
        """Agree with the other workers on the number of optimizer steps that `training_step` has taken."""
        if self._step_counts is not None and self._run.stage is Stage.TRAINING:
            position = self._trainer.current_epoch, self._progress.current.ready
            steps = self._trainer.global_step - self._global_step_before
            if missing := self._step_counts.count_missing(position, steps, self._world.present):
                internals.set_global_step(self._trainer, self._trainer.global_step + missing)

    def has_trained(self) -> None:
        """React to a trained batch, before the other `on_train_batch_end` hooks run."""
        if self._run.stage is Stage.TRAINING:
            self._batches.end_step()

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

    # ---- after a batch ----

    def after_batch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Replace the epoch loop's `on_advance_end`: validate if that is due, and then agree on whether to stop."""
        is_training = self._run.stage is Stage.TRAINING
        if is_training:
            batch = self._progress.current.ready
            moment = self._trainer.current_epoch, (LAST if self._progress.is_last_batch else batch), 1
            self._world.enter(moment, batch)
            self._logs.pass_batch(batch)
        if internals.is_validation_due(self._trainer):
            self._evaluations.prepare_validation()
            self._skipping.note_hooks()
            may_differ = is_training and self._may_miss_batches  # the workers' paces, and so their shares
            with self.own_model.validating(), self._validations.agreed() if may_differ else nullcontext():
                original(fetcher)
            self._draws.restore(keeps_new_seed=False)  # in case that this worker has left the validation out
        else:
            original(fetcher)
        self._logs.write_rows()
        self.follow_stop()

    # ---- epochs, and the end ----

    def begin_epoch(self, original: Callable[[], None]) -> None:
        """Run the hooks at the start of an epoch, and take over the seeds that they set."""
        original()
        self._draws.after_hooks(self._trainer.current_epoch)

    def end_epoch(self, original: Callable[[], None]) -> None:
        """Run the hooks at the end of an epoch."""
        if self._newcomers.has_missed_epoch_end:
            internals.forget_logged_values(self._trainer)
            self._enter_epoch()
            return
        self._loaders.end_epoch(self._epochs.batches_trained, self._epochs.plan.length)
        self._draws.before_hooks("end of epoch", self._trainer.current_epoch, reseeds=self._seeds_hooks)
        if self._run.stage is not Stage.TRAINING:
            original()
            return
        if self._is_at_epoch_start and self._trainer.should_stop and not self.follow_stop():
            # A hook at the start of the epoch wants to stop, but other workers have already begun a batch.
            self._trainer.fit_loop.advance()
        self._world.enter((self._trainer.current_epoch, LAST, 2), self._progress.current.ready)
        self._run.update_members()
        if self._notices.is_due_each_epoch:
            self.edits.open()
        self._engine.end_epoch()
        with self._evaluations.ending_epoch():
            self._logs.end_epoch()
            original()
        has_all_steps = 0 <= self._trainer.max_steps <= self._trainer.global_step
        if self._step_counts is not None and not has_all_steps and (skipped := self._step_counts.end_epoch()):
            internals.set_global_step(self._trainer, self._trainer.global_step - skipped)
        self._notices.end_epoch()
        self.follow_stop()
        self._enter_epoch()

    def _enter_epoch(self) -> None:
        """Move to the start of the current epoch, before its hooks run. A worker that joins goes to the run's."""
        self._newcomers.go_to_epoch()
        self._loaders.begin_epoch()
        self._skipping.note_hooks()
        self._world.enter((self._trainer.current_epoch, 0, 0))
        self._run.update_members()
        self._newcomers.welcome()
        with self.edits.reseeding():
            self._draws.before_hooks("start of epoch", self._trainer.current_epoch, reseeds=self._seeds_hooks)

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
            if self._may_miss_batches:
                self._pace.end_training()
            self._evaluations.apply_mean()
            if self._may_miss_batches:
                self._checkpoints.bring_to_first()
        run.begin_stage(Stage.OVER)
        engine.warn_if_apart()

    def after_last_hooks(self) -> None:
        """Average again if the `on_train_end` hooks have changed the weights, for example to a moving average."""
        consensus = self._engine.consensus
        is_changed = not consensus.is_applied or consensus.is_changed()
        are_changed = self._run.collectives.gather_values("the end", is_changed)
        if are_changed.keys() < {*self._world.workers}:  # a worker that was lost in the hooks may have been rank 0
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
