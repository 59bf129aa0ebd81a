"""Does a run end as well with a small copy and a short last mean as with exact ones?

    python benchmarks/rounding.py

A perceptron of 102,000 parameters learns Fashion-MNIST with Adam, on the virtual clock and network of
`tests/simulation`. Its line carries 0.12 bit a weight and step, as a home's does for a model of real size. A second
machine starts after a fifth of the steps. In the fine-tuning both begin with a trained network, and adapt it to
mirrored images at a hundredth of the rate.

Both forms gossip alike. The exact copy gets a faster line, so that it arrives at about the same step as the small one.
"""

from __future__ import annotations

import math
import sys
import time
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from support.harness import Result, group, make_parser, markdown_table, mean_and_deviation, measure_all, write_report
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_decgan import Node
from lightning_decgan.data.fashion_mnist import SYSTEM_FOLDER, read_idx
from lightning_decgan.gossip.averaging import consensus
from lightning_decgan.gossip.joining import server

sys.path.append(str(Path(__file__).resolve().parents[1]))
from tests.simulation.runners import play

RATES = {"training": 1e-3, "fine-tuning": 1e-5}
STEP_SECONDS, MBIT, BATCH = 0.05, 0.25, 32
EXACT_SPEEDUP = 9.35
COLUMNS = {"mean": ("loss", 4), "joins at step": ("first_step", 0), "last mean, s": ("mean_seconds", 1)}


@cache
def data(part: str) -> tuple[Tensor, Tensor]:
    """Return the images and labels of "train" or "t10k"."""
    images, labels = (read_idx(SYSTEM_FOLDER / f"{part}-{kind}-ubyte.gz") for kind in ("images-idx3", "labels-idx1"))
    return torch.tensor(images), torch.tensor(labels).long()


def loss_of(model: nn.Module, part: str, is_mirrored: bool, rows: Any = slice(None)) -> Tensor:
    """Return the cross-entropy on some images."""
    images, labels = (tensor[rows] for tensor in data(part))
    return cross_entropy(model((images.flip(-1) if is_mirrored else images).flatten(1) / 255), labels)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, is_mirrored: bool, batch: int) -> None:
    """Train on the batch of this number, which is the same in all forms."""
    rows = torch.randint(len(data("train")[0]), [BATCH], generator=torch.Generator().manual_seed(batch))
    optimizer.zero_grad()
    loss_of(model, "train", is_mirrored, rows).backward()
    optimizer.step()


def work(case: Result, steps: int, number: int, lines: list[Any]) -> Result:
    """Train as the first or the second machine."""
    torch.manual_seed(case["seed"])
    model, is_tuned = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)), case["task"] == "fine-tuning"
    pretrainer = torch.optim.Adam(model.parameters(), RATES["training"], fused=True)
    for batch in range(steps * is_tuned):
        step(model, pretrainer, False, batch)
    optimizer = torch.optim.Adam(model.parameters(), RATES[case["task"]], fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda done: min(1, 2 * (1 - done / steps)))
    with Node(model, [optimizer], [schedule]) as node:
        first_step = node.progress
        for line in lines if number else ():
            line.mbit = MBIT
        while node.progress < steps:
            time.sleep(STEP_SECONDS)
            step(model, optimizer, is_tuned, (1 + 2 * case["seed"] + number) * steps + node.progress)
            schedule.step()
            node.step()
        ended = time.perf_counter()
    loss = loss_of(model, "t10k", is_tuned).item()
    return {"loss": loss, "first_step": first_step, "mean_seconds": time.perf_counter() - ended}


def scenario(lab: Any, case: Result, steps: int) -> Result:
    """Play one run, and return what its last machine has found."""
    if is_exact := case["form"] == "exact":
        server._EXACT_SECONDS = consensus._LONG_SECONDS = math.inf
    lines = [lab.network.add(mbit=MBIT * (EXACT_SPEEDUP if is_exact else 1), latency_seconds=0.002) for _ in range(2)]
    for number in range(1 if case["form"] == "one machine" else 2):
        lab.run(partial(work, case, steps, number, lines), lines[number], lines[0])
        lab.wait(steps * STEP_SECONDS / 5)
    lab.finish()
    if len({worker.result["loss"] for worker in lab.workers}) > 1:
        raise RuntimeError("the machines have ended with different weights")
    return {**lab.workers[-1].result}


def measure(case: Result, steps: int) -> Result:
    """Play one run in a process of its own."""
    data("train"), data("t10k")  # read them once for all processes
    result, error, story = play(scenario, case, steps, seed=case["seed"])
    if error:
        raise RuntimeError(f"{story}\n{error}")
    return {**result}


def main() -> None:
    """Measure all cases, and write their table."""
    parser = make_parser(__doc__, "rounding")
    parser.add_argument("--seeds", type=int, default=3, help="how many runs each row has")
    parser.add_argument("--steps", type=int, default=800, help="the length of a run")
    options = parser.parse_args()
    torch.set_num_threads(1)
    forms, seeds = ("rounded", "exact", "one machine"), range(options.seeds)
    cases = [{"task": task, "form": form, "seed": seed} for task in RATES for form in forms for seed in seeds]
    results = measure_all(cases, partial(measure, steps=options.steps), options, "steps")
    rows = [
        [
            *key,
            ", ".join(f"{run['loss']:.4f}" for run in runs),
            *(mean_and_deviation([run[name] for run in runs], digits) for name, digits in COLUMNS.values()),
        ]
        for key, runs in group(results, "task", "form").items()
    ]
    write_report(markdown_table(["task", "form", "test loss of each seed", *COLUMNS], rows), options)


if __name__ == "__main__":
    main()
