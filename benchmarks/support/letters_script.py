"""An ordinary Lightning script that trains the transformer of `quality_tasks.py`, for `decgan compare`."""

from __future__ import annotations

import argparse
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from support import quality_tasks as task

_SAMPLES = 400_000  # no run sees one twice


class LanguageModel(LightningModule):
    """Predicts the next letter."""

    def __init__(self, width: int, rate: float, steps: int) -> None:
        super().__init__()
        self.network, self.rate, self.steps = task.Transformer(width), rate, steps

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        return self.network(batch)

    def validation_step(self, batch: Tensor, batch_idx: int) -> None:
        self.log("score", self.network(batch), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer, steps = task.make_optimizer(self.parameters(), self.rate), self.steps
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: task.schedule(step, steps))
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def main() -> None:
    """Train."""
    parser = argparse.ArgumentParser()
    for name, kind in {"rate": float, "steps": int, "seed": int, "width": int}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    parser.add_argument("--no-slow-momentum", action="store_true")
    options = parser.parse_args()
    seed_everything(options.seed)
    model = LanguageModel(options.width, options.rate, options.steps)
    strategy = DecentralizedGossipStrategy(lr_scale="auto", slow_momentum=not options.no_slow_momentum)
    trainer = Trainer(strategy=strategy, max_steps=options.steps, enable_checkpointing=False)
    trainer.fit(model, DataLoader(task.draw(_SAMPLES), task.BATCH_SIZE), DataLoader(task.held_back(), 250))


if __name__ == "__main__":
    main()
