"""How soon do four homes train a real GAN, beside one machine and DDP?

    sudo .venv/bin/python benchmarks/real_gan.py

`DecentralizedGANModule` trains a class-conditional DCGAN with 1.2 M weights on Fashion-MNIST at 28 x 28 pixels: the
hinge loss, spectral normalization, simultaneous steps of optimistic Adam at a constant rate, and 16 or 4 pictures in
each machine's batch. `support/homes.py` says how the line is emulated and the time is counted. Each form tries two
learning rates on the first seed, and keeps the one that scores better over the second half of the run.

The score is the Frechet distance between 5,000 pictures of the averaged generator and the test pictures, on the
features of a classifier of clothes; lower is better. During a run, gossip is scored by the first machine's own
generator. Its last score is that of the mean of all machines.

DDP on the homes' line is not run. It would learn the same in each step, but send 48 bits for each weight.
"""

from __future__ import annotations

import base64
import itertools
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from support.harness import Result, group, make_parser, measure_all, say, write_report
from support.homes import ALONE, DDP, GOSSIP, Paced, Snapshot, mark_better_rates, measure_at_better_rate, train
from support.real_gan_report import (
    DDP_SLOWDOWN,
    FORMS,
    MACHINES,
    SHOWN_AT,
    SLOW_DDP,
    draw,
    late_score,
    table,
    too_short,
)
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.data import FashionMNISTDataModule
from lightning_decgan.gan.networks.layers import (
    ConditionalBatchNorm2d,
    LabelledSequential,
    ProjectionHead,
    normalize_spectra,
)
from lightning_decgan.malloc import keep_freed_memory
from lightning_decgan.metrics import extract, real_features, score, train_classifier_features

RATES, LATENT, CLASSES, BATCH_SIZE = (1.5e-3, 3e-3), 128, 10, 16
SCORES, SCORED_PICTURES, SHOWN_PICTURES = 10, 5000, 10
LONGER = {BATCH_SIZE: 2.5, 4: 3.5}
"""For each batch size, how many times the steps of four machines one machine trains, so that it passes their score."""

REPEATED = 1.4
"""A run of one machine that has not passed the score of gossip is repeated with this many times its steps."""


class Generator(nn.Module):
    """Draws a picture of a given class. Its maps have 4, 7, 14 and 28 pixels on a side."""

    latent_dim, num_classes = LATENT, CLASSES

    def __init__(self) -> None:
        super().__init__()

        def activation(channels: int) -> list[nn.Module]:
            return [ConditionalBatchNorm2d(channels, CLASSES), nn.ReLU()]

        self.layers = LabelledSequential(
            nn.Linear(LATENT, 320 * 4 * 4, bias=False), nn.Unflatten(1, (320, 4, 4)), *activation(320),
            nn.ConvTranspose2d(320, 64, 3, 2, 1, bias=False), *activation(64),
            nn.ConvTranspose2d(64, 32, 4, 2, 1, bias=False), *activation(32),
            nn.ConvTranspose2d(32, 1, 4, 2, 1), nn.Tanh(),
        )  # fmt: skip

    def forward(self, latents: Tensor, labels: Tensor) -> Tensor:
        return self.layers(latents, labels)


class Discriminator(nn.Module):
    """The generator's mirror image, with spectral normalization."""

    num_classes = CLASSES

    def __init__(self) -> None:
        super().__init__()
        self.layers = LabelledSequential(
            nn.Conv2d(1, 32, 4, 2, 1), nn.LeakyReLU(0.2),
            nn.Conv2d(32, 64, 4, 2, 1), nn.LeakyReLU(0.2),
            nn.Conv2d(64, 320, 3, 2, 1), nn.LeakyReLU(0.2),
            nn.Flatten(), ProjectionHead(320 * 4 * 4, CLASSES),
        )  # fmt: skip
        normalize_spectra(self)

    def forward(self, pictures: Tensor, labels: Tensor) -> Tensor:
        return self.layers(pictures, labels)


class PacedGAN(Paced, DecentralizedGANModule):
    """The package's module, with steps of a fixed length."""


@dataclass
class Clothes:
    """The task, for `homes.train`."""

    step_seconds: float
    batch_size: int = BATCH_SIZE
    optimizers = 2

    def module(self, rate: float, steps: int) -> PacedGAN:
        rates = {"generator_lr": rate, "discriminator_lr": rate}
        return PacedGAN(Generator(), Discriminator(), loss="hinge", ema_decay=0.995, **rates)

    def loader(self) -> DataLoader:
        return DataLoader(FashionMNISTDataModule().load(), self.batch_size, shuffle=True, drop_last=True)

    def result(self, module: Any) -> nn.Module:
        return module.ema_generator


@cache
def _judge() -> tuple[nn.Module, Tensor]:
    """Return the feature network, and the features of the test pictures."""
    data = FashionMNISTDataModule()
    network = train_classifier_features(data)
    return network, real_features(data, network, "test")


def _generator(snapshot: Snapshot) -> Generator:
    generator = Generator()
    generator.load_state_dict(snapshot.weights)
    return generator


@torch.no_grad()
def _draw(generator: nn.Module, count: int) -> Tensor:
    generator.eval()
    latents = torch.randn(count, LATENT, generator=torch.Generator().manual_seed(0))
    labels = torch.arange(count) % CLASSES
    return torch.cat([*map(generator, latents.split(50), labels.split(50))])


def distance(generator: nn.Module) -> float:
    """Return a generator's score."""
    network, real = _judge()
    fake = torch.cat([extract(network, batch, real=False) for batch in _draw(generator, SCORED_PICTURES).split(250)])
    return round(score(real, fake, network)["frechet_distance"], 3)


def _as_text(pictures: Tensor) -> str:
    return base64.b64encode(pictures.add(1).mul(127.5).round().byte().numpy().tobytes()).decode()


def measure(case: Result, steps: int) -> Result:
    """Train, and return the `curve` of steps, seconds and scores, the last `score`, and the first seed's `pictures`.

    `steps` are those of four machines.
    """
    task = Clothes(case["step_seconds"], case["batch"])
    every = steps // SCORES * (2 if case["form"] == ALONE else 1)
    shown_steps = round(SHOWN_AT * steps)
    moments = {*range(every, case["steps"], every), case["steps"], shown_steps}
    if case["form"] == GOSSIP:  # its steps take a little longer
        moments.add(round(0.9 * shown_steps))
    if case["form"] == DDP:  # this is how far it would come on the homes' line
        moments |= {max(int(part * steps / DDP_SLOWDOWN), 1) for part in (SHOWN_AT, LONGER[case["batch"]])}
    snapshots = [*train(task, case, MACHINES, moments)]
    curve = [[each.steps, each.seconds, distance(_generator(each))] for each in snapshots]
    pictures = {}
    if case["seed"] == 0:
        for form, slowdown in [(case["form"], 1), *[(SLOW_DDP, DDP_SLOWDOWN)] * (case["form"] == DDP)]:
            in_time = [each for each in snapshots if slowdown * each.seconds <= shown_steps * task.step_seconds]
            pictures[form] = _as_text(_draw(_generator((in_time or snapshots[:1])[-1]), SHOWN_PICTURES))
    return {"curve": curve, "score": curve[-1][2], "bits": snapshots[-1].bits, "pictures": pictures}


def main() -> None:
    """Measure, and write the table and the chart."""
    parser = make_parser(__doc__, "real_gan")
    parser.add_argument("--steps", type=int, default=2000, help="of four machines; one machine trains longer")
    parser.add_argument("--forms", nargs="+", default=FORMS, choices=FORMS, help="only gossip needs an idle machine")
    parser.add_argument("--batches", type=int, nargs="+", default=[*LONGER], choices=LONGER)
    parser.add_argument("--step-seconds", type=float, default=0.3, help="the cores must manage four steps in this time")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if options.steps <= 0 or options.steps % SCORES:
        parser.error(f"--steps must be a positive multiple of {SCORES}, found {options.steps}")
    keep_freed_memory()
    cases = []
    for batch, form in itertools.product(options.batches, options.forms):
        steps = round(options.steps * LONGER[batch]) if form == ALONE else options.steps
        cases.append({"form": form, "batch": batch, "steps": steps, "step_seconds": options.step_seconds})
    measure_case = partial(measure, steps=options.steps)
    results = measure_at_better_rate(cases, options.rates, measure_case, options, late_score)
    repeats = [
        case | {"rate": run["rate"], "seed": run["seed"], "steps": round(REPEATED * case["steps"])}
        for case, run in itertools.product(cases, too_short(results))
        if case.items() <= run.items()
    ]
    results = mark_better_rates(measure_all(repeats, measure_case, options, "steps"), late_score)
    if len(group(results, "form", "batch")) < len(FORMS) * len(group(results, "batch")):
        say("the report needs all forms: add the others with --resume")
        return
    write_report(table(results), options)
    draw(results, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
