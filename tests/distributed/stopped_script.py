"""A job that a cluster stops, or that fails. Its one weight counts the steps, and it notes in a file where it is.

Its argument is a JSON object with the arguments of `main`.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch.utils.data import DataLoader

BATCHES = 6  # of each worker in an epoch
PAUSE_SECONDS = 0.03


def slowly(samples):
    time.sleep(PAUSE_SECONDS)
    return torch.tensor(samples)


class Counter(LightningModule):
    """At the place and step `stalls` it waits for a file named "go", and at `fails` it raises an error."""

    def __init__(self, stalls=None, fails=None):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.stalls, self.fails = stalls, fails

    def reach(self, place):
        with open(f"places-{os.getpid()}", "a") as file:
            print(place, self.global_step, file=file)
        time.sleep(PAUSE_SECONDS)
        if [place, self.global_step] == self.fails:
            raise LookupError("the script's own error")
        while [place, self.global_step] == self.stalls and not Path("go").exists():
            time.sleep(PAUSE_SECONDS)

    def training_step(self, *_):
        self.reach("batch")
        return -self.weight.sum()

    def on_train_batch_end(self, *_):
        self.reach("trained")

    def on_validation_start(self):
        self.weight.data.neg_()  # as a callback for a moving average swaps in other weights

    def on_validation_epoch_end(self):
        self.weight.data.neg_()

    def validation_step(self, *_):
        self.reach("validation")

    def on_train_epoch_end(self):
        self.reach("epoch_end")

    def on_save_checkpoint(self, _):
        self.reach("save")

    def on_train_end(self):
        self.reach("end")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


class Saver(ModelCheckpoint):
    """The strategy treats a subclass like any other code of the user's."""


def main(workers, epochs=4, loader=None, saver=None, requeue_signal=None, nodes=1, **events):
    trainer = Trainer(
        strategy="decentralized_gossip",
        accelerator="cpu",
        devices=1,
        num_nodes=nodes,
        max_epochs=epochs,
        callbacks=[Saver("checkpoints", **saver or {})],
        plugins=[SLURMEnvironment(requeue_signal=signal.Signals[requeue_signal])] if requeue_signal else None,
        default_root_dir=os.environ.get("SHARED_FOLDER"),
        num_sanity_val_steps=0,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    training = DataLoader(range(BATCHES * workers), collate_fn=slowly, **loader or {})
    validation = DataLoader(range(3 * workers), collate_fn=slowly, **loader or {})
    trainer.fit(Counter(**events), training, validation)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
