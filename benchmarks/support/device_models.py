"""The models of `device.py`, as ordinary LightningModules that make their batches on the device."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn import functional


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        self.mix = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        heads = self.attend(x).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.mix(x)


class GPT(LightningModule):
    """GPT-2's architecture, trained with a fused AdamW on random tokens."""

    def __init__(self, width: int, depth: int, batch: int, words: int = 50_304, length: int = 1024) -> None:
        super().__init__()
        self.batch_shape = batch, length + 1
        self.words, self.places = nn.Embedding(words, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(_Block(width) for _ in range(depth)), nn.LayerNorm(width))
        for parameter in (self.words.weight, self.places.weight):
            nn.init.normal_(parameter, std=0.02)

    def training_step(self, *_: object) -> Tensor:
        tokens = torch.randint(512, self.batch_shape, device=self.device)
        x = self.blocks(self.words(tokens[:, :-1]) + self.places.weight)
        logits = functional.linear(x, self.words.weight)
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 1e-4, fused=True)


class ResNet(LightningModule):
    """torchvision's ResNet-50 with channels last, on batches of 128 random images."""

    def __init__(self) -> None:
        from torchvision.models import resnet50

        super().__init__()
        self.network = resnet50().to(memory_format=torch.channels_last)

    def training_step(self, *_: object) -> Tensor:
        images = torch.randn(128, 224, 224, 3, device=self.device).permute(0, 3, 1, 2)
        return functional.cross_entropy(self.network(images), torch.randint(1000, (128,), device=self.device))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 1e-4, fused=True)


class DCGAN(LightningModule):
    """A DCGAN for 64 pixels with two Adams and manual optimization. Its steps are limited by the host."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(nn.ConvTranspose2d(100, 512, 4))
        self.discriminator = nn.Sequential()
        for narrow, wide in (256, 512), (128, 256), (64, 128):
            self.generator.extend([nn.ConvTranspose2d(wide, narrow, 4, 2, 1), nn.BatchNorm2d(narrow), nn.ReLU()])
        self.generator.extend([nn.ConvTranspose2d(64, 3, 4, 2, 1), nn.Tanh()])
        for narrow, wide in (3, 64), (64, 128), (128, 256), (256, 512):
            self.discriminator.extend([nn.Conv2d(narrow, wide, 4, 2, 1), nn.BatchNorm2d(wide), nn.LeakyReLU(0.2)])
        self.discriminator.append(nn.Conv2d(512, 1, 4))

    def training_step(self, *_: object) -> None:
        for_generator, for_discriminator = self.optimizers()
        fake = self.generator(torch.randn(128, 100, 1, 1, device=self.device))
        real_scores, fake_scores = self.discriminator(torch.randn_like(fake)), self.discriminator(fake.detach())
        for_discriminator.zero_grad()
        self.manual_backward(functional.softplus(-real_scores).mean() + functional.softplus(fake_scores).mean())
        for_discriminator.step()
        for_generator.zero_grad()
        self.manual_backward(functional.softplus(-self.discriminator(fake)).mean())
        for_generator.step()

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        players = self.generator, self.discriminator
        return [torch.optim.Adam(player.parameters(), 2e-4, (0.5, 0.999)) for player in players]


MODELS: dict[str, tuple[Callable[[], LightningModule], int, int]] = {
    "gpt": (partial(GPT, width=768, depth=12, batch=16), 32, 48),
    "dcgan": (DCGAN, 64, 160),
    "resnet": (ResNet, 40, 64),
    "billion": (partial(GPT, width=2048, depth=20, batch=12), 12, 16),
    "tiny": (partial(GPT, width=64, depth=2, batch=2, words=512, length=16), 16, 16),
}
"""How each is made, its steps before the timing, and those that are timed. The last is for a rehearsal on a CPU."""
