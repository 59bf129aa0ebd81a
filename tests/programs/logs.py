"""Values that programs log, and who writes them."""

import csv
import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from tests.programs.catalogue import STRATEGY, Setting, expect, pl, program
from tests.programs.common import Classifier, Pull, images, trainer


class SumsUp(Classifier):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        self.log("mean_loss", loss, on_epoch=True, sync_dist=True, prog_bar=True)
        return loss

    def on_train_epoch_end(self) -> None:
        self.log("rank", float(self.global_rank), sync_dist=True)


class LogsToo(pl.Callback):
    monitor = ("train_loss", "val_loss")

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if trainer.current_epoch:
            module.log("callback", float(trainer.global_rank), sync_dist=True)


@program(Setting.SCRIPT)
def values_are_logged_at_the_end_of_an_epoch_with_a_progress_bar(folder: Path) -> None:
    run = trainer(max_epochs=2, enable_progress_bar=True, callbacks=[LogsToo()])
    run.fit(SumsUp(), images(), images(16))
    assert run.callback_metrics["rank"] == run.callback_metrics["callback"] == 0.5


class LogsSpread(Classifier):
    def on_validation_epoch_end(self) -> None:
        self.log("spread", torch.rand(()), sync_dist=True)


class PrintsMetrics(pl.Callback):
    def on_validation_epoch_end(self, trainer: Any, module: Any) -> None:
        if trainer.is_global_zero:
            str(trainer.callback_metrics)


class LogsLater(pl.Callback):
    def on_validation_epoch_end(self, trainer: Any, module: Any) -> None:
        if not trainer.sanity_checking:
            self.log("later", float(trainer.global_rank), sync_dist=True)


@program(Setting.SCRIPT)
def main_worker_prints_metrics_in_a_validation(folder: Path) -> None:
    run = trainer(callbacks=[LogsLater(), PrintsMetrics()])
    run.fit(LogsSpread(), images(), images(16))
    spreads = run.strategy.all_gather(run.callback_metrics["spread"])
    # DDP takes one value for the other here.
    assert STRATEGY.startswith("ddp") or (run.callback_metrics["later"] == 0.5 and spreads[0] == spreads[1])


@program(Setting.SCRIPT)
def only_the_main_worker_has_a_logger(folder: Path) -> None:
    logger = pl.loggers.CSVLogger(folder / "logs")
    trainer(logger=logger if os.environ.get("LOCAL_RANK", "0") == "0" else False).fit(Classifier(), images())


@program(Setting.FIRST_IS_SLOWER)
def steps_are_logged_as_asked(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            self.log("every", float(self.trainer.log_every_n_steps))

    Model().fit(
        max_steps=100, logger=pl.loggers.CSVLogger(folder, "", ""), log_every_n_steps=20
    ).trainer.strategy.barrier()
    rows = csv.DictReader((folder / "metrics.csv").read_text().splitlines())
    expect([(row["step"], row["every"]) for row in rows], [(str(step), "20.0") for step in range(19, 100, 20)])
