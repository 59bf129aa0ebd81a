"""Does a GAN on photographs keep DDP's learning rate under gossip, whose factor on it is √N?

    python benchmarks/rate_factor.py --cifar FOLDER

A tiny size of `support/photo_gan.py` learns CIFAR-10 at 16 pixels, with the hinge loss and the package's simultaneous
step and default optimizer. Each of four machines has 16 images in its batch. `support/simulated_sites.py` plays them
with the package's own exchange and factor, on a link of 0.15 bit for each weight and step. Gossip at half a learning
rate is about the same as gossip without the factor.

A method's score is the mean over the second half of its run, for the averaged generator. It is *worth* 2 machines if
one machine, at its own best learning rate, has that score in a run of twice the steps.

The *matching factor* says how much further DDP steps than the mean of four workers does, for the median weight. It is
2 if the workers' gradients are pure noise, and 1 if they agree.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from support.harness import (
    Result,
    group,
    make_parser,
    markdown_table,
    mean_and_range,
    measure_all,
    run_workers,
    write_report,
)
from support.homes import ALONE, BATCH_SIZE, BITS, DDP, GOSSIP
from support.photo_gan import Photos, cifar10
from support.simulated_sites import gossiping
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from lightning_decgan.gan.ema import averaged_copy, update_average
from lightning_decgan.gan.module import DEFAULT_OPTIMIZER
from lightning_decgan.gan.step import Game, simultaneous_step
from lightning_decgan.malloc import keep_freed_memory

MACHINES, SCORES, LONGER = 4, 8, 3
AVERAGE_DECAY, AVERAGE_EVERY = 0.995, 3  # the machines take turns in the average


class Hinge(Game, nn.Module):
    """The two players. The generator normalizes each machine's part of a batch by itself, as it does under DDP."""

    joint = True

    def __init__(self, task: Photos) -> None:
        super().__init__()
        generator, self.discriminator = task.networks()
        self.generator, self._task = generator, task

    def generate(self, latent: Tensor, labels: Tensor) -> Tensor:
        return torch.cat([*map(self.generator, latent.split(BATCH_SIZE), labels.split(BATCH_SIZE))])

    def discriminator_loss(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return (1 - real_logits).relu().mean() + (1 + fake_logits).relu().mean()

    def generator_loss(self, fake_logits: Tensor) -> Tensor:
        return -fake_logits.mean()

    def step(self, optimizers: Sequence[Optimizer], batch_size: int) -> None:
        """Train on a random batch."""
        pixels, labels = cifar10(self._task.root, self._task.side)
        chosen, latents = torch.randint(len(pixels), (batch_size,)), torch.randn(batch_size, self._task.latent)
        simultaneous_step(self, pixels[chosen] / 127.5 - 1, latents, *optimizers, labels[chosen])


def matching_factors(game: Hinge) -> list[float]:
    """Return for each player how many times as large Adam's divisor is for one worker as under DDP."""
    game, gradients = copy.deepcopy(game), {}

    def keep_gradient(optimizer: Optimizer, *_: object) -> None:
        gradients[optimizer].append(torch.cat([each.grad.flatten() for each in optimizer.param_groups[0]["params"]]))

    for player in game.children():
        gradients[optimizer := SGD(player.parameters(), lr=0.0)] = []
        optimizer.register_step_pre_hook(keep_gradient)
    for _ in range(8 * MACHINES):
        game.step([*gradients], BATCH_SIZE)
    by_machine = [torch.stack(each).unflatten(0, (MACHINES, -1)) for each in gradients.values()]
    ratios = [each.square().mean((0, 1)) / each.mean(0).square().mean(0) for each in by_machine]
    return [round(float(each.nanmedian().sqrt()), 2) for each in ratios]


def train(case: Result, task: Photos, steps: int) -> Result:
    """Return a run's `curve` of steps and scores, and its players' matching `factors` in its second half.

    `steps` are those of four machines.
    """
    keep_freed_memory()
    torch.set_flush_denormal(True)
    torch.manual_seed(case["seed"])
    first, every = Hinge(task), steps // SCORES
    games = [copy.deepcopy(first) for _ in range(MACHINES if case["form"] == GOSSIP else 1)]
    optimizers = [[DEFAULT_OPTIMIZER(each.parameters(), lr=case["rate"]) for each in game.children()] for game in games]
    average, curve, factors = averaged_copy(first.generator), [], []
    with gossiping(games, optimizers, BITS, is_corrected=False) as gossip:
        for step in range(1, steps * (LONGER if case["form"] == ALONE else 1) + 1):
            for game, own in zip(games, optimizers, strict=True):
                game.step(own, BATCH_SIZE * (MACHINES if case["form"] == DDP else 1))
            gossip()
            in_turn = games[step % len(games)]
            if step % AVERAGE_EVERY == 0:
                update_average(average, in_turn.generator, min(AVERAGE_DECAY, step / (step + 9)) ** AVERAGE_EVERY)
            if step >= 2 * every and step % (every if step <= steps else 2 * every) == 0:
                curve.append([step, task.score(average)])
            if step in (steps // 2, steps):
                factors.append(matching_factors(in_turn))
    return {"curve": curve, "factors": factors}


def measure(case: Result, task: Photos, steps: int) -> Result:
    """Train in a process of its own."""
    return run_workers(1, train, case, task, steps)[0]


def late_score(run: Result, steps: float) -> float:
    """Return the mean score over the second half of a run, if it had ended after these steps."""
    return float(np.interp(np.linspace(steps / 2, steps), *zip(*run["curve"], strict=True)).mean())


def worth(score: float, alone: Sequence[Result], steps: int) -> str:
    """Return how many times these steps one machine needs for a score, in the mean of its runs at some rate."""
    for times in np.arange(0.5, LONGER + 0.01, 0.05):
        scores = (fmean(late_score(run, times * steps) for run in runs) for runs in group(alone, "rate").values())
        if min(scores) <= score:
            return f"{times:.2f}"
    return f"over {LONGER}"


def table(results: Sequence[Result], steps: int) -> str:
    """Return a row for each method and learning rate."""
    rows, alone = [], group(results, "form")[ALONE]
    for (form, rate), runs in sorted(group(results, "form", "rate").items()):
        scores, factors = [late_score(run, steps) for run in runs], np.mean([run["factors"] for run in runs], (0, 1))
        machines = worth(fmean(scores), alone, steps)
        rows.append([form, f"{rate:g}", mean_and_range(scores, 0), machines, *(f"{each:.2f}" for each in factors)])
    heading = ["method", "learning rate", "score", "worth", "matching factor: discriminator", "generator"]
    return markdown_table(heading, rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "rate_factor")
    parser.add_argument("--cifar", type=Path, required=True, help="the folder with CIFAR-10")
    parser.add_argument("--steps", type=int, default=1600, help="of four machines")
    parser.add_argument("--rates", type=float, nargs="+", default=[7.5e-4, 1.5e-3, 3e-3])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time")
    options = parser.parse_args()
    cases = [
        {"form": form, "rate": rate, "seed": seed}
        for seed in range(options.seeds)
        for rate in options.rates
        for form in (GOSSIP, DDP, ALONE)
    ]
    task = Photos(root=options.cifar, side=16, width=8, latent=64)
    measure_case = partial(measure, task=task, steps=options.steps)
    results = measure_all(cases, measure_case, options, "steps", together=options.together)
    write_report(table(results, options.steps), options)


if __name__ == "__main__":
    main()
