"""How much processor time does the training thread spend between two steps, beside DDP?

    python benchmarks/step_cost.py --beside CHECKOUT

Two small models train on two workers over the loopback, under DDP and as under `decgan run`. Both optimize by hand, so
the forward pass, the backward pass and the optimizers lie inside `training_step`. What lies between two calls of it is
Lightning, the loader and the strategy. A whole step also has DDP's hooks and those of the strategy.

The figures are the first worker's means of `time.thread_time`, so they leave out other threads and all waits. CHECKOUT
is the folder of another version of the package, which takes turns with this one.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule
from support.harness import (
    ROOT,
    Result,
    group,
    make_parser,
    make_trainer,
    markdown_table,
    mean_and_range,
    measure_all,
    run_workers,
    write_report,
)
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator

WORKERS, BATCH_SIZE, SETTLING_STEPS, TIMED_STEPS, LAST_STEPS = 2, 2, 30, 150, 5
DDP, GOSSIP, THIS_VERSION = "ddp", "decentralized_gossip", "this version"
SLOW = "with slow momentum"  # the GAN has too little momentum for it
_clock = threading.local()  # the strategy does not watch this object, so the measurement adds nothing to its work


class Timed(LightningModule):
    """Notes when each step of the next base class begins and ends."""

    def training_step(self, batch: Any, batch_idx: int) -> None:
        began = time.thread_time()
        super().training_step(batch, batch_idx)
        _clock.steps.append((began, time.thread_time()))


class ManyTensors(LightningModule):
    """75 blocks of a linear layer and a norm."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.net = nn.Sequential(*(nn.Sequential(nn.Linear(32, 32), nn.LayerNorm(32), nn.ReLU()) for _ in range(75)))

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(self.net(batch[0]).square().mean())
        optimizer.step()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=1e-4, fused=True)


class TimedTensors(Timed, ManyTensors):
    """`ManyTensors` with a clock."""


class TimedGAN(Timed, DecentralizedGANModule):
    """The package's GAN with a clock."""


def small_gan(samples: int) -> tuple[LightningModule, TensorDataset]:
    """Return the networks of the CIFAR-10 benchmark, and random images."""
    sizes: dict[str, Any] = {"channels": 3, "image_size": 32, "width": 16, "num_classes": 10}
    networks = DCGANGenerator(128, resize=True, **sizes), DCGANDiscriminator(spectral_norm=True, **sizes)
    images = TensorDataset(torch.rand(samples, 3, 32, 32) * 2 - 1, torch.arange(samples) % 10)
    return TimedGAN(*networks, loss="hinge", ema_decay=0.995), images


def many_tensors(samples: int) -> tuple[LightningModule, TensorDataset]:
    """Return a model of many small layers, and random rows."""
    return TimedTensors(), TensorDataset(torch.randn(samples, 32))


MODELS = {"a GAN of 0.56 M weights": small_gan, "300 small tensors": many_tensors}


def fit(strategy: str) -> dict[str, list[float]]:
    """Be one worker, and return for each model the milliseconds between two steps and of a whole step."""
    milliseconds = {}
    for name, make in MODELS.items():
        torch.manual_seed(0)
        module, data = make((SETTLING_STEPS + TIMED_STEPS + LAST_STEPS) * BATCH_SIZE * WORKERS)
        _clock.steps = []
        with tempfile.TemporaryDirectory() as own_disk, chdir(own_disk):
            chosen = DecentralizedGossipStrategy(slow_momentum=True) if strategy == SLOW else strategy
            make_trainer(chosen, max_epochs=1).fit(module, DataLoader(data, BATCH_SIZE))
        pairs = [*pairwise(_clock.steps[SETTLING_STEPS:-LAST_STEPS])]
        between = statistics.fmean(began - ended for (_, ended), (began, _) in pairs)
        whole = statistics.fmean(ended - before for (_, before), (_, ended) in pairs)
        milliseconds[name] = [round(1e3 * between, 2), round(1e3 * whole, 2)]
    return milliseconds


def first_workers_times(strategy: str) -> dict[str, list[float]]:
    """Measure the version of the package that this process has imported."""
    return run_workers(WORKERS, fit, strategy, is_open=strategy != DDP, min_workers=WORKERS)[0]


def measure(case: Result, checkouts: dict[str, Path]) -> Result:
    """Measure in a new interpreter, which imports the case's version."""
    code = f"import json, step_cost; print(json.dumps(step_cost.first_workers_times({case['strategy']!r})))"
    paths = os.pathsep.join(map(str, [checkouts[case["version"]], ROOT / "benchmarks"]))
    command = [sys.executable, "-P", "-c", code]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": paths}).splitlines()[-1])


def table(results: Sequence[Result]) -> str:
    """Return a row for each model, strategy and version."""
    forms, rows = group(results, "strategy", "version"), []
    for model in MODELS:
        of_ddp = statistics.fmean(run[model][0] for run in forms[DDP, THIS_VERSION])
        for (strategy, version), runs in forms.items():
            between, whole = zip(*(run[model] for run in runs), strict=True)
            name = {DDP: "DDP", GOSSIP: f"gossip, {version}", SLOW: f"gossip, {SLOW}"}[strategy]
            ratio = statistics.fmean(between) / of_ddp
            rows.append([model, name, mean_and_range(between, 2), f"{ratio:.1f}", mean_and_range(whole, 1)])
    return markdown_table(["model", "strategy", "between steps (ms)", "times DDP's", "whole step (ms)"], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "step_cost")
    parser.add_argument("--beside", type=Path, metavar="CHECKOUT", help="named after its version")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    checkouts = {THIS_VERSION: ROOT} | ({options.beside.name: options.beside.resolve()} if options.beside else {})
    forms = [(DDP, THIS_VERSION), (SLOW, THIS_VERSION), *((GOSSIP, version) for version in checkouts)]
    turns = range(options.turns)
    cases = [{"strategy": strategy, "version": name, "turn": turn} for turn in turns for strategy, name in forms]
    write_report(table(measure_all(cases, lambda case: measure(case, checkouts), options)), options)


if __name__ == "__main__":
    main()
