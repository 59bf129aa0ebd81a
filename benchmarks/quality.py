"""What are two, four and sixteen machines worth on a slow line, beside one machine and DDP? A simulation.

    python benchmarks/quality.py

Three tiny models train for 3,000 steps, at the learning rate that is best for one machine and at a usual one. Gossip
is the package's own exchange, codec and factor on learning rates, with their defaults; only the network is imitated
(`support/quality_simulation.py`). A line is given in the bits that a worker may send for each weight and step. DDP is
one model with all workers' batches. A run is "worth" 2 if one machine, at the same rate, needs twice the steps for its
score. A message takes effect one step later, and has the size that a real run chooses. The tasks are:

    transformer     34,000 weights, 6 x 8 letters of a dictionary in a worker's batch, AdamW with a warm-up and a decay
                    to zero. Its score is the loss on held-out text.
    DCGAN           10,000 weights, 8 images of Fashion-MNIST at 8 x 8 pixels, Adam in turns at a constant learning
                    rate. Its score is a Frechet distance.
    optimistic GAN  The same size and data, with WGAN-GP's loss and simultaneous optimistic Adam.

Machines with several devices have one line for them all. They train in groups, or "separately" as with
`group_devices=False`: the devices of a machine then divide its line, and swap whole models with each other.

`quality_rivals.py` is the other part of this benchmark: it trains the transformer in real processes.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import torch
from support.harness import Result, make_parser, measure_all, write_report
from support.quality_report import HOME_BITS, SEVERAL_DEVICES, draw, tables
from support.quality_simulation import ALONE, DDP, GOSSIP, TASKS, train
from support.quality_tasks import STEPS

OTHER_LINKS = [("transformer", 4, 0.075), ("transformer", 8, 0.3), ("optimistic GAN", 2, 0.1)]
"""The task, workers and bits of runs on links between those of the main table."""


def cases(task: str, seed: int, steps: int) -> Iterator[Result]:
    """Yield a task's runs with one seed, the most important first. `part` names the table that a run belongs to."""
    best, usual = TASKS[task].rates.values()
    is_gan = task != "transformer"

    def run(form: str, workers: int = 1, bits: float = 0, **other: Any) -> Result:
        case = {"part": "main", "task": task, "rate": best, "form": form, "workers": workers, "bits": bits}
        return case | {"steps": steps, "seed": seed} | other

    for rate in (best, usual):
        yield from (run(ALONE, rate=rate, steps=length * steps) for length in ([4] if is_gan else [1, 2, 4]))
        for workers in [4] if is_gan else [4, 16]:
            yield from (run(DDP, workers, rate=rate), run(GOSSIP, workers, HOME_BITS, rate=rate))
    yield from (run(DDP, 2), run(GOSSIP, 2, HOME_BITS))
    if not is_gan:
        yield from (run(GOSSIP, 4, bits) for bits in (0.05, 1))
        yield run(GOSSIP, 4, HOME_BITS, part="changes", has_forecast=False)
    for name, workers, bits in OTHER_LINKS:
        if name == task:
            yield run(GOSSIP, workers, bits, part="other links", seed=100 + seed)
    shapes = SEVERAL_DEVICES.get(task, [])
    for machines, devices in shapes:
        for is_grouped in (True, False):
            yield run(GOSSIP, machines * devices, HOME_BITS, part="devices", devices=devices, is_grouped=is_grouped)
    for workers in sorted({count for machines, devices in shapes for count in (devices, machines * devices)} - {4, 16}):
        yield run(DDP, workers, part="devices")  # the main part has the other two
    if seed == 0:
        yield from _side_studies(run, best, usual, steps, is_gan)


def _side_studies(run: Callable[..., Result], best: float, usual: float, steps: int, is_gan: bool) -> Iterator[Result]:
    """Yield the runs that only the first seed has."""
    for rate in sorted({round(best / 3, 4), round(best * 3, 4)} - {usual}):
        yield run(ALONE, part="rates", rate=rate)
    if not is_gan:
        for change in ({"lr_scale": 1.4}, {"is_bundled": False}):
            yield run(GOSSIP, 4, HOME_BITS, part="changes", **change)
        for rate in (best, usual):
            yield run(ALONE, rate=rate, steps=10 * steps)
            yield run(GOSSIP, 16, HOME_BITS, part="changes", rate=rate, lr_scale=2)


def measure(case: Result) -> Result:
    """Return the scores of a run."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    return {"scores": train(**{name: value for name, value in case.items() if name != "part"})}


def main() -> None:
    """Measure, and write the tables and the chart."""
    parser = make_parser(__doc__, "quality")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time")
    options = parser.parse_args()
    runs = [case for seed in range(options.seeds) for task in options.tasks for case in cases(task, seed, STEPS)]
    with ProcessPoolExecutor(options.together, multiprocessing.get_context("forkserver")) as pool:
        results = measure_all(runs, lambda run: pool.submit(measure, run).result(), options, together=options.together)
    write_report(tables(results), options)
    draw(results, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
