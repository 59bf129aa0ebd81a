"""Whether a score may choose a checkpoint, so that validations need the average of all models."""

from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from lightning_decgan.strategy.evaluation.choice import why_callbacks_choose, why_program_may_choose


class OnlyLogs(LightningModule):
    def __init__(self):
        super().__init__()
        self.save_hyperparameters()

    def validation_step(self, batch):
        self.log("loss", batch.mean())

    def on_train_batch_end(self, *_):
        print("trained")


class Scores(Callback):
    def on_validation_epoch_end(self, trainer, module):
        module.log("fid", 1.0)


class Saves(Callback):
    def on_validation_end(self, trainer, module):
        keep_if_best(module)


def keep_if_best(module):
    torch.save(module, "best.pt")


class OwnSaver(ModelCheckpoint):
    pass


@pytest.mark.parametrize(
    ("callback", "reason"),
    [
        (ModelCheckpoint(filename="{epoch:02d}-{step}"), ""),
        (ModelCheckpoint(monitor="step", mode="max"), ""),
        (ModelCheckpoint(monitor="loss"), "ModelCheckpoint monitors 'loss'"),
        (ModelCheckpoint(filename="{epoch}-{loss:.2f}"), "ModelCheckpoint names its files after a score"),
        (ModelCheckpoint(save_top_k=-1), "several checkpoints are kept"),
        (Scores(), "Scores.on_validation_epoch_end may use a score"),
        (Saves(), "Saves.on_validation_end may use a score"),
        (OwnSaver(), "OwnSaver may save by a score"),
        (LambdaCallback(on_validation_end=print), "LambdaCallback.on_validation_end may use a score"),
    ],
)
def test_only_a_program_that_logs_and_keeps_its_latest_checkpoint_chooses_nothing(callback, reason):
    savers = [callback] * isinstance(callback, ModelCheckpoint)
    trainer = SimpleNamespace(lightning_module=OnlyLogs(), callbacks=[callback], checkpoint_callbacks=savers)
    assert (why_callbacks_choose(trainer) or why_program_may_choose(trainer)) == reason
