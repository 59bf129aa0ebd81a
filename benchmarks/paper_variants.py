"""Why does the GAN of `paper.py` have a lower Inception Score than published GANs: its size, or its loss?

    python benchmarks/paper_variants.py --cifar FOLDER

One machine trains variants of the recipe `cifar10_paper` on 256,000 images of CIFAR-10 (Krizhevsky, "Learning Multiple
Layers of Features from Tiny Images", 2009). They get the Inception Score of `paper.py`, whose row "one machine" is the
unchanged recipe. That needs the package `timm`. The learning rates of the variants were not searched.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import torch
from support import inception
from support.harness import Result, WorkerFailed, group, make_parser, markdown_table, measure_all, write_report
from support.paper_report import SHOWN_IMAGES
from support.real_gan_report import as_text

from lightning_decgan.malloc import keep_freed_memory

SAMPLES = 1000
RECIPE = "experiment=cifar10_paper strategy=single steps=16000 validate_every_steps=16000 ~callbacks.fidelity"
VARIANTS = {
    # A layer with twice the inputs moves its output twice as far in a step of Adam, so the learning rates are halved.
    "twice the width": "model.generator.width=16 model.discriminator.width=16 lr=2.5e-4 discriminator.lr=2.5e-3",
    "hinge loss, spectral normalization": "model=dcgan_resize loss=hinge lr=1e-3 discriminator.lr=1e-3",
}


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Train a variant with a seed. Return the score and some images of its last generator."""
    with tempfile.TemporaryDirectory() as scratch:
        run = (options.keep or Path(scratch)).absolute() / f"{case['variant']} {case['seed']}".replace(",", "")
        command = [sys.executable, "-m", "lightning_decgan.cli.main", "train", *RECIPE.split()]
        command += [*VARIANTS[case["variant"]].split(), f"seed={case['seed']}"]
        command += [f"data.root='{options.cifar.absolute()}'", f"hydra.run.dir='{run}'"]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if ended.returncode:
            raise WorkerFailed(ended.stderr[-2000:])
        pixels = inception.samples(run / "checkpoints" / "last.ckpt")[:SAMPLES]
    return {"inception_score": inception.inception_score(pixels), "images": as_text(pixels[:SHOWN_IMAGES].numpy())}


def table(results: list[Result]) -> str:
    """Return a row for each variant, with a figure for each seed."""
    rows = [
        [variant, f"`{VARIANTS[variant]}`", ", ".join(f"{run['inception_score']:.1f}" for run in runs)]
        for variant, runs in group(results, "variant").items()
    ]
    return markdown_table(["variant", "options", f"Inception Score of {SAMPLES:,} images"], rows)


def main() -> None:
    """Train and score the variants side by side, each on one core, and write the table."""
    parser = make_parser(__doc__, "paper_variants")
    parser.add_argument("--cifar", type=Path, required=True, help="the folder with CIFAR-10")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="a new folder in which the runs are kept")
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(1)
    inception.network()  # if it cannot be had, fail before the training
    cases = [{"variant": variant, "seed": seed} for seed in range(options.seeds) for variant in VARIANTS]
    write_report(table(measure_all(cases, partial(measure, options=options), options, together=2)), options)


if __name__ == "__main__":
    main()
