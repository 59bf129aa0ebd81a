"""Decides which model and which data an evaluation uses, and which random numbers it draws."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from lightning_decgan.compat.lightning_api import MisconfigurationException
from lightning_decgan.gossip.seeding.generators import get_random_state, go_on_from
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.evaluation.means import Means, Vote
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.checks import check_choice
from lightning_decgan.utils.random_state import RandomState
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_FEWER_MEANS = (
    "Validations, checkpoints and on_train_epoch_end get that mean, so have fewer of them. Or say --evaluate fast"
    " (evaluate='fast' in the strategy). You then promise that no code of yours chooses a model by a score, and that"
    " each score is a mean over samples or a torchmetrics metric that all workers compute"
)

EVALUATIONS = ("consensus", "local", "fast")
"""The values of the strategy's argument `evaluate`."""


class Evaluations:
    """Prepares each validation, test and prediction of one strategy, and cleans up after it.

    Attributes:
        setting: the strategy's argument `evaluate`.
        means: casts this worker's vote on whether to average all workers' models.
        has_mean: whether the workers average their models for the current validation.
        has_collectives: whether the user's code calls collectives in validation steps; None until that is known.
        validators: the workers among which the data of the current validation was divided.
        scripts_state: the random state from before `fit`. The script continues from it when that call returns.
    """

    def __init__(self, run: Run, setting: str) -> None:
        self._run = run
        self.setting = setting
        self.means = Means(run)
        self.has_mean = True
        self.has_collectives: bool | None = None
        self._validates_as: tuple[int, int] | None = None  # the `_place` for which the validation loaders were made
        self.validators: tuple[int, ...] = ()
        self.scripts_state: dict[str, Any] = {}
        self._last_state: dict[str, Any] = {}
        self._calls_before_batches = 0
        self._until_predicted = ExitStack()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_until_predicted": ExitStack()}

    @property
    def model(self) -> str:
        """Which model is evaluated: `"consensus"`, the average of all workers, or `"local"`, each worker's own."""
        return "local" if self.setting == "local" else "consensus"

    @property
    def is_fast(self) -> bool:
        """Whether the user lets a validation differ from DDP's to save time. `shares.py` says how."""
        return self.setting == "fast"

    def vote(self) -> Vote:
        """Return this worker's vote on whether a validation or a checkpoint gets the mean."""
        return self.means.vote(is_required=self.setting == "consensus")

    def choose(self, setting: str) -> None:
        """Change how the workers validate. Raises a ValueError unless `setting` is one of `EVALUATIONS`."""
        check_choice("evaluate", setting, EVALUATIONS)
        self.setting = setting

    @property
    def advice_on_means(self) -> str:
        """How the user can have fewer means, if that is possible."""
        return _FEWER_MEANS if self.setting == "consensus" and self._run.settings.plan.votes_on_means else ""

    def begin_training(self) -> None:
        """Start the timer for means, and warn if checkpoints will not hold the model that is scored."""
        run = self._run
        self.means.begin_training()
        may_have_others = run.settings.plan.may_join or len(run.world.workers) > 1
        savers = internals.savers_by_score(run.trainer)
        if self.model == "local" and savers and may_have_others and run.world.is_first:
            _log.warning(
                "with evaluate='local', %r is a score of each worker's own model, while a checkpoint holds their"
                " average. To file checkpoints under their own scores, set evaluate='consensus'",
                savers[0].monitor,
            )

    def begin_fit(self) -> None:
        """Save the script's random state and forget the last `fit`'s validations, at the start of a `fit`."""
        self.scripts_state = get_random_state()
        self._last_state = {}
        self._validates_as = self.has_collectives = None

    def see_loader(self) -> None:
        """Record for which workers a validation loader of this `fit` is being made."""
        self._validates_as = self._place

    @property
    def _place(self) -> tuple[int, int]:
        """This worker's rank among those that validate on its data, and their number. A joining worker is alone."""
        return (0, 1) if self._run.world.is_outside else self._run.sites.place

    def end_fit(self) -> None:
        """Keep the training's random state, for a checkpoint that the script saves after `fit`."""
        self._last_state = self.state_of_training

    @property
    def state_of_training(self) -> dict[str, Any]:
        """The random state and the seeds from which a resumed run should continue."""
        if self._run.stage is None or self._run.draws is None:
            return self._last_state
        state = self._run.draws.saved_state or RandomState.capture()
        return state.for_checkpoint() | {"draws": self._run.draws.state_dict()}

    def prepare_validation(self) -> None:
        """Save the random state and update the loaders, when a validation is due after this batch."""
        assert self._run.engine is not None
        assert self._run.draws is not None
        self._run.draws.save()  # a validation does not change what the training draws
        if self.is_fast and internals.files_by_score(self._run.trainer):
            self.means.require()
        if self._run.settings.plan.in_rounds:
            # An exchange from an earlier step may still be in flight. Apply it now, before hooks swap in other weights.
            self._run.engine.settle()
        self._follow_ranks()

    def begin(self) -> None:
        """Prepare the model and the loaders at the start of a validation, test or prediction."""
        run = self._run
        if run.stage is None:
            return
        # In the sanity check all workers still have the same model.
        if self.has_mean and not (run.trainer.sanity_checking and self.model == "consensus"):
            self.apply_mean()
        if self._follow_ranks():  # a worker was lost after this worker had taken its share of the data
            internals.validation_loop(run.trainer).reset()
        self.validators = run.world.workers

    @contextmanager
    def among(self, answered: Collection[int]) -> Iterator[None]:
        """Within the block, give ranks and data only to the workers that have answered.

        A worker whose script has left `fit` remains a member of the run until its process ends.
        """
        world = self._run.world
        with world.without(() if world.is_outside else {*world.workers} - {*answered}):
            self._run.update_members()
            yield

    @contextmanager
    def ending_epoch(self) -> Iterator[None]:
        """Give the model the mean within the block, if the user has an `on_train_epoch_end`. All must call this."""
        run, engine = self._run, self._run.engine
        assert engine is not None
        is_wanted = self.setting == "consensus" or (self.is_fast and internals.files_by_score(run.trainer))
        if not (is_wanted and run.traits.has_epoch_end_hook):
            yield
            return
        self.means.require()
        self.apply_mean()
        yield
        engine.consensus.restore()

    def choose_predictions(self, is_for_one_device: bool) -> None:
        """Let each worker predict all samples as rank 0 of 1, if the script expects that. All workers must call this.

        Gathering shares instead would not reach the hooks, and would send predictions to other sites.
        """
        world = self._run.world
        if any(self._run.gather_values(is_for_one_device, "predict")):
            if world.is_first and len(world.workers) > 1:
                _log.warning(
                    "the script's Trainer is for one device, so each worker predicts all samples. To give each a"
                    " share, say Trainer(strategy='ddp')"
                )
            self._until_predicted.enter_context(world.solo())

    def end_predictions(self) -> None:
        """Undo `choose_predictions`."""
        self._until_predicted.close()

    def see_batch(self, is_first: bool) -> None:
        """Record the number of collectives so far, if this is the first batch of a validation in `fit`."""
        if is_first:
            self._calls_before_batches = self._run.collectives.count

    def see_last_batch(self) -> None:
        """Record whether the batches of a validation in `fit` have called a collective, after the last of them."""
        if not self._run.is_outside:
            has_called = self._run.collectives.count > self._calls_before_batches
            self.has_collectives = bool(self.has_collectives) or has_called

    def end(self) -> None:
        """Restore this worker's own weights and the random state after an evaluation."""
        run = self._run
        if run.stage is None or run.engine is None:
            before, self.scripts_state = self.scripts_state, {}
            if before:
                go_on_from(before)  # all workers must agree on the script's next draws, such as a data split
            return
        self.validators = ()
        run.engine.consensus.restore()
        if self._run.draws is not None:
            self._run.draws.restore(keeps_new_seed=False)

    def apply_mean(self) -> None:
        """Give the model the average of all workers, unless evaluation is local. All workers must call this."""
        run, engine = self._run, self._run.engine
        if engine is None or engine.connection.collectives.is_alone:
            return
        if self.model == "local" and engine.rounds_may_be_late:
            engine.settle()
            run.gather_values(None, "barrier")  # after the barrier, all workers continue with the same exchange
        elif self.model == "consensus" and not engine.consensus.is_applied:
            self.means.take(is_evaluated=True)
            engine.consensus.apply()
        run.update_members()

    def _follow_ranks(self) -> bool:
        """Create the validation loaders for the current workers; return whether outdated ones were replaced."""
        trainer, world = self._run.trainer, self._run.world
        is_outdated = self._validates_as not in (None, self._place)
        if not is_outdated and not self._run.settings.plan.may_miss_batches:
            return False
        loop = internals.validation_loop(trainer)
        # The other workers may not be creating loaders at this point, so collectives must stay local.
        with world.echoing(), changed(trainer.state, stage=trainer.state.stage):
            trainer.validating = True
            try:
                internals.make_loaders(loop, anew=is_outdated)
            except MisconfigurationException as error:
                if " < 1. " not in str(error):
                    raise
                # With more workers, the requested fraction of the data may be less than one batch.
                with changed(trainer, limit_val_batches=1):
                    internals.make_loaders(loop, anew=True)
        return is_outdated
