"""The Lightning script that each machine of `real_size.py` runs. It notes what happens in `events.jsonl`.

The generator and the discriminator have half of the parameters each, and an Adam optimizer each. A CPU cannot train
them in a GPU's time. So a step updates an eighth of the layers and of the generator's moving average, and sleeps for
the rest of its time. Now and then it updates all layers, which needs the memory of a real step. The gradients are
noise that differs between machines, plus a drift that they share. A file `stop` in the folder ends the training.
"""

from __future__ import annotations

import copy
import json
import os
import random
import re
import time
import zlib
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader

LAYERS, WIDTH, TURNS, WHOLE_EVERY = 32, 1024, 8, 200
DRIFT = 0.3


def note(kind: str, **facts: Any) -> None:
    """Append an event, with the bytes that this machine has sent and the peak memory of this process."""
    interfaces = [line.split() for line in Path("/proc/net/dev").read_text().splitlines()]
    sent_bytes = sum(int(words[9]) for words in interfaces if words[0] == "eth0:")
    (peak_kb,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    event = {"kind": kind, "time": time.time(), "sent_bytes": sent_bytes, "peak_bytes": 1024 * int(peak_kb)}
    with open("events.jsonl", "a") as file:
        file.write(json.dumps(event | facts) + "\n")


class SleepingGAN(LightningModule):
    """Has the tensors and the timing of a GAN on a GPU."""

    def __init__(self, millions: float, step_seconds: float) -> None:
        super().__init__()
        rows = max(round(millions * 1e6 / (2 * LAYERS * WIDTH)), 1)
        self.generator, self.discriminator = (
            nn.ParameterList(torch.empty(rows, WIDTH).normal_(std=0.02) for _ in range(LAYERS)) for _ in range(2)
        )
        self.average = copy.deepcopy(self.generator).requires_grad_(False)
        self.noise = torch.randn(2 * rows * WIDTH)
        self.automatic_optimization, self.step_seconds = False, step_seconds

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        players = self.generator, self.discriminator
        return [torch.optim.Adam(player.parameters(), 2e-4, (0.5, 0.99), fused=True) for player in players]

    def loss(self, weight: Tensor) -> Tensor:
        count = weight.numel()
        own = self.noise[random.SystemRandom().randrange(count) :][:count]
        return weight.view(-1) @ own.add(self.noise[:count], alpha=DRIFT)

    def training_step(self, batch: Tensor, number: int) -> None:
        end = time.perf_counter() + self.step_seconds
        layers = range(LAYERS) if number % WHOLE_EVERY < 2 else range(number % TURNS, LAYERS, TURNS)
        for player, optimizer in zip((self.generator, self.discriminator), self.optimizers(), strict=True):
            optimizer.zero_grad()
            self.manual_backward(sum(self.loss(player[layer]) for layer in layers))
            optimizer.step()
        for layer in layers:
            self.average[layer].lerp_(self.generator[layer].detach(), 0.02)
        time.sleep(max(end - time.perf_counter(), 0.0))
        if os.path.exists("stop"):
            self.trainer.should_stop = True
        note("batch", workers=self.trainer.world_size)

    def validation_step(self, batch: Tensor) -> None:
        self.log("score", self.average[0].mean(), sync_dist=True)

    def on_validation_end(self) -> None:
        note("validation")

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        note("saving")


def main() -> None:
    """Train with the settings in the variable REAL_SIZE; those that the module does not take go to the Trainer."""
    settings = json.loads(os.environ["REAL_SIZE"])
    torch.manual_seed(0)
    model = SleepingGAN(settings.pop("millions"), settings.pop("step_seconds"))
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    note("fit")
    trainer = Trainer(accelerator="cpu", max_epochs=-1, **quiet, **settings)
    trainer.fit(model, DataLoader(torch.zeros(100_000)), DataLoader(torch.zeros(8)))
    note("returned", rank=trainer.global_rank)
    note("weights", checksums=[zlib.crc32(weight.numpy().data) for weight in model.state_dict().values()])


if __name__ == "__main__":
    main()
