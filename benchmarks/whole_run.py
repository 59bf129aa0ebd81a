"""How many of the batches that machines could train do they train, over a whole run?

    sudo .venv/bin/python benchmarks/whole_run.py

An ordinary script with 11 MB of parameters runs on four emulated machines, as under
`decgan run`: one begins, and the others join. A step sleeps, as when a GPU computes. Each machine first trains alone,
without validations and checkpoints: that is what it could. The run counts from `--settle` seconds after the last
machine has joined. The setup `small` has 0.6 MB and starts as under torchrun.

A pause is the longest time from one batch of the fastest machine to its next.

The machines and their network share this computer's cores. `--slowly 2` makes the network and the sleep twice as slow
and halves the times, as if there were twice as many cores.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from support.harness import (
    Result,
    make_parser,
    make_trainer,
    markdown_table,
    measure_all,
    own_number,
    run_workers,
    write_report,
)
from support.workload import Images, make_module
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy

BATCH, VALIDATION_BATCHES, EPOCH_SECONDS = 8, 16, 15.0


class Setup(NamedTuple):
    """The seconds of each machine's step, their network, and whether each epoch ends in a validation and a file.

    Without `is_open` the workers start together, as under torchrun. With a `monitor`, that score chooses the
    checkpoint, so each validation waits for the mean of all workers even with `--evaluate fast`.
    """

    steps: Sequence[float]
    network: dict[str, float]
    validates: bool
    width: int = 42
    is_open: bool = True
    monitor: str | None = None


UNEQUAL, EQUAL = (0.1, 0.2, 0.4, 1.0), (0.1,) * 4
SETUPS = {
    "unequal": Setup(UNEQUAL, {"mbit": 100, "delay_ms": 10}, validates=False),
    "thin": Setup(EQUAL, {"mbit": 10, "delay_ms": 50}, validates=True),
    "scored": Setup(EQUAL, {"mbit": 10, "delay_ms": 50}, validates=True, monitor="loss"),
    "small": Setup(EQUAL, {"mbit": 100, "delay_ms": 50}, validates=True, width=8, is_open=False),
    "lossy": Setup(UNEQUAL, {"mbit": 100, "delay_ms": 10, "loss": 0.005}, validates=True),
}


class Batches(Callback):
    """Notes when batches end, and stops the run when all machines have been there for so many seconds."""

    def __init__(self, machines: int, seconds: float) -> None:
        self.machines, self.seconds = machines, seconds
        self.times = list[float]()
        self.validations = 0

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        if self.times or trainer.world_size == self.machines:
            self.times.append(time.time())
            trainer.should_stop |= self.times[-1] - self.times[0] > self.seconds

    def on_validation_start(self, *_: Any) -> None:
        self.validations += bool(self.times)


def train(setup: Setup, machines: int, seconds: float, slowly: float, declared: dict[str, str]) -> Result:
    """One machine's script."""
    module = make_module(setup.width, 10 * slowly * setup.steps[own_number()])
    batches = Batches(machines, slowly * seconds)
    images = Images(round(BATCH * EPOCH_SECONDS * sum(1 / step for step in setup.steps)))
    held_back = DataLoader(Images(BATCH * VALIDATION_BATCHES), BATCH) if setup.validates else None
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)  # each machine has a disk of its own
        savers = [ModelCheckpoint(monitor=setup.monitor)] * setup.validates
        trainer = make_trainer(
            DecentralizedGossipStrategy(**declared),
            max_epochs=-1,
            callbacks=[batches, *savers],
            enable_checkpointing=setup.validates,
        )
        trainer.fit(module, DataLoader(images, BATCH), held_back)
    return {"times": [moment / slowly for moment in batches.times], "validations": batches.validations}


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Batches a second of each machine, alone and in the run."""
    setup, slowly, could = SETUPS[case["setup"]], options.slowly, {}
    network = setup.network | {"mbit": setup.network["mbit"] / slowly, "delay_ms": setup.network["delay_ms"] * slowly}
    for step in set(setup.steps):
        times = run_workers(1, train, Setup([step], {}, False, setup.width), 1, 6.0, slowly, {})[0]["times"]
        could[step] = 1 / statistics.median(later - earlier for earlier, later in itertools.pairwise(times))
    machines, seconds = len(setup.steps), options.settle + options.seconds
    arguments = setup, machines, seconds, slowly, {"pace": options.pace, "evaluate": options.evaluate}
    answers = run_workers(machines, train, *arguments, network=network, is_open=setup.is_open)
    begin = max(answer["times"][0] for answer in answers.values()) + options.settle
    end = min(answer["times"][-1] for answer in answers.values())
    counted = [[moment for moment in answer["times"] if begin <= moment <= end] for answer in answers.values()]
    return {
        "could": [could[step] for step in setup.steps],
        "did": [len(times) / (end - begin) for times in counted],
        "pause": max(later - earlier for earlier, later in itertools.pairwise([begin, *counted[0], end])),
        "validations": max(answer["validations"] for answer in answers.values()),
        "seconds": end - begin,
    }


def table(results: Sequence[Result]) -> str:
    """A row for each setup."""
    rows = []
    for result in results:
        steps, network, validates, _, is_open, monitor = SETUPS[result["setup"]]
        line = f"{network['mbit']} Mbit/s, {network['delay_ms']} ms"
        line += f", {network['loss']:.1%} lost" if "loss" in network else ""
        line += "" if is_open else "; a small model, with torchrun"
        line += "; a score chooses the checkpoint" if monitor else ""
        rows.append(
            [", ".join(f"{step:g}" for step in steps), line, str(result["validations"]) if validates else "",
             f"{result['seconds']:.0f}", f"{sum(result['did']) / sum(result['could']):.2f}",
             f"{sum(result['did']) / max(result['could']):.2f}", f"{result['pause']:.2f}"]
        )  # fmt: skip
    heading = ["steps (s)", "network", "validations with a checkpoint", "counted (s)", "batches, of what they could"]
    return markdown_table([*heading, "to the fastest alone", "longest pause (s)"], rows)


def main() -> None:
    """Measure the setups."""
    parser = make_parser(__doc__, "whole_run")
    parser.add_argument("--setups", nargs="+", default=[*SETUPS], choices=SETUPS)
    parser.add_argument("--settle", type=float, default=40, help="seconds after the last machine has joined")
    parser.add_argument("--seconds", type=float, default=90, help="that count")
    parser.add_argument("--slowly", type=float, default=1, help="slow all but the processor down by this factor")
    parser.add_argument("--pace", choices=["equal", "own"], default="equal")
    parser.add_argument("--evaluate", choices=["consensus", "fast"], default="consensus")
    options = parser.parse_args()
    cases = [{"setup": name} for name in options.setups]
    same = "settle", "seconds", "slowly", "pace", "evaluate"
    results = measure_all(cases, lambda case: measure(case, options), options, *same)
    write_report(table(results), options)


if __name__ == "__main__":
    main()
