"""How long do steps take on home lines, if each machine has several devices that share its uplink?

    sudo .venv/bin/python benchmarks/several_devices.py

A Trainer with `strategy="decentralized_gossip"` and no other setting trains 16 M weights in emulated homes: 20 Mbit/s
up, and 25 ms from one to another. A step sleeps for 0.4 s, as when a GPU computes. The time counts from the first batch
to the last, so it includes the probes of the line, and leaves out the last mean. For comparison, the same processes
train without a network: they never gossip.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch
from harness import Result, make_parser, make_trainer, markdown_table, measure_all, run_workers, write_report
from lightning.pytorch import LightningModule
from shaped_network import HOME
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy

WEIGHTS, STEP_SECONDS = 16_000_000, 0.4


class Measured(BaseException):
    """Ends the training before its last mean."""


class Sleeper(LightningModule):
    """Trains one number beside many weights that only gossip, so that two cores can stand in for eight GPUs."""

    def __init__(self, steps: int) -> None:
        super().__init__()
        self.trained, self.weights = torch.nn.Parameter(torch.ones(())), torch.nn.Parameter(torch.randn(WEIGHTS))
        self.steps, self.times = steps, list[float]()

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        self.times.append(time.perf_counter())
        if index == self.steps:
            self.trainer.strategy.barrier()
            raise Measured
        time.sleep(STEP_SECONDS)
        return self.trained.square()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def train(steps: int, gossips: bool) -> tuple[float, int]:
    """Return the seconds that one worker's steps take, and the number of its swaps."""
    torch.manual_seed(0)
    module = Sleeper(steps)
    trainer = make_trainer("decentralized_gossip" if gossips else DecentralizedGossipStrategy(gossip_every=steps + 1))
    try:
        trainer.fit(module, DataLoader(range(100 * steps)))
    except Measured:
        return module.times[-1] - module.times[0], trainer.strategy.totals.swaps
    raise RuntimeError("the training has ended too early")


def measure(case: Result, steps: int) -> Result:
    """Return the slowest worker's seconds with and without a network."""
    machines, devices = map(int, case["shape"].split("x"))
    alone = run_workers(machines * devices, train, steps, False).values()
    at_home = run_workers(machines * devices, train, steps, True, network=HOME, devices=devices).values()
    seconds, swaps = max(at_home)
    return {"alone": max(alone)[0], "seconds": seconds, "swaps": swaps}


def table(results: Sequence[Result]) -> str:
    """Return a row for each number of machines and devices."""
    heading = ["machines x devices", "without a network (s)", "on home lines (s)", "ratio", "swaps of a worker"]
    rows = [
        [
            it["shape"],
            f"{it['alone']:.1f}",
            f"{it['seconds']:.1f}",
            f"{it['seconds'] / it['alone']:.2f}",
            str(it["swaps"]),
        ]
        for it in results
    ]
    return markdown_table(heading, rows)


def main() -> None:
    """Measure the shapes."""
    parser = make_parser(__doc__, "several_devices")
    parser.add_argument("--shapes", nargs="+", default=["2x1", "2x2", "2x4", "3x2"], help="machines x devices")
    parser.add_argument("--steps", type=int, default=60)
    options = parser.parse_args()
    cases = [{"shape": shape} for shape in options.shapes]
    write_report(table(measure_all(cases, lambda case: measure(case, options.steps), options, "steps")), options)


if __name__ == "__main__":
    main()
