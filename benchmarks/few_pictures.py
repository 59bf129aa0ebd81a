"""What do `init_from` and augmentation gain on few pictures?

    python benchmarks/few_pictures.py

Each case is a command `decgan train FOLDER strategy=single` on Fashion-MNIST. The first run learns 5,000 pictures of
five classes. The others learn 500 or 1,000 pictures of the other five classes. The two runs that are long enough to
overfit have smaller pictures, the batch of a GPU, and a discriminator without spectral normalization. With it, one this
small hardly tells its training pictures from others.

The score is the Frechet distance between 2,000 samples and the 5,000 test pictures of those classes, on the features
of a classifier of all clothes; lower is better. No run sees those pictures or that classifier.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import torch
from harness import Result, make_parser, measure_all, run_workers, write_report
from lightning.pytorch import Callback, Trainer
from PIL import Image

from lightning_decgan.cli import main as command
from lightning_decgan.cli.options.config import trained_steps
from lightning_decgan.data import FashionMNISTDataModule
from lightning_decgan.metrics import extract, real_features, score, train_classifier_features

FIRST_CLASSES, OTHER_CLASSES = [0, 1, 2, 5, 8], [3, 4, 6, 7, 9]


class Run(NamedTuple):
    """The data, the length and the further options of one command."""

    classes: list[int]
    pictures: int
    steps: int
    options: tuple[str, ...] = ()
    augment: str = "null"
    side: int = 28
    batch_size: int = 16


_STRONG = "model.discriminator.spectral_norm=false"
RUNS = {
    "first": Run(FIRST_CLASSES, 5000, 3000),
    "fresh": Run(OTHER_CLASSES, 500, 3000),
    "fine-tuned": Run(OTHER_CLASSES, 500, 750, ("init_from=first", "validate_every_steps=250")),
    "fine-tuned-fast": Run(OTHER_CLASSES, 500, 750, ("init_from=first", "validate_every_steps=250", "lr=4e-3")),
    "fresh-short": Run(OTHER_CLASSES, 500, 750),
    "plain": Run(OTHER_CLASSES, 1000, 7000, (_STRONG,), side=16, batch_size=64),
    "augmented": Run(OTHER_CLASSES, 1000, 7000, (_STRONG,), "translation", side=16, batch_size=64),
}


class HeldOut(Callback):
    """Writes the step, the score, and the discriminator's mean logits of trained and of held-back pictures."""

    def __init__(self, classes: list[int], side: int) -> None:
        data = FashionMNISTDataModule(image_size=side)
        self._network = train_classifier_features(data)
        is_chosen = torch.isin(data.labels("test"), torch.tensor(classes))
        self._real = real_features(data, self._network, "test")[is_chosen]
        self._curve: list[list[float]] = []

    def on_validation_end(self, trainer: Trainer, gan: Any) -> None:
        fake = torch.cat([extract(self._network, gan.sample(100, seed=seed), real=False) for seed in range(20)])
        values = [score(self._real, fake, self._network)["frechet_distance"]]
        for part in (trainer.datamodule.train_dataset, trainer.datamodule.val_dataset):
            spread = [part[row * len(part) // 100] for row in range(100)]
            values.append(gan.discriminator(*torch.utils.data.default_collate(spread)).mean().item())
        self._curve.append([gan.batches_seen, *(round(value, 3) for value in values)])
        Path(trainer.default_root_dir, "held_out.json").write_text(json.dumps(self._curve))


def write_pictures(folder: Path, run: Run) -> None:
    """Write equally many pictures of each class, into a folder for each."""
    images = FashionMNISTDataModule(image_size=run.side).load()
    for label in run.classes:
        (home := folder / f"class-{'abcdefghij'[label]}").mkdir(parents=True, exist_ok=True)
        rows = (torch.as_tensor(images.labels) == label).nonzero()[: run.pictures // len(run.classes), 0]
        for row in rows.tolist():
            pixels = images[row][0][0].add(1).mul(127.5).round().byte()
            Image.fromarray(pixels.numpy()).save(home / f"{row}.png")


def train(name: str, folder: Path) -> Result:
    """Run one command; return its `curve`, and the step of the checkpoint that it has chosen as the `best`."""
    os.chdir(folder)
    torch.set_flush_denormal(True)
    run = RUNS[name]
    write_pictures(Path(f"{name}-pictures"), run)
    words = [f"{name}-pictures", "strategy=single", f"batch_size={run.batch_size}", f"steps={run.steps}", *run.options]
    words.append(f"model.augment={run.augment}")
    words += ["callbacks.held_out._target_=few_pictures.HeldOut", f"callbacks.held_out.classes={run.classes}"]
    words.append(f"callbacks.held_out.side={run.side}")
    if code := command.main(["train", *words, "logger=none", f"hydra.run.dir={name}"]):
        raise RuntimeError(f"decgan train has ended with {code}")
    curve = json.loads(Path(name, "held_out.json").read_text())
    return {"curve": curve, "best": trained_steps(f"{name}/checkpoints/best.ckpt")}


def table(results: list[Result]) -> str:
    """Return a row for each run."""
    lines = [
        "| run | pictures | steps | lowest score | score of best.ckpt | last score | last logits: trained, held back |",
        "|---" * 7 + "|",
    ]
    for result in results:
        run, best = RUNS[result["run"]], result["best"]
        scores = {step: distance for step, distance, *_ in result["curve"]}
        lowest = min(scores, key=scores.__getitem__)
        _, last, trained, held_back = result["curve"][-1]
        lines.append(
            f"| {result['run']} | {run.pictures} | {run.steps} | {scores[lowest]:.1f} at {lowest} |"
            f" {scores[best]:.1f} at {best} | {last:.1f} | {trained:.2f}, {held_back:.2f} |"
        )
    return "\n".join(lines)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "few_pictures")
    parser.add_argument("--runs", type=Path, default=Path("outputs/few_pictures"), help="a new folder for the runs")
    options = parser.parse_args()
    options.runs.mkdir(parents=True, exist_ok=True)

    def measure(case: Result) -> Result:
        return run_workers(1, train, case["run"], options.runs.absolute(), seconds=36_000)[0]

    write_report(table(measure_all([{"run": name} for name in RUNS], measure, options)), options)


if __name__ == "__main__":
    main()
