"""A GAN as many people have it: two optimizers and manual optimization. Only the strategy is new.

python examples/01_existing_gan.py
"""

import argparse

import matplotlib.pyplot as plt
import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import DataLoader

NOISE = 32


class GAN(LightningModule):
    """Draws digits of 8 x 8 pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(
            nn.Linear(NOISE, 128), nn.BatchNorm1d(128), nn.ReLU(),
            nn.Linear(128, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 64), nn.Tanh(),
        )  # fmt: skip
        self.discriminator = nn.Sequential(
            nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Dropout(0.3),
            nn.Linear(128, 128), nn.LeakyReLU(0.2), nn.Dropout(0.3), nn.Linear(128, 1),
        )  # fmt: skip

    def loss(self, images: torch.Tensor, target: float) -> torch.Tensor:
        logits = self.discriminator(images)
        return binary_cross_entropy_with_logits(logits, torch.full_like(logits, target))

    def training_step(self, images: torch.Tensor, batch_idx: int) -> None:
        generator_optimizer, discriminator_optimizer = self.optimizers()
        noise = torch.randn(len(images), NOISE, device=self.device)

        self.toggle_optimizer(discriminator_optimizer)
        discriminator_loss = self.loss(images, 0.9) + self.loss(self.generator(noise).detach(), 0.0)
        discriminator_optimizer.zero_grad()
        self.manual_backward(discriminator_loss)
        discriminator_optimizer.step()
        self.untoggle_optimizer(discriminator_optimizer)

        self.toggle_optimizer(generator_optimizer)
        generator_loss = self.loss(self.generator(noise), 1.0)
        generator_optimizer.zero_grad()
        self.manual_backward(generator_loss)
        generator_optimizer.step()
        self.untoggle_optimizer(generator_optimizer)

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        players = (self.generator, self.discriminator)
        return [torch.optim.Adam(player.parameters(), lr=1e-3, betas=(0.0, 0.99)) for player in players]

    def train_dataloader(self) -> DataLoader:
        images = torch.from_numpy(load_digits().data).float() / 8 - 1
        return DataLoader(images, batch_size=32, shuffle=True, drop_last=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=40)
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    gan = GAN()
    trainer = Trainer(
        strategy="decentralized_gossip",  # was "ddp"
        accelerator="cpu",
        devices=options.workers,
        max_epochs=options.epochs,
        log_every_n_steps=10,
        default_root_dir="outputs",
    )
    trainer.fit(gan)
    if trainer.is_global_zero:
        with torch.no_grad():
            digits = gan.eval().generator(torch.randn(64, NOISE)).view(8, 8, 8, 8)
        framed = nn.functional.pad(digits, (1, 1, 1, 1), value=-1.0)
        picture = framed.transpose(1, 2).reshape(80, 80).repeat_interleave(6, 0).repeat_interleave(6, 1)
        plt.imsave("outputs/digits.png", picture, cmap="gray")
        print(f"The average of {trainer.world_size} workers drew outputs/digits.png")


if __name__ == "__main__":
    main()
