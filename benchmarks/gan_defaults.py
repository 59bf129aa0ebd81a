"""Does a GAN learn sooner with the default, optimistic Adam, than with plain Adam?

    python benchmarks/gan_defaults.py

One worker trains the GAN of `support/clothes_gan.py` at a constant learning rate. Each optimizer tries two rates on the
first seed, and keeps the better one.

The score is the Frechet distance between 5,000 images of the averaged generator and the test images, on the features of
a classifier of clothes; lower is better. Times are processor times of the steps, without scoring.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import Any

import torch
from lightning.pytorch import Callback, Trainer
from support.clothes_gan import Clothes
from support.harness import Result, group, make_parser, markdown_table, measure_all, run_workers, write_report

from lightning_decgan import DecentralizedGANModule, OptimisticAdam

BETAS, RATES, STEPS = (0.0, 0.99), (1.5e-3, 7.5e-4), 2000
SCORED_AT = 500, 1000, 1400, STEPS
OPTIMIZERS = {
    "optimistic Adam": (OptimisticAdam, "simultaneous"),
    "simultaneous Adam": (partial(torch.optim.Adam, fused=True), "simultaneous"),
    "alternating Adam": (partial(torch.optim.Adam, fused=True), "alternating"),
}


class Scores(Callback):
    """Collects the `curve` of steps, seconds and scores."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self.curve: list[list[float]] = []

    def on_train_batch_start(self, *_: Any) -> None:
        self._seconds -= time.process_time()

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self._seconds += time.process_time()
        if gan.batches_seen in SCORED_AT:
            score = Clothes().score(copy.deepcopy(gan.ema_generator))
            self.curve.append([gan.batches_seen, round(self._seconds, 1), score])


def train(case: Result) -> Result:
    """Return the `curve` and its last `score`."""
    torch.set_flush_denormal(True)
    task, scores, (optimizer, schedule) = Clothes(), Scores(), OPTIMIZERS[case["optimizer"]]
    torch.manual_seed(case["seed"])
    gan = DecentralizedGANModule(
        *task.networks(),
        loss="hinge",
        ema_decay=0.995,
        optimizer=partial(optimizer, betas=BETAS),
        schedule=schedule,
        generator_lr=case["rate"],
        discriminator_lr=case["rate"],
    )
    Trainer(accelerator="cpu", max_steps=2 * STEPS, callbacks=[scores], barebones=True).fit(gan, task.loader())
    return {"curve": scores.curve, "score": scores.curve[-1][2]}


def measure(case: Result) -> Result:
    """Train in a process of its own."""
    return run_workers(1, train, case)[0]


def better_rates(results: Sequence[Result]) -> dict[str, float]:
    """Return for each optimizer the rate with the lower score on the first seed."""
    trials = group(group(results, "seed")[0], "optimizer")
    return {name: min(runs, key=lambda run: run["score"])["rate"] for name, runs in trials.items()}


def table(results: Sequence[Result]) -> str:
    """Return a row for each optimizer. A cell has the median of the seeds, and their range."""

    def cell(values: Sequence[float]) -> str:
        return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})"

    rows = []
    for name, rate in better_rates(results).items():
        curves = [run["curve"] for run in group(results, "optimizer", "rate")[name, rate]]
        scores = [cell([score for *_, score in points]) for points in zip(*curves, strict=True)]
        rows.append([name, f"{rate:g}", *scores, cell([curve[-1][1] for curve in curves])])
    return markdown_table(["optimizer", "learning rate", *(f"after {steps:,}" for steps in SCORED_AT), "seconds"], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "gan_defaults")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time, each on one core")
    options = parser.parse_args()
    trials = [{"optimizer": name, "rate": rate, "seed": 0} for rate in RATES for name in OPTIMIZERS]
    rates = better_rates(measure_all(trials, measure, options, together=options.together))
    options.resume = True
    seeds = [
        {"optimizer": name, "rate": rate, "seed": seed} for seed in range(options.seeds) for name, rate in rates.items()
    ]
    write_report(table(measure_all(seeds, measure, options, together=options.together)), options)


if __name__ == "__main__":
    main()
