"""Which network draws best after the same time?

    python benchmarks/equal_time.py
    python benchmarks/equal_time.py --size 128 --networks DCGAN R3GAN SAGAN --seconds 3600

Four workers train on coloured letters in several fonts, five classes, as by `decgan train data=letters`. A short run
first finds out how many steps fit into the time, because the learning rate falls to zero at the last step.

Look at the picture as well as the score, which hardly notices when all images of a class are alike. Variety says by
how much the pixels of a class differ from image to image: near 0 for one picture a class, about 1 as in the data.
"""

from __future__ import annotations

import argparse
import colorsys
import json
import random
import tempfile
from collections.abc import Sequence
from operator import itemgetter
from pathlib import Path

import matplotlib
import numpy as np
import torch
from harness import Result, make_parser, markdown_table, measure_all, write_report
from matplotlib.figure import Figure
from PIL import Image, ImageDraw, ImageFont

from lightning_decgan import load_generator
from lightning_decgan.cli import evaluate
from lightning_decgan.cli.config import compose
from lightning_decgan.cli.train import train

NETWORKS = {
    "DCGAN": "model=dcgan_spectral",
    "R3GAN": "model=r3gan_small loss=relativistic_pairing lr=2e-3",
    "R3GAN, lazy": "model=r3gan_small loss=relativistic_pairing lr=2e-3 model.penalty_every_steps=4"
    " model.penalty_weight=0.5",
    "R3GAN, lazy, weight 2": "model=r3gan_small loss=relativistic_pairing lr=1e-3 model.penalty_every_steps=4"
    " model.penalty_weight=2",
    "ResNet": "model=resnet_spectral loss=hinge lr=1e-3 model.generator.width=32 model.discriminator.width=32",
    "SAGAN": "model=sagan loss=hinge lr=1e-3",
}
"""What is typed behind `decgan train data=letters`."""
LETTERS, IMAGES, TRIAL_STEPS = "ABEKS", 3000, 80
SAMPLES = 300  # as many as are held back from training


def draw_letters(folder: Path, size: int) -> None:
    """A folder of images for each letter, in the fonts that come with matplotlib."""
    shelf, draw = Path(matplotlib.get_data_path(), "fonts", "ttf"), random.Random(0)
    fonts = sorted(
        font for name in ("DejaVu*", "STIXGeneral*") for font in shelf.glob(name) if "Display" not in font.name
    )

    def colour(saturation: float, value: float) -> tuple[int, ...]:
        return tuple(round(255 * part) for part in colorsys.hsv_to_rgb(draw.random(), saturation, value))

    for number in range(IMAGES):
        letter, image = LETTERS[number % len(LETTERS)], Image.new("RGB", (size, size), colour(0.25, 0.95))
        font = ImageFont.truetype(draw.choice(fonts), size * draw.uniform(0.65, 0.9))
        middle = size * draw.uniform(0.44, 0.56), size * draw.uniform(0.44, 0.56)
        ImageDraw.Draw(image).text(middle, letter, colour(0.9, 0.55), font, anchor="mm")
        (folder / letter).mkdir(parents=True, exist_ok=True)
        image.save(folder / letter / f"{number}.png")


def run(network: str, steps: int, options: argparse.Namespace, folder: Path) -> tuple[Path, Result]:
    """Train a network for so many steps; returns the run's folder and summary."""
    words = f"image_size={options.size} workers={options.workers} steps={steps} validate_every_steps={steps}"
    words += f" logger=none trainer.num_sanity_val_steps=0 {NETWORKS[network]}"
    its_folder = tempfile.mkdtemp(dir=folder)
    summary = train(compose([f"data={folder / 'letters'}", *words.split()], its_folder))
    assert summary is not None
    return Path(its_folder), summary


def steps_in_time(network: str, options: argparse.Namespace, folder: Path) -> int:
    """How many steps of a network fit into the time."""
    _, trial = run(network, max(2, TRIAL_STEPS * 32 // options.size), options, folder)
    return max(1, round(options.seconds * trial["steps"] / (trial["seconds"] - trial["validation_seconds"])))


def score(trained: Path, features: str) -> float:
    """The Frechet distance that `decgan evaluate` finds."""
    file = trained / "scores.json"
    evaluate.main([str(trained), "--features", features, "--samples", str(SAMPLES), "--json", str(file)])
    return float(json.loads(file.read_text())["scores"]["frechet_distance"])


def variety(trained: Path, letters: Path) -> float:
    """The standard deviation of a pixel within a class: that of samples, divided by that of the data."""
    generator, count = load_generator(trained), SAMPLES // len(LETTERS)
    latents = torch.randn(count, generator.latent_dim, generator=torch.Generator().manual_seed(0))
    drawn = real = 0.0
    for label, letter in enumerate(sorted(LETTERS)):
        drawn += float(generator(latents, torch.full((count,), label)).std(0).mean())
        images = np.stack([Image.open(file) for file in sorted((letters / letter).iterdir())[:count]])
        real += float(images.std(0, ddof=1).mean()) / 127.5  # samples are in [-1, 1]
    return drawn / real


def table(results: Sequence[Result]) -> str:
    """A row for each network."""
    rows = [[one["network"], str(one["steps"]), f"{one['score']:.4g}", f"{one['variety']:.2f}"] for one in results]
    return markdown_table(["network", "steps", "Frechet distance", "variety"], rows)


def draw(results: Sequence[Result], folder: Path, path: Path) -> None:
    """The last samples of each network; after `--resume`, only of those that were missing."""
    shown = [one for one in results if (folder / f"{one['network']}.png").exists()]
    if not shown:
        return
    figure = Figure(figsize=(3 * len(shown), 2.1), layout="constrained")
    for axis, one in zip(figure.subplots(1, len(shown), squeeze=False)[0], shown, strict=True):
        axis.imshow(Image.open(folder / f"{one['network']}.png"))
        axis.set_title(f"{one['network']}: {one['score']:.4g}", fontsize=10)
        axis.set_axis_off()
    figure.savefig(path, dpi=110)


def main() -> None:
    """Time and train each network."""
    parser = make_parser(__doc__, "equal_time")
    parser.add_argument("--networks", nargs="+", default=[*NETWORKS], choices=NETWORKS)
    parser.add_argument("--size", type=int, default=32, help="of the images, in pixels")
    parser.add_argument("--seconds", type=float, default=240, help="of each training")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--features", default="cnn", help="as for decgan evaluate")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        draw_letters(folder / "letters", options.size)

        def measure(case: Result) -> Result:
            network = case["network"]
            trained, summary = run(network, steps_in_time(network, options, folder), options, folder)
            Path(summary["last_sample_grid"]).rename(folder / f"{network}.png")
            scores = {"score": score(trained, options.features), "variety": variety(trained, folder / "letters")}
            return {"steps": summary["steps"], "seconds": round(summary["seconds"]), **scores}

        cases = [{"network": network} for network in options.networks]
        results = measure_all(cases, measure, options, "size", "seconds", "workers", "features")
        results.sort(key=itemgetter("score"))
        write_report(table(results), options)
        draw(results, folder, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
