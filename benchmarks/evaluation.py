"""For how long does training stand still for a validation with two logged metrics and a checkpoint?

    sudo .venv/bin/python benchmarks/evaluation.py                         # at 50 ms one way and over loopback
    python benchmarks/evaluation.py --networks loopback          # without root

Four workers train 11 MB of parameters and validate and save every few steps. A pause goes from the end of the batch
before a validation to the end of the one after it, less what a batch takes otherwise. The validation is also timed
without a checkpoint.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from forms import form, make_strategy
from harness import (
    Result,
    draw_bars,
    group,
    make_parser,
    make_trainer,
    markdown_table,
    measure_all,
    quartiles,
    run_workers,
    write_report,
)
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from network import NETWORKS
from workload import make_batches, make_module


class BatchEnds(Callback):
    """Notes when each batch has ended."""

    def __init__(self) -> None:
        self.seconds: list[float] = []

    def on_train_batch_end(self, *_: Any) -> None:
        self.seconds.append(time.perf_counter())


def train(name: str, evaluations: int, between: int, width: int, folder: str | None) -> list[float]:
    """One worker's pauses in seconds, without the first, in which much is done for the first time."""
    workers = int(os.environ["WORLD_SIZE"])
    torch.manual_seed(0)
    ends, saving = BatchEnds(), [ModelCheckpoint(folder, save_top_k=1, every_n_epochs=1)] if folder else []
    trainer = make_trainer(
        make_strategy(name), max_epochs=evaluations + 2, enable_checkpointing=bool(saving), callbacks=[ends, *saving]
    )
    training, validation = make_batches(workers, 8, between), make_batches(workers, 8, 2)
    trainer.fit(make_module("accelerator", width), training, validation)
    steps = [later - earlier for earlier, later in itertools.pairwise(ends.seconds)]
    pauses = steps[between - 1 :: between]
    usual = statistics.median(step for number, step in enumerate(steps, 1) if number % between)
    return [pause - usual for pause in pauses[1:]]


def measure(case: Result, options: argparse.Namespace) -> Result:
    """One form on one network; a pause is as long as that of the worker that stands still for longest."""
    with tempfile.TemporaryDirectory() as folder:
        args = (case["form"], options.evaluations, options.steps, options.width, folder if case["saves"] else None)
        answers = run_workers(options.workers, train, *args, network=NETWORKS[case["network"]])
    return {"pauses": [round(max(pauses), 4) for pauses in zip(*answers.values(), strict=True)]}


def table(results: Sequence[Result]) -> str:
    """One line for each case."""
    rows = []
    for result in results:
        low, median, high = quartiles(result["pauses"])
        saves = "yes" if result["saves"] else "no"
        rows.append([result["network"], result["form"], saves, f"{median:.2f}", f"{low:.2f} - {high:.2f}"])
    return markdown_table(["network", "form", "checkpoint", "median s", "quartiles"], rows)


def draw(results: Sequence[Result], path: Path) -> None:
    """A panel for each network."""
    names, headings = {"one peer": "this strategy"}, {"50ms": "50 ms between workers", "loopback": "one machine"}
    panels = {
        headings.get(network, network): {
            names.get(result["form"], result["form"]): statistics.median(result["pauses"]) for result in mine
        }
        for network, mine in group([result for result in results if result["saves"]], "network").items()
    }
    draw_bars(path, "Standing still for a validation with two metrics and a checkpoint", "seconds", panels)


def main() -> None:
    """Measure what was asked for."""
    parser = make_parser(__doc__, "evaluation")
    parser.add_argument("--networks", nargs="+", default=["50ms", "loopback"], choices=NETWORKS)
    parser.add_argument("--forms", nargs="+", type=form, default=["DDP", "one peer"], help="parts as in forms.py")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--evaluations", type=int, default=5, help="that are timed, of each form")
    parser.add_argument("--steps", type=int, default=10, help="between two evaluations")
    parser.add_argument("--width", type=int, default=42, help="of the networks; 42 makes 11 MB of parameters")
    options = parser.parse_args()
    ways = itertools.product(options.networks, (True, False), options.forms)
    cases = [{"network": network, "form": name, "saves": saves} for network, saves, name in ways]
    results = measure_all(
        cases, lambda case: measure(case, options), options, "workers", "evaluations", "steps", "width"
    )
    write_report(table(results), options)
    draw(results, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
