"""Fits a module on three simulated machines, and notes what its hooks see."""

import os
import time

import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer


class Notes(LightningModule):
    """Notes its samples. In each batch it calls `in_batch` with itself, its worker's number and the batch's."""

    own_attributes = ("trained", "validated")

    def __init__(self, in_batch):
        super().__init__()
        self.weight, self.in_batch = torch.nn.Parameter(torch.zeros(1)), in_batch
        self.trained, self.validated = [], []

    def training_step(self, batch, batch_idx):
        self.in_batch(self, self.trainer.strategy.worker, batch_idx)
        self.trained += [(self.current_epoch, sample) for sample in batch.tolist()]
        return self.weight.sum()

    def validation_step(self, batch, batch_idx):
        time.sleep(0.1)
        self.validated += [(self.current_epoch, sample) for sample in batch.tolist()]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def on_three_machines(lab, script):
    workers = lab.torchrun(script, [lab.network.add() for _ in range(3)])
    lab.finish(120)
    assert not any(worker.error for worker in workers)
    return [worker.result for worker in workers]


def fit(lab, in_batch, samples, batch_sizes, epochs=1):
    """Return the epoch and the number of each sample that each worker has trained on."""

    def script():
        trainer = make_trainer(
            DecentralizedGossipStrategy(pace="own"), 1, num_nodes=3, max_epochs=epochs, limit_val_batches=0
        )
        trainer.fit(module := Notes(in_batch), DataLoader(range(samples), batch_sizes[int(os.environ["RANK"])]))
        return module.trained

    return on_three_machines(lab, script)
