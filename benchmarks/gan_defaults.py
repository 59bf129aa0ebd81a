"""Which betas should a GAN have by default, and does optimism help?

    python benchmarks/gan_defaults.py

One worker trains `DecentralizedGANModule` at a constant rate, on four kinds of GAN (`KINDS`). The first table compares
two pairs of betas. The second compares three optimizers on the GAN of `real_gan.py`: each tries two rates on the first
seed, and keeps the better one.

The score is the Frechet distance between 5,000 pictures of the averaged generator and held-out pictures, on the
features of a classifier of that data; lower is better. Times are processor times of the steps, without scoring.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import real_gan
import torch
from lightning.pytorch import Callback, Trainer
from support.harness import Result, group, make_parser, measure_all, run_workers, write_report
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, OptimisticAdam
from lightning_decgan.data import DigitsDataModule, FashionMNISTDataModule, ImageDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, R3GANDiscriminator, R3GANGenerator
from lightning_decgan.metrics import extract, real_features, score, train_classifier_features

BETAS = [0.5, 0.9], [0.0, 0.99]
SCORED_AT = 0.25, 0.5, 0.7, 1.0  # parts of a run
OPTIMISTIC, HINGE = "optimistic Adam", "hinge"
OPTIMIZERS = {
    OPTIMISTIC: (OptimisticAdam, "simultaneous"),
    "simultaneous Adam": (partial(torch.optim.Adam, fused=True), "simultaneous"),
    "alternating Adam": (partial(torch.optim.Adam, fused=True), "alternating"),
}
RATES = 1.5e-3, 7.5e-4


class Kind(NamedTuple):
    """A GAN and its data. `settings` are arguments of the module, and `part` names the held-out pictures."""

    data: Callable[[], ImageDataModule]
    part: str
    networks: Callable[[], tuple[nn.Module, nn.Module]]
    settings: dict[str, Any]
    rate: float
    steps: int


_SMALL_CLOTHES = partial(FashionMNISTDataModule, batch_size=16, image_size=14)
_NARROW = {"channels": 1, "image_size": 14, "width": 16}
_SHALLOW = {"channels": 1, "image_size": 14, "width": 8, "max_width": 32, "blocks": 1}
KINDS = {
    HINGE: Kind(
        partial(FashionMNISTDataModule, batch_size=real_gan.BATCH_SIZE),
        "test",
        lambda: (real_gan.Generator(), real_gan.Discriminator()),
        {"loss": "hinge", "ema_decay": 0.995},
        rate=1.5e-3,
        steps=2000,
    ),
    "non-saturating": Kind(  # the README's networks, with all of the module's defaults
        DigitsDataModule, "validation", lambda: (DCGANGenerator(), DCGANDiscriminator()), {}, rate=2e-4, steps=2000
    ),
    "WGAN-GP": Kind(
        _SMALL_CLOTHES,
        "test",
        lambda: (DCGANGenerator(**_NARROW), DCGANDiscriminator(**_NARROW)),
        {"loss": "wasserstein", "penalty": "wgan_gp", "ema_decay": 0.995},
        rate=2e-3,
        steps=1500,
    ),
    "R3GAN": Kind(
        _SMALL_CLOTHES,
        "test",
        lambda: (R3GANGenerator(**_SHALLOW), R3GANDiscriminator(**_SHALLOW)),
        {"loss": "relativistic_pairing", "penalty": ["r1", "r2"], "penalty_weight": 0.1, "ema_decay": 0.995},
        rate=1e-3,
        steps=1200,
    ),
}


class Scores(Callback):
    """Collects the `curve` of steps, seconds and scores."""

    def __init__(self, data: ImageDataModule, part: str, steps: int) -> None:
        self._network = train_classifier_features(data)
        self._real = real_features(data, self._network, part)
        self._moments = {round(part * steps) for part in SCORED_AT}
        self._seconds = 0.0
        self.curve: list[list[float]] = []

    def on_train_batch_start(self, *_: Any) -> None:
        self._seconds -= time.process_time()

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self._seconds += time.process_time()
        if gan.batches_seen in self._moments:
            self.curve.append([gan.batches_seen, round(self._seconds, 1), self.distance(gan)])

    def distance(self, gan: DecentralizedGANModule) -> float:
        """Score the averaged generator."""
        fake = torch.cat([extract(self._network, gan.sample(100, seed=seed), real=False) for seed in range(50)])
        return round(score(self._real, fake, self._network)["frechet_distance"], 3)


@torch.no_grad()
def with_fresh_statistics(gan: Any) -> nn.Module:
    """Return the averaged generator with BatchNorm statistics of 1,000 of its own pictures."""
    generator = copy.deepcopy(gan.ema_generator).train()
    for layer in generator.modules():
        if isinstance(layer, _BatchNorm):
            layer.reset_running_stats()
            layer.momentum = None
    labels = [] if gan.num_classes is None else [gan.classes_in_turn(100)]
    for _ in range(10):
        generator(gan.sample_latent(100), *labels)
    return generator


def train(case: Result) -> Result:
    """Return the `curve`, its last `score`, and the last score with `fresh` BatchNorm statistics."""
    torch.set_flush_denormal(True)
    kind = KINDS[case["kind"]]
    data = kind.data()
    scores = Scores(data, kind.part, case["steps"])
    optimizer, schedule = OPTIMIZERS[case["optimizer"]]
    torch.manual_seed(case["seed"])
    gan = DecentralizedGANModule(
        *kind.networks(),
        optimizer=partial(optimizer, betas=tuple(case["betas"])),
        schedule=schedule,
        generator_lr=case["rate"],
        discriminator_lr=case["rate"],
        **kind.settings,
    )
    trainer = Trainer(accelerator="cpu", max_steps=2 * case["steps"], callbacks=[scores], barebones=True)
    trainer.fit(gan, DataLoader(data.train_dataset, data.batch_size, shuffle=True, drop_last=True))
    gan.ema_generator = with_fresh_statistics(gan)
    return {"curve": scores.curve, "score": scores.curve[-1][2], "fresh": scores.distance(gan)}


def measure(case: Result) -> Result:
    """Train in a process of its own."""
    return run_workers(1, train, case)[0]


def better_rates(results: Sequence[Result]) -> dict[str, float]:
    """Return for each optimizer the rate with the lower score on the first seed."""
    trials = [run for run in results if (run["kind"], run["betas"], run["seed"]) == (HINGE, BETAS[1], 0)]
    return {name: min(runs, key=lambda run: run["score"])["rate"] for name, runs in group(trials, "optimizer").items()}


def tables(results: Sequence[Result]) -> str:
    """Return both tables. A cell has the median of the seeds, and their range."""

    def cell(values: list[float]) -> str:
        if len(values) == 1:
            return f"{values[0]:.1f}"
        return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})"

    def row(*cells: object) -> str:
        return "| " + " | ".join(map(str, cells)) + " |"

    def scores(runs: list[Result]) -> list[str]:
        return [cell([run["curve"][point][2] for run in runs]) for point in range(len(SCORED_AT))]

    def runs_with(**wanted: Any) -> list[Result]:
        return [run for run in results if all(run[name] == value for name, value in wanted.items())]

    parts = [f"after {part:.0%}" for part in SCORED_AT]
    lines = [row("GAN", "steps", "betas", *parts, "with fresh statistics"), row(*["---"] * 8)]
    for name, kind in KINDS.items():
        for betas in BETAS:
            runs = runs_with(kind=name, betas=betas, optimizer=OPTIMISTIC, rate=kind.rate)
            lines.append(row(name, runs[0]["steps"], tuple(betas), *scores(runs), cell([run["fresh"] for run in runs])))
    lines += ["", row("optimizer", "rate", *parts, "seconds"), row(*["---"] * 7)]
    for name, rate in better_rates(results).items():
        runs = runs_with(kind=HINGE, betas=BETAS[1], optimizer=name, rate=rate)
        lines.append(row(name, rate, *scores(runs), cell([run["curve"][-1][1] for run in runs])))
    return "\n".join(lines)


def main() -> None:
    """Measure, and write the tables."""
    parser = make_parser(__doc__, "gan_defaults")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--optimizer-seeds", type=int, default=3, help="of the second table")
    parser.add_argument("--together", type=int, default=2, help="runs at a time, each on one core")
    options = parser.parse_args()
    seeds = range(options.seeds)

    def case(kind: str, betas: list[float], optimizer: str, rate: float, seed: int) -> Result:
        steps = KINDS[kind].steps
        return {"kind": kind, "betas": betas, "optimizer": optimizer, "rate": rate, "steps": steps, "seed": seed}

    def run(cases: list[Result]) -> list[Result]:
        results = measure_all(cases, measure, options, together=options.together)
        options.resume = True
        return results

    run([case(name, betas, OPTIMISTIC, KINDS[name].rate, seed) for seed in seeds for name in KINDS for betas in BETAS])
    rates = better_rates(run([case(HINGE, BETAS[1], name, rate, 0) for rate in RATES for name in OPTIMIZERS]))
    seeds = range(options.optimizer_seeds)
    results = run([case(HINGE, BETAS[1], name, rate, seed) for seed in seeds for name, rate in rates.items()])
    write_report(tables(results), options)


if __name__ == "__main__":
    main()
