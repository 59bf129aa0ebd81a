"""Which network draws best after the same time?

    python benchmarks/equal_time.py
    python benchmarks/equal_time.py --size 128 --networks DCGAN R3GAN SAGAN --seconds 3600

Four workers train on coloured letters in several fonts, five classes, as by `decgan train data=letters`. A short run
first finds out how many steps fit into the time, because the learning rate falls to zero at the last step. The picture
shows what each network draws; look at it too, as the score hardly notices when all images of a class are alike.
"""

from __future__ import annotations

import argparse
import colorsys
import random
import tempfile
from collections.abc import Sequence
from operator import itemgetter
from pathlib import Path

import matplotlib
from harness import Result, make_parser, markdown_table, measure_all, write_report
from matplotlib.figure import Figure
from PIL import Image, ImageDraw, ImageFont

from lightning_decgan.cli.config import compose
from lightning_decgan.cli.train import train

NETWORKS = {
    "DCGAN": "model=dcgan_spectral",
    "R3GAN": "model=r3gan_small loss=relativistic_pairing lr=2e-3",
    "R3GAN, lazy": "model=r3gan_small loss=relativistic_pairing lr=2e-3 model.penalty_every_steps=4"
    " model.penalty_weight=0.5",
    "ResNet": "model=resnet_spectral loss=hinge lr=1e-3 model.generator.width=32 model.discriminator.width=32",
    "SAGAN": "model=sagan loss=hinge lr=1e-3",
}
"""What is typed behind `decgan train data=letters`."""
LETTERS, IMAGES, TRIAL_STEPS = "ABEKS", 3000, 80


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


def run(network: str, steps: int, callbacks: str, options: argparse.Namespace, folder: Path) -> Result:
    """Train a network for so many steps; returns the run's summary."""
    words = f"image_size={options.size} workers={options.workers} steps={steps} validate_every_steps={steps}"
    words += f" callbacks={callbacks} logger=none trainer.num_sanity_val_steps=0 {NETWORKS[network]}"
    summary = train(compose([f"data={folder / 'letters'}", *words.split()], tempfile.mkdtemp(dir=folder)))
    assert summary is not None
    return summary


def steps_in_time(network: str, options: argparse.Namespace, folder: Path) -> int:
    """How many steps of a network fit into the time."""
    trial = run(network, max(2, TRIAL_STEPS * 32 // options.size), "no_scores", options, folder)
    return max(1, round(options.seconds * trial["steps"] / (trial["seconds"] - trial["validation_seconds"])))


def table(results: Sequence[Result]) -> str:
    """A row for each network."""
    rows = [[one["network"], str(one["steps"]), f"{one['score']:.3g}"] for one in results]
    return markdown_table(["network", "steps", "Frechet distance"], rows)


def draw(results: Sequence[Result], folder: Path, path: Path) -> None:
    """The last samples of each network; after `--resume`, only of those that were missing."""
    shown = [one for one in results if (folder / f"{one['network']}.png").exists()]
    if not shown:
        return
    figure = Figure(figsize=(3 * len(shown), 2.1), layout="constrained")
    for axis, one in zip(figure.subplots(1, len(shown), squeeze=False)[0], shown, strict=True):
        axis.imshow(Image.open(folder / f"{one['network']}.png"))
        axis.set_title(f"{one['network']}: {one['score']:.3g}", fontsize=10)
        axis.set_axis_off()
    figure.savefig(path, dpi=110)


def main() -> None:
    """Time and train each network."""
    parser = make_parser(__doc__, "equal_time")
    parser.add_argument("--networks", nargs="+", default=[*NETWORKS], choices=NETWORKS)
    parser.add_argument("--size", type=int, default=32, help="of the images, in pixels")
    parser.add_argument("--seconds", type=float, default=240, help="of each training")
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        draw_letters(folder / "letters", options.size)

        def measure(case: Result) -> Result:
            network = case["network"]
            summary = run(network, steps_in_time(network, options, folder), "default", options, folder)
            Path(summary["last_sample_grid"]).rename(folder / f"{network}.png")
            return {"steps": summary["steps"], "score": summary["scores"]["frechet_distance"]}

        cases = [{"network": network} for network in options.networks]
        results = sorted(measure_all(cases, measure, options, "size", "seconds", "workers"), key=itemgetter("score"))
        write_report(table(results), options)
        draw(results, folder, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
