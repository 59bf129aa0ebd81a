"""An ordinary Lightning script for `decgan compare`: a pretrained ResNet-18 of 11 M weights learns Fashion-MNIST."""

from __future__ import annotations

import argparse
from typing import Any

import torch
from huggingface_hub import hf_hub_download
from lightning.pytorch import LightningModule, Trainer, seed_everything
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.data import FashionMNISTDataModule

_WARMUP_STEPS = 50


class Block(nn.Module):
    """A residual block, with the names of the pretrained weights. It halves the size if it adds channels."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1, self.bn1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)
        self.conv2, self.bn2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs)
        shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential(*shortcut) if stride > 1 else nn.Identity()

    def forward(self, maps: Tensor) -> Tensor:
        return (self.bn2(self.conv2(self.bn1(self.conv1(maps)).relu())) + self.downsample(maps)).relu()


class ResNet18(nn.Module):
    """Classifies grey pictures into ten classes. All but its last layer are pretrained."""

    def __init__(self, pretrained_file: str) -> None:
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False), nn.BatchNorm2d(64)
        self.layer1, self.layer2, self.layer3, self.layer4 = (
            nn.Sequential(Block(max(width // 2, 64), width), Block(width, width)) for width in (64, 128, 256, 512)
        )
        self.load_state_dict({name: each for name, each in load_file(pretrained_file).items() if name[:3] != "fc."})
        self.fc = nn.Linear(512, 10)

    def forward(self, pictures: Tensor) -> Tensor:
        maps = functional.max_pool2d(self.bn1(self.conv1(pictures.expand(-1, 3, -1, -1))).relu(), 3, 2, 1)
        return self.fc(self.layer4(self.layer3(self.layer2(self.layer1(maps)))).mean((2, 3)))


class Classifier(LightningModule):
    """Trains with AdamW, whose rate warms up and falls to zero."""

    def __init__(self, rate: float, steps: int) -> None:
        super().__init__()
        self.network = ResNet18(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
        self.rate, self.steps = rate, steps

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return functional.cross_entropy(self.network(batch[0]), batch[1])

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("score", self.training_step(batch, batch_idx), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer, steps = torch.optim.AdamW(self.parameters(), self.rate, fused=True), self.steps
        schedule = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda at: min((at + 1) / _WARMUP_STEPS, 1 - at / steps)
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def main() -> None:
    """Train."""
    parser = argparse.ArgumentParser()
    for name, kind in {"rate": float, "steps": int, "seed": int}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    options = parser.parse_args()
    seed_everything(options.seed)
    strategy = DecentralizedGossipStrategy(slow_momentum=True)
    trainer = Trainer(strategy=strategy, max_steps=options.steps, enable_checkpointing=False)
    data = FashionMNISTDataModule(batch_size=16, image_size=28, validation_fraction=0.05)
    trainer.fit(Classifier(options.rate, options.steps), datamodule=data)


if __name__ == "__main__":
    main()
