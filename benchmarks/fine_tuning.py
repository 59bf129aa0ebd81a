"""How much of DDP's gain do two homes get when they fine-tune a pretrained model?

    sudo .venv/bin/python benchmarks/fine_tuning.py

A ResNet-18 with 11 M weights, pretrained on ImageNet (timm/resnet18.a1_in1k on the Hugging Face hub), learns to
classify Fashion-MNIST. It trains with AdamW, whose rate warms up and falls to zero, and 16 pictures in each machine's
batch. `support/homes.py` says how the line is emulated and the time is counted. Each form tries two learning rates on
the first seed, and keeps the better one.

The score is the loss on the test pictures. The gain is the part of the way from one machine's score to DDP's that
gossip goes in the same number of steps.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from huggingface_hub import hf_hub_download
from lightning.pytorch import LightningModule
from safetensors.torch import load_file
from support.harness import Result, group, make_parser, markdown_table, mean_and_range, write_report
from support.homes import ALONE, DDP, GOSSIP, Paced, measure_at_best_rate, train
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

from lightning_decgan.data import FashionMNISTDataModule

MACHINES, RATES, BATCH_SIZE, WARMUP_STEPS = 2, (1e-3, 3e-3), 16, 50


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
    """Trains a network for so many steps."""

    def __init__(self, network: nn.Module, rate: float, steps: int) -> None:
        super().__init__()
        self.network, self.rate, self.steps, self.automatic_optimization = network, rate, steps, False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer, (pictures, labels) = self.optimizers(), batch
        optimizer.zero_grad()
        self.manual_backward(functional.cross_entropy(self.network(pictures), labels))
        optimizer.step()
        self.lr_schedulers().step()

    def configure_optimizers(self) -> Any:
        optimizer, steps = torch.optim.AdamW(self.parameters(), self.rate, fused=True), self.steps
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda at: min((at + 1) / WARMUP_STEPS, 1 - at / steps))
        return [optimizer], [schedule]


class PacedClassifier(Paced, Classifier):
    """The classifier, with steps of a fixed length."""


@dataclass
class FineTuning:
    """The task, for `homes.train`."""

    step_seconds: float
    pretrained_file: str
    optimizers = 1

    def module(self, rate: float, steps: int) -> PacedClassifier:
        return PacedClassifier(ResNet18(self.pretrained_file), rate, steps)

    def loader(self) -> DataLoader:
        return DataLoader(FashionMNISTDataModule().load(), BATCH_SIZE, shuffle=True, drop_last=True)

    def result(self, module: Any) -> nn.Module:
        return module.network


@torch.no_grad()
def measure(case: Result, task: FineTuning) -> Result:
    """Train, and return the `score`, the `accuracy` in percent, and the whole time."""
    (result,) = train(task, case, MACHINES)
    network = ResNet18(task.pretrained_file).eval()
    network.load_state_dict(result.weights)
    batches = DataLoader(FashionMNISTDataModule().load_test(), 250)
    logits, labels = map(torch.cat, zip(*((network(pictures), labels) for pictures, labels in batches), strict=True))
    loss, accuracy = functional.cross_entropy(logits, labels), 100 * (logits.argmax(1) == labels).float().mean()
    scores = {"score": round(float(loss), 4), "accuracy": round(float(accuracy), 2)}
    return scores | {"seconds": result.seconds, "bits": result.bits}


def table(results: Sequence[Result]) -> str:
    """Return a row for each form and rate, and the gain."""
    columns = {"seconds": 0, "score": 3, "accuracy": 1}  # with their digits
    rows = [
        [form, f"{rate:g}", *(mean_and_range([run[name] for run in runs], digits) for name, digits in columns.items())]
        for (form, rate), runs in group(results, "form", "rate").items()
    ]
    best = group([run for run in results if run["is_best"]], "form")
    alone, gossip, ddp = (statistics.fmean(run["score"] for run in best[form]) for form in (ALONE, GOSSIP, DDP))
    text = markdown_table(["form", "rate", "whole time (s)", "loss", "accuracy (%)"], rows)
    return f"{text}\n\nAt each form's better rate, gossip has {(alone - gossip) / (alone - ddp):.2f} of DDP's gain."


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "fine_tuning")
    parser.add_argument("--steps", type=int, default=800)
    parser.add_argument("--step-seconds", type=float, default=0.4, help="a core must manage a step in half this time")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    task = FineTuning(options.step_seconds, hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    cases = [{"form": form, "steps": options.steps, "step_seconds": task.step_seconds} for form in (ALONE, GOSSIP, DDP)]
    rates = [{"rate": rate} for rate in options.rates]
    write_report(table(measure_at_best_rate(task, cases, rates, lambda case: measure(case, task), options)), options)


if __name__ == "__main__":
    main()
