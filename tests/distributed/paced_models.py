"""A module whose steps take each rank a different time, and its data."""

from __future__ import annotations

import functools
import itertools
import time

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, ReduceLROnPlateau
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

SECONDS = (0.02, 0.04, 0.1)  # of a step, by rank: paces 1, 1/2 and 1/5


@functools.cache
def data(samples=480):
    inputs = torch.randn(samples, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs.sum(1, keepdim=True), torch.arange(samples))


class Line(LightningModule):
    """Notes epoch, batch, step and rate of each batch that it trains."""

    def __init__(self, seconds=SECONDS, batch_sizes=(4, 4, 4), schedule="step"):
        super().__init__()
        self.layer, self.seconds, self.batch_sizes, self.schedule = nn.Linear(4, 1), seconds, batch_sizes, schedule
        self.validated, self.epochs = [], []
        self.notes = lambda notes=([], []): notes  # hidden, or the strategy would read them all after each batch

    @property
    def seen(self):
        return self.notes()[0]

    @property
    def samples(self):
        return self.notes()[1]

    def loss(self, batch):
        return (self.layer(batch[0]) - batch[1]).square().mean()

    def note(self, batch, batch_idx):
        time.sleep(self.seconds[self.trainer.strategy.worker])
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.seen.append((self.current_epoch, batch_idx, self.global_step, rate))
        self.samples.extend((self.current_epoch, sample) for sample in batch[2].tolist())

    def training_step(self, batch, batch_idx):
        self.note(batch, batch_idx)
        self.log("loss", loss := self.loss(batch), on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def on_validation_epoch_end(self):
        self.validated += [] if self.trainer.sanity_checking else [self.global_step]

    def on_train_epoch_start(self):
        self.epochs.append(self.current_epoch)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05)
        if self.schedule == "plateau":
            schedule = ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": "val_loss"}}
        if self.schedule == "one cycle":
            schedule = OneCycleLR(optimizer, 0.05, int(self.trainer.estimated_stepping_batches), cycle_momentum=False)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]
        return [optimizer], [{"scheduler": LambdaLR(optimizer, lambda count: 0.99**count), "interval": self.schedule}]

    def train_dataloader(self):
        return DataLoader(data(), self.batch_sizes[self.global_rank], shuffle=True)

    def val_dataloader(self):
        return DataLoader(data(48), 8)


class Stream(IterableDataset):
    def __init__(self, lengths):
        self.lengths = lengths

    def __iter__(self):
        own = range(dist.get_rank(), 480, dist.get_world_size())
        return (data()[place] for place in itertools.islice(itertools.cycle(own), self.lengths[dist.get_rank()]))
