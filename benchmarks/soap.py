"""How much sooner does a GAN learn with optimistic SOAP than with optimistic Adam, and what does its step cost?

    python benchmarks/soap.py --cifar FOLDER
    python benchmarks/soap.py --clothes --name soap_clothes --steps 2000

One worker trains the GAN of `support/photo_gan.py` or `support/clothes_gan.py` at a constant learning rate. Adam takes
`--steps`, and SOAP half as many. Each optimizer tries three rates on the first seed, and keeps the one with the best
last score. Scores are those of the task, for the averaged generator; lower is better. Times are processor times of the
steps, without scoring, and are interpolated between scores.

For the cost of a step, one process trains with both optimizers in turns of 20 steps, so that each turn of SOAP
computes its bases once.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
from lightning.pytorch import Callback, Trainer
from support.clothes_gan import Clothes
from support.harness import Result, group, make_parser, markdown_table, measure_all, run_workers, write_report
from support.homes import ConditionalGAN
from support.photo_gan import Photos

from lightning_decgan import DecentralizedGANModule, OptimisticAdam, OptimisticSOAP

ADAM, SOAP = "optimistic Adam", "optimistic SOAP"
OPTIMIZERS = {ADAM: partial(OptimisticAdam, betas=(0.0, 0.99)), SOAP: OptimisticSOAP}
RATES = 5e-4, 1e-3, 2e-3
SCORED_AT = {ADAM: (0.2, 0.5, 1.0), SOAP: (0.2, 0.3, 0.4, 0.5)}
"""Parts of Adam's steps. The last is the end of the run."""

TURN_STEPS, TURNS = 20, 12


class Scores(Callback):
    """Collects the `curve` of steps, seconds and scores."""

    def __init__(self, task: ConditionalGAN, moments: Sequence[int]) -> None:
        self._task, self._moments, self._seconds = task, moments, 0.0
        self.curve: list[list[float]] = []

    def on_train_batch_start(self, *_: Any) -> None:
        self._seconds -= time.process_time()

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self._seconds += time.process_time()
        if gan.batches_seen in self._moments:
            score = self._task.score(copy.deepcopy(gan.ema_generator))
            self.curve.append([gan.batches_seen, round(self._seconds, 1), score])


def make_gan(task: ConditionalGAN, optimizer: str, rate: float) -> DecentralizedGANModule:
    """Return the task's GAN with this optimizer."""
    settings = {"optimizer": OPTIMIZERS[optimizer], "generator_lr": rate, "discriminator_lr": rate}
    return DecentralizedGANModule(*task.networks(), loss="hinge", ema_decay=0.995, **settings)


def train(case: Result, task: ConditionalGAN, adams_steps: int) -> Result:
    """Return the `curve` and its last `score`."""
    torch.set_flush_denormal(True)
    torch.manual_seed(case["seed"])
    moments = [round(part * adams_steps) for part in SCORED_AT[case["optimizer"]]]
    scores = Scores(task, moments)
    trainer = Trainer(accelerator="cpu", max_steps=2 * moments[-1], callbacks=[scores], barebones=True)
    trainer.fit(make_gan(task, case["optimizer"], case["rate"]), task.loader())
    return {"curve": scores.curve, "score": scores.curve[-1][2]}


class Turns(Callback):
    """Gives the GAN each optimizer's turn, and collects the milliseconds of a step in each."""

    def __init__(self) -> None:
        self.milliseconds: dict[str, list[float]] = {name: [] for name in OPTIMIZERS}
        self._names = itertools.cycle(OPTIMIZERS)

    def on_train_start(self, trainer: Trainer, gan: Any) -> None:
        players = gan.discriminator, gan.generator
        self._pairs = {name: [make(each.parameters()) for each in players] for name, make in OPTIMIZERS.items()}

    def on_train_batch_start(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        if gan.batches_seen % TURN_STEPS == 0:
            self._name, self._began = next(self._names), time.process_time()
            trainer.strategy.optimizers = self._pairs[self._name]

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        if gan.batches_seen % TURN_STEPS == 0:
            self.milliseconds[self._name].append(1000 * (time.process_time() - self._began) / TURN_STEPS)


def time_steps(task: ConditionalGAN) -> Result:
    """Return the median `milliseconds` of a whole step with each optimizer, without its first turn."""
    torch.set_flush_denormal(True)
    turns, batches = Turns(), len(OPTIMIZERS) * TURNS * TURN_STEPS
    trainer = Trainer(accelerator="cpu", max_epochs=1, limit_train_batches=batches, callbacks=[turns], barebones=True)
    trainer.fit(make_gan(task, ADAM, RATES[0]), task.loader())
    return {"milliseconds": {name: round(median(found[1:]), 1) for name, found in turns.milliseconds.items()}}


def best_rates(results: Sequence[Result]) -> dict[str, float]:
    """Return for each optimizer the rate with the lowest last score on the first seed."""
    trials = group([run for run in results if run.get("seed") == 0], "optimizer")
    return {name: min(runs, key=lambda run: run["score"])["rate"] for name, runs in trials.items()}


def seconds_until(curve: Sequence[Sequence[float]], goal: float) -> float | None:
    """Return when a curve first has a score, or None if it never does. Before its first point nothing is assumed.

    Example:
        >>> curve = [[100, 10.0, 90.0], [200, 20.0, 50.0]]
        >>> seconds_until(curve, 60), seconds_until(curve, 95), seconds_until(curve, 40)
        (17.5, 10.0, None)
    """
    if curve[0][2] <= goal:
        return curve[0][1]
    for (_, start, before), (_, end, after) in itertools.pairwise(curve):
        if after <= goal:
            return start + (end - start) * (before - goal) / (before - after)
    return None


def report(results: Sequence[Result]) -> str:
    """Return a row for each run, SOAP's time to Adam's last score for each seed, and the cost of a step."""
    runs = sorted((run for run in results if "curve" in run), key=lambda run: (run["optimizer"], run["rate"]))
    rows = []
    for run in runs:
        scores = ", ".join(f"{steps:,}: {score:.1f}" for steps, _, score in run["curve"])
        rows.append([run["optimizer"], f"{run['rate']:g}", str(run["seed"]), scores, f"{run['curve'][-1][1]:.0f}"])
    rates, parts = best_rates(runs), []
    for seed, pair in sorted(group([run for run in runs if run["rate"] == rates[run["optimizer"]]], "seed").items()):
        adam, soap = (run["curve"] for run in pair)
        _, whole_seconds, goal = adam[-1]
        seconds = seconds_until(soap, goal)
        part = f"over {soap[-1][1] / whole_seconds:.2f}" if seconds is None else f"{seconds / whole_seconds:.2f}"
        parts.append([str(seed), f"{goal:.1f}", part])
    (cost,) = (run["milliseconds"] for run in results if "milliseconds" in run)
    tables = [
        markdown_table(["optimizer", "learning rate", "seed", "steps: score", "seconds"], rows),
        markdown_table(["seed", "Adam's last score", "SOAP has it after this part of Adam's time"], parts),
        f"A step takes {cost[ADAM]} ms with Adam and {cost[SOAP]} ms with SOAP: {cost[SOAP] / cost[ADAM] - 1:+.0%}.",
    ]
    return "\n\n".join(tables)


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = make_parser(__doc__, "soap")
    data = parser.add_mutually_exclusive_group(required=True)
    data.add_argument("--cifar", type=Path, help="the folder with CIFAR-10")
    data.add_argument("--clothes", action="store_true", help="train on Fashion-MNIST; give another --name too")
    parser.add_argument("--steps", type=int, default=7500, help="of Adam")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time, each on one core")
    return parser.parse_args()


def main() -> None:
    """Measure, and write the tables."""
    options = parse_options()
    task = Clothes() if options.clothes else Photos(root=options.cifar)

    def measure(case: Result) -> Result:
        if "optimizer" in case:
            return run_workers(1, train, case, task, options.steps)[0]
        return run_workers(1, time_steps, task)[0]

    cases = [{"optimizer": name, "rate": rate, "seed": 0} for name in OPTIMIZERS for rate in options.rates]
    rates = best_rates(measure_all(cases, measure, options, "steps", together=options.together))
    options.resume = True
    cases = [{"optimizer": name, "rate": rates[name], "seed": seed} for name in rates for seed in range(options.seeds)]
    cases.append({"question": "the cost of a step"})
    write_report(report(measure_all(cases, measure, options, "steps", together=options.together)), options)


if __name__ == "__main__":
    main()
