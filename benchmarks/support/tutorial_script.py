"""A GAN as tutorials have it, for `decgan compare`: two perceptrons take turns with Adam on Fashion-MNIST."""

from __future__ import annotations

import argparse
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.data import FashionMNISTDataModule
from lightning_decgan.metrics import train_classifier_features

LATENT, SIDE = 100, 28


class GAN(LightningModule):
    """Has no moving average and no schedule."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.automatic_optimization, self.rate = False, rate
        self.generator = nn.Sequential(
            nn.Linear(LATENT, 128), nn.LeakyReLU(0.2), nn.Linear(128, 256), nn.BatchNorm1d(256), nn.LeakyReLU(0.2),
            nn.Linear(256, SIDE**2), nn.Tanh(), nn.Unflatten(1, (1, SIDE, SIDE)),
        )  # fmt: skip
        self.discriminator = nn.Sequential(
            nn.Flatten(), nn.Linear(SIDE**2, 256), nn.LeakyReLU(0.2), nn.Linear(256, 128), nn.LeakyReLU(0.2),
            nn.Linear(128, 1),
        )  # fmt: skip

    def sample(self, count: int) -> Tensor:
        return self.generator(torch.randn(count, LATENT))

    def training_step(self, batch: Any, batch_idx: int) -> None:
        (images, _), (generators, discriminators) = batch, self.optimizers()
        generators.zero_grad()
        self.manual_backward(functional.softplus(-self.discriminator(self.sample(len(images)))).mean())
        generators.step()

        discriminators.zero_grad()
        real, fake = self.discriminator(images), self.discriminator(self.sample(len(images)).detach())
        self.manual_backward((functional.softplus(-real) + functional.softplus(fake)).mean() / 2)
        discriminators.step()

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        pass

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        players = self.generator, self.discriminator
        return [torch.optim.Adam(player.parameters(), self.rate, betas=(0.5, 0.999)) for player in players]


def main() -> None:
    """Train. As in most scripts, all workers have the same seed."""
    parser = argparse.ArgumentParser()
    for name, kind in {"rate": float, "steps": int, "seed": int}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    options = parser.parse_args()
    data = FashionMNISTDataModule(batch_size=32, image_size=SIDE, validation_fraction=0.04)
    score = FidelityCallback(train_classifier_features(data), samples=2000, reset_real_features=False)
    seed_everything(options.seed)
    validations = {"val_check_interval": options.steps // 10, "check_val_every_n_epoch": None}
    trainer = Trainer(strategy="ddp_find_unused_parameters_true", callbacks=[score], max_epochs=-1, **validations)
    trainer.fit(GAN(options.rate), datamodule=data)


if __name__ == "__main__":
    main()
