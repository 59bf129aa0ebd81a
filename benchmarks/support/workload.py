"""What the benchmarks of speed train: a DCGAN of 11 MB, whose steps sleep as if a GPU computed them."""

from __future__ import annotations

import time
from typing import Any

import torch
from lightning.pytorch import LightningModule
from torch import Tensor
from torch.utils.data import Dataset

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator


class Images(Dataset[Tensor]):
    """As many random colour images of 32 x 32 as one asks for, made from a few, so that loading them costs nothing."""

    def __init__(self, length: int) -> None:
        self._pool = torch.rand(64, 3, 32, 32) * 2 - 1
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Tensor:
        return self._pool[index % len(self._pool)]


class ComputesElsewhere(LightningModule):
    """A step as when a GPU computes: the processor sleeps, and gradients of all parameters cost next to nothing.

    In a validation it logs two metrics, as most modules do.
    """

    def __init__(self, gan: DecentralizedGANModule, seconds: float = 0.1) -> None:
        super().__init__()
        self.generator, self.discriminator, self.seconds = gan.generator, gan.discriminator, seconds

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        time.sleep(self.seconds)
        return torch.stack([parameter.sum() for parameter in self.parameters()]).sum()

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log_dict({"loss": batch.mean(), "accuracy": batch.square().mean()}, sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1e-6)


def make_module(width: int, slowly: float = 1) -> LightningModule:
    """The model; width 42 makes 11 MB of parameters for the two players together.

    Args:
        width: of both networks.
        slowly: a step sleeps for this many times 100 ms.
    """
    gan = DecentralizedGANModule(
        DCGANGenerator(channels=3, image_size=32, width=width),
        DCGANDiscriminator(channels=3, image_size=32, width=width),
        ema_decay=None,
    )
    return ComputesElsewhere(gan, 0.1 * slowly)
