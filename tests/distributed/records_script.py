"""A user's script that writes down every hook, with counters, rates and a few attributes.

    python records_script.py FOLDER STRATEGY SLOW DIES_AT SEED...

A seed chooses the Trainer's settings. A checkpoint from the middle of each run is resumed. SLOW is "none" if
steps take no time, "neither" if they take equally long, and "in turn" if the seed also chooses a slower worker.
"""

import functools
import json
import math
import os
import random
import sys
import time
from pathlib import Path
from unittest import mock

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

PLACE = int(os.environ.get("LOCAL_RANK", "0"))
HOOKS = (
    "on_train_start", "on_train_epoch_start", "on_train_batch_start", "on_before_backward", "on_before_optimizer_step",
    "on_train_batch_end", "on_validation_start", "on_validation_epoch_start", "on_validation_batch_end",
    "on_validation_epoch_end", "on_validation_end", "on_save_checkpoint", "on_train_epoch_end", "on_train_end",
)  # fmt: skip


@functools.cache
def notes():
    """Return the record of this run. As a global variable, the strategy would read all of it after each batch."""
    return []


def choose(seed, is_long):
    """The script's settings, and the Trainer's."""
    rng = random.Random(seed)
    script = {
        "samples": rng.choice([192, 200, 237]),
        "drop_last": rng.random() < 0.3,
        "is_stream": seed % 5 == 4,
        "schedule": rng.choice(["step", "epoch"]),
        "saves_every": rng.choice([None, 14]),
    }
    trainer = {
        "accumulate_grad_batches": rng.choice([1, 1, 3]),
        "num_sanity_val_steps": rng.choice([0, 2]),
        "limit_train_batches": rng.choice([None, None, 18]),
        "limit_val_batches": rng.choice([None, 2]),
        **rng.choice([{"max_epochs": 4}, {"max_steps": 50}]),
        **rng.choice([
            {},
            {"val_check_interval": 10},
            {"val_check_interval": 1.0 if script["is_stream"] else 0.5},
            {"check_val_every_n_epoch": 2},
            {"val_check_interval": 20, "check_val_every_n_epoch": None},
        ]),
    }  # fmt: skip
    return script, trainer | ({"max_epochs": 24, "max_steps": -1} if is_long else {})


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(range(PLACE, self.samples, 2))


class Model(LightningModule):
    shared_attributes = ("calls",)  # or no step could be skipped

    def __init__(self, script, seconds, dies_at):
        super().__init__()
        self.layer, self.script, self.seconds, self.dies_at = nn.Linear(1, 1), script, seconds, dies_at
        self.calls, self.validations, self.phase, self.weight = 0, 0, "first", 1.0

    def loss(self, batch):
        return self.weight * (self.layer(batch[:, None] / 100.0) - 1).square().mean()

    def on_train_start(self):
        if self.dies_at and os.path.exists("died"):
            Path("back").touch()
        if self.seconds:  # beside a slower worker an epoch has DDP's length only if the program asks for it
            self.planned = self.trainer.num_training_batches

    def on_train_epoch_start(self):
        while os.path.exists("died") and not os.path.exists("back"):  # a slow start must not miss the run
            time.sleep(0.1)
        if self.current_epoch == 1:
            self.phase = "second"

    def training_step(self, batch, batch_idx):
        time.sleep(self.seconds)
        self.calls += 1
        if self.global_step == 21:
            self.weight = 0.5
        if self.calls == self.dies_at and not os.path.exists("died"):
            Path("died").touch()
            os._exit(9)
        self.log("loss", loss := self.loss(batch), on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def on_validation_epoch_end(self):
        self.validations += 1

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05)
        schedule = LambdaLR(optimizer, lambda count: 0.99**count)
        return [optimizer], [{"scheduler": schedule, "interval": self.script["schedule"]}]

    def train_dataloader(self):
        if self.script["is_stream"]:
            return DataLoader(Stream(self.script["samples"] // 8 * 8), 4)
        return DataLoader(range(self.script["samples"]), 4, shuffle=True, drop_last=self.script["drop_last"])

    def val_dataloader(self):
        return DataLoader(range(40), 4)


class Recorder(Callback):
    """Has a method for each of `HOOKS`."""


def recording(hook):
    def record(self, trainer, module, *arguments, **_):
        batch = next((each.tolist() for each in arguments if torch.is_tensor(each) and each.dtype == torch.int64), None)
        counters = trainer.current_epoch, trainer.fit_loop.total_batch_idx, trainer.global_step
        rate = round(trainer.optimizers[0].param_groups[0]["lr"], 12)
        attributes = module.calls, module.validations, module.phase, module.weight
        notes().append([hook, *counters, trainer.is_last_batch, rate, *attributes, batch])

    return record


for name in HOOKS:
    setattr(Recorder, name, recording(name))


def main(folder, strategy, slow, dies_at, *seeds):
    if slow != "in turn" and "DECGAN_INVITATIONS" in os.environ:
        # Equal workers stay equal, also if one of them shares its core with another process.
        mock.patch("lightning_decgan.gossip.workers.weighting._LEAST_DIFFERENCE_SECONDS", math.inf).start()
    for seed in map(int, seeds):
        script, settings = choose(seed, is_long=dies_at != "0")
        saved, checkpoint = Path(folder, f"saved-{seed}"), None
        for run in ("whole", "resumed") if dies_at == "0" else ("whole",):
            every = script["saves_every"]
            saver = ModelCheckpoint(saved / run, "{step:03d}", save_top_k=-1, every_n_train_steps=every)
            trainer = Trainer(
                strategy=strategy, accelerator="cpu", devices=2, logger=False, enable_progress_bar=False,
                enable_model_summary=False, callbacks=[Recorder(), saver], **settings,
            )  # fmt: skip
            place = int(os.environ.get("LOCAL_RANK", "0"))
            seconds = 0.0 if slow == "none" else 0.1 if (slow, place) == ("in turn", seed % 2) else 0.02
            notes().clear()
            trainer.fit(Model(script, seconds, int(dies_at) * place), ckpt_path=checkpoint)
            Path(folder, f"{seed}-{run}-{place}.json").write_text(json.dumps(notes()))
            trainer.strategy.barrier()
            checkpoint = sorted((saved / run).glob("*.ckpt"))[0] if run == "whole" else None


if __name__ == "__main__":
    main(*sys.argv[1:])
