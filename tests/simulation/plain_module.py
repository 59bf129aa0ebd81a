"""A module without state of its own, for tests to add some."""

import torch
from lightning.pytorch import LightningModule
from torchmetrics import MeanMetric


class Plain(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.mean = torch.nn.Linear(4, 1), MeanMetric()

    def training_step(self, batch, batch_idx):
        self.mean(loss := self.loss(batch))
        self.log_dict({"loss": loss, "mean": self.mean}, sync_dist=True, batch_size=4)
        return loss

    def loss(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())
