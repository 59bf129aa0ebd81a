"""A generator with an input, as in pix2pix: two workers learn to fill a hole in pictures of clothes.

    sudo apt install dataset-fashion-mnist
    python examples/inpainting.py

It has a reconstruction loss and two discriminators, which judge patches at two scales.
"""

import argparse
from pathlib import Path

import torch
from lightning.pytorch import Trainer, seed_everything
from PIL import Image
from torch import Tensor, nn

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.data import FashionMNISTDataModule


class Inpainting(DecentralizedGANModule):
    """Restores a band of rows that has been painted grey."""

    def generator_input(self, batch: list[Tensor]) -> Tensor:
        damaged = batch[0].clone()
        damaged[..., 12:22, :] = 0
        return damaged

    def paired_loss(self, real: Tensor, fake: Tensor, inputs: Tensor | None) -> Tensor:
        return 30 * (fake - real).abs().mean()

    def discriminator_input(self, samples: Tensor, inputs: Tensor) -> Tensor:
        return torch.cat([samples, inputs], 1)


def down(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 4, 2, 1), nn.LeakyReLU(0.2))


class Level(nn.Module):
    """One level of a U-Net: it appends to its input what `inner` finds at half the resolution."""

    def __init__(self, channels: int, width: int, inner: nn.Module) -> None:
        super().__init__()
        up = nn.ConvTranspose2d(width + width, width // 2, 4, 2, 1)
        self.layers = nn.Sequential(down(channels, width), inner, up, nn.LeakyReLU(0.2))

    def forward(self, features: Tensor) -> Tensor:
        return torch.cat([features, self.layers(features)], 1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--batches", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args()
    seed_everything(0)
    bottom = nn.Sequential(nn.Conv2d(48, 96, 3, padding=1), nn.LeakyReLU(0.2))
    generator = nn.Sequential(Level(1, 12, Level(12, 24, Level(24, 48, bottom))), nn.Conv2d(7, 1, 3, padding=1))
    discriminators = [
        nn.Sequential(nn.AvgPool2d(scale), down(2, 16), down(16, 32), nn.Conv2d(32, 1, 3)) for scale in (1, 2)
    ]
    gan = Inpainting(
        generator, discriminators, loss="least_squares", generator_lr=1e-3, discriminator_lr=1e-3, ema_decay=0.99
    )
    data = FashionMNISTDataModule(image_size=32, batch_size=16)
    trainer = Trainer(
        strategy="decentralized_gossip",
        accelerator="cpu",
        devices=options.workers,
        max_steps=2 * options.batches,  # Lightning counts the steps of both optimizers
        default_root_dir="outputs",
    )
    trainer.fit(gan, datamodule=data)

    if trainer.is_global_zero:
        real = torch.stack([data.part("validation")[index][0] for index in range(12)])
        damaged = gan.generator_input([real])
        filled = gan.translate(damaged).clamp(-1, 1)
        rows = torch.cat([torch.cat([*row[:, 0]], 1) for row in (damaged, filled, real)])
        Path("outputs").mkdir(exist_ok=True)
        Image.fromarray((127.5 * (rows + 1)).byte().numpy()).save("outputs/inpainting.png")
        before, after = ((each - real).abs().mean() for each in (damaged, filled))
        print(f"outputs/inpainting.png: the mean error has gone from {before:.3f} to {after:.3f}")


if __name__ == "__main__":
    main()
