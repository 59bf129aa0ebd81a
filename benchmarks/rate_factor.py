"""Does a GAN on photographs keep DDP's learning rate under gossip, whose factor on it is √N?

    python benchmarks/rate_factor.py --cifar FOLDER

The tiny size of `support/photo_gan.py` learns CIFAR-10 at 16 pixels, with the package's simultaneous step, its default
optimizer and the hinge loss. Each of four machines has 16 images in its batch. `support/simulated_sites.py` plays them
with the package's own exchange and factor, on a line of 0.15 bit for each weight and step. One machine trains for
longer, so that its curve says how many steps it needs for the others' scores.

A run's score is the mean of the judge's scores over the last half of its steps, for 2,000 images of the averaged
generator. The "matching factor" is how much further DDP steps than the mean of four workers, for the median weight. It
is 2 if their gradients are pure noise, and 1 if they agree.
"""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path

import torch
from support.harness import Result, make_parser, measure_all, run_workers
from support.homes import ALONE, BITS, DDP, GOSSIP
from support.photo_gan import TINY, Discriminator, Generator, Judge, cifar10, draw
from support.simulated_sites import gossiping
from torch import Tensor, nn
from torch.optim import SGD

from lightning_decgan.gan import Game, simultaneous_step
from lightning_decgan.gan.ema import averaged_copy, update_average
from lightning_decgan.gan.module import DEFAULT_OPTIMIZER
from lightning_decgan.malloc import keep_freed_memory

MACHINES, BATCH_SIZE, AVERAGE_DECAY, SCORED_IMAGES = 4, 16, 0.995, 2000


class Hinge(Game, nn.Module):
    """The two players. A batch of several machines' images is normalized in parts, as it is under DDP."""

    joint = True

    def __init__(self) -> None:
        super().__init__()
        self.discriminator, self.generator = Discriminator(TINY), Generator(TINY)

    def generate(self, latent: Tensor, labels: Tensor) -> Tensor:
        return torch.cat([*map(self.generator, latent.split(BATCH_SIZE), labels.split(BATCH_SIZE))])

    def discriminator_loss(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return (1 - real_logits).relu().mean() + (1 + fake_logits).relu().mean()

    def generator_loss(self, fake_logits: Tensor) -> Tensor:
        return -fake_logits.mean()

    def step(self, optimizers: list[torch.optim.Optimizer], images: Tensor, labels: Tensor, batch_size: int) -> None:
        """Train on a random batch."""
        chosen = torch.randint(len(images), (batch_size,))
        simultaneous_step(self, images[chosen], torch.randn(batch_size, TINY.latent), *optimizers, labels[chosen])


def matching_factors(game: Hinge, images: Tensor, labels: Tensor) -> list[float]:
    """Return for each player by how much Adam's divisor is smaller under DDP than for one worker, at these weights."""
    game = copy.deepcopy(game)
    optimizers = [SGD(player.parameters(), lr=0.0) for player in game.children()]
    gradients: list[list[Tensor]] = [[], []]
    for optimizer, found in zip(optimizers, gradients, strict=True):
        weights = optimizer.param_groups[0]["params"]
        optimizer.register_step_pre_hook(
            lambda *_, found=found, weights=weights: found.append(torch.cat([each.grad.flatten() for each in weights]))
        )
    for _ in range(8 * MACHINES):
        game.step(optimizers, images, labels, BATCH_SIZE)
    batches = [torch.stack(found).unflatten(0, (MACHINES, -1)) for found in gradients]
    ratios = [each.square().mean((0, 1)) / each.mean(0).square().mean(0) for each in batches]
    return [round(float(each.nanmedian().sqrt()), 2) for each in ratios]


def train(case: Result, root: Path, every: int) -> Result:
    """Return a run's `curve` of steps and scores, and its players' matching `factors` at each of its points."""
    keep_freed_memory()
    torch.set_flush_denormal(True)
    data, judge = cifar10(root, TINY.side), Judge(root, TINY.side)
    torch.manual_seed(case["seed"])
    first = Hinge()
    games = [copy.deepcopy(first) for _ in range(MACHINES if case["form"] == GOSSIP else 1)]
    optimizers = [[DEFAULT_OPTIMIZER(each.parameters(), lr=case["rate"]) for each in game.children()] for game in games]
    batch_size = BATCH_SIZE * (MACHINES if case["form"] == DDP else 1)
    average, curve, factors = averaged_copy(first.generator), [], []
    with gossiping(games, optimizers, BITS, is_corrected=False) as gossip:
        for step in range(1, case["steps"] + 1):
            for game, own in zip(games, optimizers, strict=True):
                game.step(own, *data, batch_size)
            gossip()
            in_turn = games[step % len(games)]
            update_average(average, in_turn.generator, min(AVERAGE_DECAY, step / (step + 9)))
            if step % every == 0:
                curve.append([step, judge(draw(average, SCORED_IMAGES))])
                factors.append(matching_factors(in_turn, *data))
    return {"curve": curve, "factors": factors}


def measure(case: Result, root: Path, every: int) -> Result:
    """Train in a process of its own."""
    return run_workers(1, train, case, root, every)[0]


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "rate_factor")
    parser.add_argument("--cifar", type=Path, required=True, help="the folder with CIFAR-10")
    parser.add_argument("--steps", type=int, default=2000, help="of four machines")
    parser.add_argument("--rates", type=float, nargs="+", default=[7.5e-4, 1.5e-3, 3e-3])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time")
    options = parser.parse_args()
    cases = [
        {"form": form, "rate": rate, "seed": seed, "steps": options.steps * (3 if form == ALONE else 1)}
        for seed in range(options.seeds)
        for rate in options.rates
        for form in (GOSSIP, DDP, ALONE)
    ]
    measure_case = partial(measure, root=options.cifar, every=options.steps // 4)
    measure_all(cases, measure_case, options, "steps", together=options.together)


if __name__ == "__main__":
    main()
