"""A user's script for `decgan run`; each worker writes what it saw at its end to a file of its own."""

import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset


class Line(LightningModule):
    def __init__(self, width: int, folder: str) -> None:
        super().__init__()
        self.layer, self.prepared = nn.Linear(width, 1), Path(folder, "prepared")
        self.slow = nn.Linear(600, 600).requires_grad_(False)  # differs, as a moving average does

    def prepare_data(self) -> None:
        if not self.prepared.exists():
            time.sleep(0.5)  # a download
            self.prepared.touch()

    def setup(self, stage: str) -> None:
        assert self.prepared.exists()

    def training_step(self, batch, batch_idx):
        time.sleep(float(os.environ.get("STEP_SECONDS", "0.03")))
        loss = (self.layer(batch[0]) - batch[1]).square().mean()
        if "SELDOM" in os.environ:  # nothing makes the workers meet at the end of an epoch
            return loss
        if self.current_epoch == 0:  # others, which join later, log it in their first batch
            self.log("early", loss, on_step=False, on_epoch=True, sync_dist=True)
        self.log("late", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_batch_end(self, *_) -> None:
        self.slow.weight.data.fill_(os.getpid())

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", (self.layer(batch[0]) - batch[1]).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=1e-2)
        return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: np.power(0.9, epoch // 5))]


class Stream(IterableDataset):
    """The same without a length."""

    def __init__(self, data: TensorDataset) -> None:
        self.data = data

    def __iter__(self):
        return (self.data[place] for place in range(len(self.data)))


class Diary(Callback):
    """Who takes part, epoch by epoch, and how the epoch's data was shared out."""

    own_attributes = ("epochs",)

    def __init__(self, folder: str, least: int) -> None:
        self.folder, self.least = folder, least
        self.epochs: list[list[int]] = []

    def on_train_batch_end(self, trainer, *_) -> None:
        if trainer.global_step >= 100:  # from here on it waits for others
            trainer.strategy.min_workers = self.least

    def on_train_epoch_start(self, trainer, module) -> None:
        if "APART" in os.environ and trainer.current_epoch == 3 and trainer.global_rank == 1:
            from lightning_decgan.strategy import internals

            # The counters of a worker whose earlier epochs were longer, on the other side of a partition.
            del os.environ["APART"]
            internals.set_counts(trainer, 0, False, [count + 30 for count in internals.read_counts(trainer)])

    def on_train_epoch_end(self, trainer, module) -> None:
        # Unnoticed: a program that asks for the length of an epoch keeps the length that it was told.
        self.epochs.append([trainer.current_epoch, trainer.world_size, vars(trainer.fit_loop)["max_batches"]])
        line = [*self.epochs[-1], trainer.global_step, trainer.strategy.totals.swaps, trainer.strategy.worker]
        with Path(self.folder, f"steps-{os.getpid()}").open("a") as file:
            print(json.dumps(line), file=file)
        Path(self.folder, f"epoch-{os.getpid()}").write_text(json.dumps(self.epochs[-1]))


def main(folder: str, steps: int, width: int, least: int) -> None:
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(640, width, generator=generator)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    diary = Diary(folder, least)
    disk = Path(folder, f"disk-{os.getpid()}")  # of its own
    if "OLDER" in os.environ:
        older = disk / "lightning_logs" / "version_0"
        older.mkdir(parents=True)
        (older / "metrics.csv").write_text("of last week")
    seldom = "SELDOM" in os.environ  # then no score is monitored, for which each epoch would end with a mean
    # The worst is that of the first epoch, so nothing is saved later.
    saver = ModelCheckpoint(monitor=None if seldom else "val_loss", mode="max", save_last=True)
    callbacks = [diary, saver]
    if "AVERAGE" in os.environ:
        callbacks.append(StochasticWeightAveraging(1e-3, swa_epoch_start=1))
    strategy = "decentralized_gossip"
    if seldom:
        from lightning_decgan import DecentralizedGossipStrategy  # only here: the name must work without an import

        strategy = DecentralizedGossipStrategy(timeout=timedelta(seconds=6), pace="own", evaluate="fast")
        # Workers meet if a pace changes, so only STEP_SECONDS may make one slower, and not a busy machine.
        mock.patch("lightning_decgan.gossip.workers.weighting._LEAST_DIFFERENCE_SECONDS", 0.1).start()
    trainer = Trainer(
        strategy=strategy, accelerator="cpu", devices=4, max_steps=steps, default_root_dir=disk,
        enable_progress_bar=False, enable_model_summary=False, callbacks=callbacks,
        log_every_n_steps=100_000 if seldom else 5,
        limit_val_batches=float(os.environ.get("PART", "1")), check_val_every_n_epoch=100_000 if seldom else 1,
    )  # fmt: skip
    module = Line(width, folder)
    if "STREAM" in os.environ:
        loader = DataLoader(Stream(data), 16)
    else:
        loader = DataLoader(data, int(os.environ.get("BATCH", "16")), shuffle=True)
    trainer.fit(module, loader, DataLoader(data, 64))
    loss = trainer.callback_metrics["val_loss"].item()
    (tested,) = trainer.validate(module, DataLoader(data, 64), verbose=False)
    weights = module.layer.weight.sum().item()
    on_all_data = (module.layer(inputs) - data.tensors[1]).square().mean().item()
    (saved,) = trainer.validate(module, DataLoader(data, 64), ckpt_path="best", verbose=False)
    found = {
        "tested": tested["val_loss"],
        "on all data": on_all_data,
        "worker": trainer.strategy.worker,
        "steps": trainer.global_step,
        "epochs": diary.epochs,
        "loss": loss,
        "weights": weights,
        "saved": saved["val_loss"],
        "lr": trainer.optimizers[0].param_groups[0]["lr"],
    }
    Path(folder, f"end-{os.getpid()}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
