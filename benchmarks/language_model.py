"""A transformer of 120,000 parameters that predicts the next byte of a text."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

SYMBOLS, CONTEXT, WIDTH, HEADS, BATCH, WARMUP_STEPS = 128, 32, 64, 4, 8, 50


def dictionary() -> list[bytes]:
    """A quarter of the English dictionary of Debian's dict-gcide, in parts of 20 kB."""
    text = gzip.decompress(Path("/usr/share/dictd/gcide.dict.dz").read_bytes())
    return [text[begin : begin + 20_000] for begin in range(0, len(text), 80_000)]


def read_text(parts: list[bytes], is_held_back: bool) -> Tensor:
    """Pieces of one byte more than the context, (pieces, CONTEXT + 1); every tenth part is held back."""
    text = b"".join(part for place, part in enumerate(parts) if (place % 10 == 0) == is_held_back)
    symbols = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().clamp(max=SYMBOLS - 1)
    return symbols.unfold(0, CONTEXT + 1, CONTEXT)


class Block(nn.Module):
    """Causal attention and a perceptron, each after a norm."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.merge = nn.Linear(WIDTH, WIDTH)
        self.perceptron = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.project(x).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.merge(heads.transpose(1, 2).flatten(2))
        return x + self.perceptron(x)


class LanguageModel(LightningModule):
    """Trains with AdamW. The rate warms up, and falls to 0 in the second half of the Trainer's `max_steps`."""

    def __init__(self, lr: float, text: list[bytes]) -> None:
        super().__init__()
        self.lr, self.text = lr, text
        self.symbols = nn.Embedding.from_pretrained(0.02 * torch.randn(SYMBOLS, WIDTH), freeze=False)
        self.places = nn.Parameter(0.02 * torch.randn(CONTEXT, WIDTH))
        self.layers = nn.Sequential(Block(), Block(), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, SYMBOLS))

    def forward(self, pieces: Tensor) -> Tensor:
        """The mean cross-entropy."""
        logits = self.layers(self.symbols(pieces[:, :-1]) + self.places)
        return functional.cross_entropy(logits.flatten(0, 1), pieces[:, 1:].flatten())

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        return self(batch)

    def configure_optimizers(self) -> Any:
        optimizer, schedule = self.make_optimizer(self.trainer.max_steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    def make_optimizer(self, steps: int) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
        """With its schedule for a run of so many steps."""
        optimizer = torch.optim.AdamW(self.parameters(), self.lr, betas=(0.9, 0.98), fused=True)
        return optimizer, self.make_schedule(optimizer, steps)

    @staticmethod
    def make_schedule(optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        """For a run of so many steps."""
        return torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min(1, (step + 1) / WARMUP_STEPS, 2 * (1 - step / steps))
        )

    def train_dataloader(self) -> DataLoader:
        return DataLoader(read_text(self.text, is_held_back=False), BATCH, shuffle=True)  # type: ignore[arg-type]

    @torch.no_grad()
    def held_back_loss(self) -> float:
        """On 4,096 pieces of the parts that were held back."""
        pieces = read_text(self.text, is_held_back=True)
        chosen = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(0))[:4096]
        return float(torch.stack([self(part) for part in pieces[chosen].split(256)]).mean())
