"""The rival of `photographs.py`, which starts this file: the DCGAN of PyTorch's tutorial.

    python -m support.photographs_tutorial IMAGES SECONDS SEED

IMAGES is a folder of PNG files of 64 pixels, so that it does not pay for decoding large photographs. It takes batches
of 16 images: with its usual 128, a processor would make few steps in the time.
"""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional

from support.photographs_snapshots import BATCH_SIZE, Snapshots

SNAPSHOTS = 4


class Tutorial:
    """The DCGAN of Radford et al. (arXiv:1511.06434), with the sizes and the optimizers of PyTorch's tutorial."""

    def __init__(self, images: Path) -> None:
        pixels = np.stack([np.asarray(Image.open(file)) for file in sorted(images.iterdir())])
        self._pixels = torch.from_numpy(pixels).permute(0, 3, 1, 2).contiguous()
        widths = [64, 128, 256, 512]
        rising: list[nn.Module] = [nn.ConvTranspose2d(100, 512, 4, bias=False)]
        for before, after in itertools.pairwise([*widths[::-1], 3]):
            rising += [nn.BatchNorm2d(before), nn.ReLU(True), nn.ConvTranspose2d(before, after, 4, 2, 1, bias=False)]
        falling: list[nn.Module] = [nn.Conv2d(3, 64, 4, 2, 1, bias=False), nn.LeakyReLU(0.2, True)]
        for before, after in itertools.pairwise(widths):
            falling += [nn.Conv2d(before, after, 4, 2, 1, bias=False), nn.BatchNorm2d(after), nn.LeakyReLU(0.2, True)]
        self._generator = nn.Sequential(*rising, nn.Tanh())
        self._discriminator = nn.Sequential(*falling, nn.Conv2d(512, 1, 4, bias=False))
        networks = self._discriminator, self._generator
        for layer in itertools.chain(*networks):
            if hasattr(layer, "weight"):
                nn.init.normal_(layer.weight, float(isinstance(layer, nn.BatchNorm2d)), 0.02)
        self._optimizers = [torch.optim.Adam(network.parameters(), 2e-4, (0.5, 0.999)) for network in networks]

    def step(self) -> None:
        real = self._pixels[torch.randint(len(self._pixels), (BATCH_SIZE,))] / 127.5 - 1
        fake, logits = self.draw(BATCH_SIZE), self._discriminator
        _descend(self._optimizers[0], functional.softplus(-logits(real)) + functional.softplus(logits(fake.detach())))
        _descend(self._optimizers[1], functional.softplus(-logits(fake)))

    def draw(self, count: int) -> Tensor:
        return self._generator(torch.randn(count, 100, 1, 1))  # with the batch's statistics, as the tutorial does


def _descend(optimizer: torch.optim.Optimizer, losses: Tensor) -> None:
    optimizer.zero_grad()
    losses.mean().backward()
    optimizer.step()


def main(images: str, seconds: str, seed: str) -> None:
    """Train for so much processor time."""
    torch.set_flush_denormal(True)
    torch.manual_seed(int(seed))
    rival = Tutorial(Path(images))
    snapshots, images_seen = Snapshots(), 0
    for number in range(1, SNAPSHOTS + 1):
        while snapshots.seconds < float(seconds) * number / SNAPSHOTS:
            rival.step()
            images_seen += BATCH_SIZE
        snapshots.take(rival.draw, images_seen)


if __name__ == "__main__":
    main(*sys.argv[1:])
