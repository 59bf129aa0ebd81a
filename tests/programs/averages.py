"""Moving averages of the weights."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import AVERAGE_SECONDS, Classifier, Climbs, images, near, trainer


class AgreesInValidation(Classifier):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        everybodys = self.all_gather(self.model.weight)
        assert torch.equal(everybodys[0], everybodys[1])


@program(Setting.SCRIPT)
def all_workers_validate_one_moving_average(folder: Path) -> None:
    average = pl.callbacks.EMAWeightAveraging(decay=0.5)
    trainer(max_epochs=2, callbacks=[average]).fit(AgreesInValidation(), images(), images(16))


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def lags_of_an_average(folder):
    average = pl.callbacks.EMAWeightAveraging(decay=0.9)
    settings = {"callbacks": [average], "enable_checkpointing": True, "default_root_dir": folder}
    model = Climbs().fit(max_steps=100, val_check_interval=40, check_val_every_n_epoch=None, **settings)
    saved = torch.load(model.trainer.checkpoint_callback.best_model_path)
    lag = saved["current_model_state"]["w"] - saved["state_dict"]["w"]
    expect(lag.mean().item(), near(0.45, 0.15))


@program(Setting.FIRST_IS_SLOWER, Setting.SECOND_IS_SLOWER)
def lags_of_an_average_on_a_slow_line(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AVERAGE_SECONDS, lambda *_: 60.0)
        lags_of_an_average(folder)


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def teacher_in_the_module(folder):
    class Model(Climbs):
        def __init__(self):
            super().__init__()
            self.teacher = nn.Parameter(torch.zeros(4))  # many forget to freeze it

        def on_train_batch_end(self, *_):
            self.teacher.data.lerp_(self.w.data, 0.1)

    model = Model().fit(max_steps=100, limit_val_batches=0)
    expect((model.w - model.teacher).mean().item(), near(0.45, 0.15))
