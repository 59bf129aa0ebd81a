"""Optimizers, accumulation, precision and learning rates."""

from pathlib import Path
from typing import Any

import pytest
import torch

from tests.programs import modules
from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import Classifier, Pull, fit_in_rounds, gossips_once_a_batch, images, trainer


@program(Setting.ROUNDS)
def one_optimizer(folder):
    gossips_once_a_batch(modules.Regression)


@program(Setting.ROUNDS)
def three_of_seven_batches_are_accumulated(folder):
    gossips_once_a_batch(modules.SevenBatches, swaps=3, accumulate_grad_batches=3)


@program(Setting.ROUNDS)
def gradient_clipping(folder):
    gossips_once_a_batch(modules.Regression, gradient_clip_val=0.1)


@program(Setting.ROUNDS)
def closure_is_called_several_times_and_gossips_once(folder):
    for worker in gossips_once_a_batch(modules.WithLBFGS):
        assert worker["closures"] > 2 * worker["swaps"]


@program(Setting.ROUNDS)
def three_manual_optimizers(folder):
    gossips_once_a_batch(modules.ThreeOptimizers, 4 * (4 * 5 + 5 + 5 * 3 + 3 + 3))


@program(Setting.ROUNDS)
def accumulation_in_a_manual_module(folder):
    gossips_once_a_batch(modules.AccumulatesItself)


@program(Setting.FIRST_IS_SLOWER)
def gradients_are_added_up_by_hand(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(super().training_step(batch, batch_idx))
            if batch_idx % 4 == 3:
                self.found.append(len(self.samples))
                self.samples = []
                self.optimizers().step()
                self.optimizers().zero_grad()

    expect({*Model().fit(max_epochs=3).found}, {16})


class FindsScale(Classifier):
    """As latent diffusion does."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.register_buffer("scale", torch.tensor(1.0))

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.global_rank == batch_idx == 0:
            self.scale.fill_(0.5)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        with self.trainer.model.no_sync():
            self.manual_backward(self.scale * super().training_step(batch, batch_idx))
        self.optimizers().step()
        assert self.scale == 0.5


@program(Setting.SCRIPT)
def gradients_without_synchronization_and_a_buffer_that_worker_0_sets(folder: Path) -> None:
    trainer().fit(FindsScale(), images())


@program(Setting.ROUNDS)
def one_worker_steps_no_optimizer_in_some_batches(folder):
    gossips_once_a_batch(modules.SometimesIdle)


@program(Setting.ROUNDS)
def mixed_bfloat16(folder):
    gossips_once_a_batch(modules.Regression, precision="bf16-mixed")


@program(Setting.ROUNDS)
def loss_scaler_skips_steps(folder):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18)
    gossips_once_a_batch(modules.Regression, plugins=pl.plugins.MixedPrecision("16-mixed", "cpu", scaler))


# ---- learning rates ----


@program(Setting.ROUNDS)
def schedule_by_steps(folder):
    for worker in fit_in_rounds(modules.Schedules):
        expect(worker["learning_rates"], pytest.approx([0.1 * 0.9**6]))


@program(Setting.ROUNDS)
def schedule_by_epochs(folder):
    for worker in fit_in_rounds(modules.EpochSchedule, max_epochs=2):
        expect(worker["learning_rates"], pytest.approx([0.1 * 0.5**2]))


@program(Setting.ROUNDS)
def schedule_by_a_workers_own_metric(folder):
    first, second = fit_in_rounds(modules.Plateau, max_epochs=3)
    expect(first["learning_rates"] + second["learning_rates"], pytest.approx([0.1, 0.1 * 0.1**2]))


@program(Setting.FIRST_IS_SLOWER)
def rate_is_set_by_hand(folder):
    class Model(Pull):
        def on_before_optimizer_step(self, optimizer):
            optimizer.param_groups[0]["lr"] = 0.05 * (1 - self.global_step / 80)

    expect(Model().fit(max_epochs=2).global_step, 80)


@program(Setting.SCRIPT)
def rate_is_searched(folder: Path) -> None:
    found = pl.tuner.Tuner(trainer()).lr_find(Classifier(), images(400), num_training=20)
    assert len(found.results["lr"]) >= 20


@program(Setting.SCRIPT)
def training_after_the_search_with_a_monitored_loss(folder: Path) -> None:
    saver = pl.callbacks.ModelCheckpoint(folder / "found", monitor="train_loss")
    run, model = trainer(callbacks=[saver], enable_checkpointing=True), Classifier()
    pl.tuner.Tuner(run).lr_find(model, images(400), num_training=20)
    run.fit(model, images())
    assert saver.best_model_path
