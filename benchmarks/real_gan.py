"""How soon do four homes train a real GAN, beside one machine and DDP?

    sudo .venv/bin/python benchmarks/real_gan.py --cifar FOLDER

`DecentralizedGANModule` trains the class-conditional DCGAN of `support/photo_gan.py` on CIFAR-10: the hinge loss,
spectral normalization, simultaneous steps of optimistic SOAP at a constant learning rate, and the same batch size on
every machine. One more machine takes optimistic Adam. With `--adam` all do, and so with `--clothes`, which
takes the GAN of `support/clothes_gan.py` instead. `support/homes.py` says how the network is emulated and the time is
counted. Each method tries the same learning rates on the first seed, and keeps the one that scores best over the second
half of its run.

The score is a Frechet distance of the averaged generator; lower is better. During a run, gossip is scored by the first
machine's own generator. Its last score is that of the average of all machines.

DDP on the homes' links is not run. It would learn the same in each step, but send 48 bits for each weight.
"""

from __future__ import annotations

import argparse
import statistics
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from support.clothes_gan import Clothes
from support.harness import Result, group, make_parser, say, write_report
from support.homes import (
    ALONE,
    ALONE_WITH_ADAM,
    BATCH_SIZE,
    DDP,
    ConditionalGAN,
    Snapshot,
    measure_at_best_rate,
    train,
)
from support.photo_gan import Photos
from support.real_gan_report import (
    DDP_SLOWDOWN,
    FORMS,
    MACHINES,
    SHOWN_IMAGES,
    SLOW_DDP,
    as_text,
    draw,
    late_score,
    table,
)
from torch import nn

from lightning_decgan.malloc import keep_freed_memory

RATES, SCORES, JUDGINGS = ("5e-4", "1e-3", "2e-3"), 10, 4
LONGER = {ALONE: 2.6, ALONE_WITH_ADAM: 2.0}
"""One machine trains this many times the steps of four machines."""


def _generator(task: ConditionalGAN, snapshot: Snapshot) -> nn.Module:
    generator, _ = task.networks()
    generator.load_state_dict(snapshot.weights)
    return generator


def measure(case: Result, task: ConditionalGAN, steps: int) -> Result:
    """Train, and return the `curve` of steps, seconds and scores, and the last `score`.

    The first seed also returns the `images` that it draws when the time of `steps`, those of four machines, is over.
    Its `scatter` is the standard deviation of the last score with other latents.
    """
    every, form = steps // SCORES, case["form"]
    has_soap = task.has_soap and form != ALONE_WITH_ADAM
    task = replace(task, has_soap=has_soap, discriminator_rate=case["discriminator_rate"])
    moments = {*range(every, steps + 1, every), *range(steps, case["steps"] + 1, 2 * every)}
    if form == DDP:  # this is how far it would come on the homes' links
        moments |= {max(int(times * steps / DDP_SLOWDOWN), 1) for times in (1, LONGER[ALONE])}
    snapshots = [*train(task, case, MACHINES, moments)]
    curve = [[each.steps, each.seconds, task.score(_generator(task, each))] for each in snapshots]
    found = {"curve": curve, "score": curve[-1][2], "bits": snapshots[-1].bits}
    if case["seed"] == 0:
        last, shown = _generator(task, snapshots[-1]), {form: steps}
        if form == DDP:
            shown[SLOW_DDP] = max(int(steps / DDP_SLOWDOWN), 1)
        by_steps = {each.steps: _generator(task, each) for each in snapshots}
        images = {name: task.draw(by_steps[at], SHOWN_IMAGES) for name, at in shown.items()}
        found["images"] = {
            name: as_text(each.add(1).mul(127.5).round().byte().numpy()) for name, each in images.items()
        }
        scores = [found["score"], *(task.score(last, seed) for seed in range(1, JUDGINGS))]
        found["scatter"] = round(statistics.stdev(scores), 2)
    return found


def learning_rates(text: str) -> Result:
    """Read one rate for both players, or the generator's and the discriminator's as in `1e-3/5e-4`."""
    generator, _, discriminator = text.partition("/")
    with suppress(ValueError):
        rates = {"rate": float(generator), "discriminator_rate": float(discriminator or generator)}
        if all(rate > 0 for rate in rates.values()):
            return rates
    raise argparse.ArgumentTypeError(f"must be a positive number, or two as in 1e-3/5e-4, found {text}")


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = make_parser(__doc__, "real_gan")
    data = parser.add_mutually_exclusive_group(required=True)
    data.add_argument("--cifar", type=Path, help="the folder with CIFAR-10")
    data.add_argument("--clothes", action="store_true", help="train on Fashion-MNIST; give another --name too")
    parser.add_argument("--adam", action="store_true", help="give all methods Adam; give another --name too")
    parser.add_argument("--steps", type=int, default=3000, help="of four machines; one machine trains longer")
    parser.add_argument("--batch-size", type=int, default=BATCH_SIZE, help="of each machine")
    parser.add_argument("--forms", nargs="+", choices=[*FORMS, ALONE_WITH_ADAM], help="gossip needs an idle machine")
    parser.add_argument("--step-seconds", type=float, default=0.5, help="the cores must manage four steps in this time")
    parser.add_argument(
        "--rates", type=learning_rates, nargs="+", default=[*map(learning_rates, RATES)], help=learning_rates.__doc__
    )
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if options.steps <= 0 or options.steps % SCORES:
        parser.error(f"--steps must be a positive multiple of {SCORES}, found {options.steps}")
    if options.cifar and not options.cifar.is_dir():
        parser.error(f"--cifar must be the folder with CIFAR-10, found no {options.cifar}")
    return options


def main() -> None:
    """Measure, and write the table and the chart."""
    options = parse_options()
    keep_freed_memory()
    settings = {"step_seconds": options.step_seconds, "batch_size": options.batch_size}
    task = Clothes(**settings) if options.clothes else Photos(**settings, has_soap=not options.adam, root=options.cifar)
    all_forms = [*FORMS, ALONE_WITH_ADAM] if task.has_soap else FORMS
    cases = [
        {"form": form, "steps": round(options.steps * LONGER.get(form, 1)), "step_seconds": task.step_seconds}
        for form in options.forms or all_forms
    ]
    measure_case = partial(measure, task=task, steps=options.steps)
    results = measure_at_best_rate(
        task, cases, options.rates, measure_case, options, late_score, ("steps", "batch_size")
    )
    if len(group(results, "form")) < len(all_forms):
        say("the report needs all methods: add the others with --resume")
        return
    write_report(table(results), options)
    draw(results, "Fashion-MNIST" if options.clothes else "CIFAR-10", options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
