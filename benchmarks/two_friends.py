"""What do two sites with unlike pictures learn under `decgan train`, and what is left when one of them goes?

    .venv/bin/python benchmarks/two_friends.py

One site has clothes and the other digits, at 16 x 16 pixels, and each label is a class of that site alone. A DCGAN
trains with the loss and optimizer that `decgan train` chooses for small pictures, on a line of one bit for each weight
and step (`simulated_sites.py`). Scores are Frechet distances of the averaged generator at the site with the digits.
Then the site with the clothes leaves, and the other trains as many steps again, with and without replay.
"""

from __future__ import annotations

import argparse
import copy
import statistics
from functools import cache, partial
from typing import Any

import torch
from harness import Result, make_parser, markdown_table, measure_all, write_report
from PIL import Image
from simulated_sites import gossiping
from site_tasks import clothes, frechet_distance
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule
from lightning_decgan.gan.ema import update_average
from lightning_decgan.gan.step import simultaneous_step
from lightning_decgan.optim import OptimisticAdam

SIZE, CLASSES, BATCH_SIZE = 16, 10, 8


@cache
def pictures_of(site: int) -> tuple[Tensor, Tensor]:
    """Return a site's pictures and their classes."""
    if site:
        pictures, labels = next(iter(DataLoader(DigitsDataModule(image_size=SIZE).load(), 2000)))
    else:
        pictures, labels = clothes(False, SIZE)
    return pictures.view(-1, 1, SIZE, SIZE), labels + CLASSES * site


class Friend(DecentralizedGANModule):
    """The GAN of one site, without a Trainer."""

    def __init__(self, has_second_batch: bool) -> None:
        sizes: dict[str, Any] = {"image_size": SIZE, "width": 8, "num_classes": 2 * CLASSES}
        networks = DCGANGenerator(latent_dim=32, **sizes), DCGANDiscriminator(spectral_norm=True, **sizes)
        optimizer = partial(OptimisticAdam, betas=(0.0, 0.99), foreach=True)
        rates: dict[str, Any] = {"generator_lr": 1e-3, "discriminator_lr": 1e-3}
        super().__init__(*networks, loss="hinge", optimizer=optimizer, joint=True, **rates)
        self.has_second_batch = has_second_batch
        self.players: Any = self.configure_optimizers()

    def more_labels(self, labels: Tensor) -> Tensor | None:
        return torch.randint_like(labels, 2 * CLASSES) if self.has_second_batch else None

    def manual_backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> None:
        loss.backward(*args, **kwargs)

    def train_on(self, site: int) -> None:
        """Take one step on a batch of a site's pictures."""
        pictures, labels = pictures_of(site)
        chosen = torch.randint(len(labels), (BATCH_SIZE,))
        real, labels = self.class_replay.mix(self, pictures[chosen], labels[chosen])
        simultaneous_step(self, real, self.sample_latent(len(real)), self.players[0], self.players[1], labels)
        assert self.ema_generator is not None
        update_average(self.ema_generator, self.generator, 0.995)

    def draw(self, site: int, count: int) -> Tensor:
        """Return samples of a site's classes in turn, always from the same latents."""
        return self.sample(count, labels=torch.arange(count) % CLASSES + CLASSES * site, seed=0)

    def scores(self) -> list[float]:
        """Return the Frechet distances of the clothes and of the digits."""
        return [frechet_distance(self.draw(site, 2000).flatten(1), pictures_of(site)[0].flatten(1)) for site in (0, 1)]


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Train together; with the defaults, go on alone."""
    torch.set_flush_denormal(True)
    friends, curve = [], []
    pictures_of(1)  # its loader draws a random number
    for _ in range(2):
        torch.manual_seed(case["seed"])
        friends.append(Friend(case["second batch"]))
    with gossiping(friends, [friend.players for friend in friends], 1.2, case["correction"]) as gossip:
        for step in range(1, options.steps + 1):
            for site, friend in enumerate(friends):
                friend.train_on(site)
            gossip()
            if step % (options.steps // 8) == 0:
                curve.append(friends[-1].scores())
    scores = {"together": [*map(statistics.fmean, zip(*curve[-2:], strict=True))]}
    if case["correction"] and case["second batch"] and not case["seed"]:
        scores |= go_on_alone(friends[-1], options)
    return {"scores": scores, "curve": curve}


def go_on_alone(friend: Friend, options: argparse.Namespace) -> dict[str, list[float]]:
    """Train on the digits alone, and save a row of samples for each of the returned scores."""
    gans = {"when the clothes leave": friend}
    for name, share in (("alone, without replay", 0.0), ("alone, with replay", 0.5)):
        gan = gans[name] = copy.deepcopy(friend)
        gan.has_second_batch = False
        gan.class_replay.follow(gan, dict.fromkeys(range(CLASSES), share / CLASSES) if share else {})
        for _ in range(options.steps):
            gan.train_on(1)
    rows = [torch.cat([*gan.draw(0, 2 * CLASSES)[:, 0], *gan.draw(1, CLASSES)[:, 0]], 1) for gan in gans.values()]
    sheet = Image.fromarray(((torch.cat(rows) + 1) * 127.5).clamp(0, 255).to(torch.uint8).numpy())
    sheet.resize((3 * sheet.width, 3 * sheet.height)).save(options.output / f"{options.name}.png")
    return {name: gan.scores() for name, gan in gans.items()}


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "two_friends")
    parser.add_argument("--steps", type=int, default=3000, help="that the sites train together")
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(1)
    keys = "correction", "second batch"
    forms = (True, True), (True, False), (False, True)
    cases = [dict(zip(keys, form, strict=True), seed=seed) for seed in range(options.seeds) for form in forms]
    rows = [
        [*("yes" if run[key] else "no" for key in keys), str(run["seed"]), when, *(f"{each:.1f}" for each in scores)]
        for run in measure_all(cases, lambda case: measure(case, options), options, "steps")
        for when, scores in run["scores"].items()
    ]
    write_report(markdown_table([*keys, "seed", "when", "clothes", "digits"], rows), options)


if __name__ == "__main__":
    main()
