"""How soon does `decgan train FOLDER` draw good photographs, and in which colours?

    python benchmarks/photographs.py --flowers FOLDER --mountains FOLDER

The photographs are the 1,360 flowers of Nilsback and Zisserman ("A Visual Vocabulary for Flower Classification", 2006)
and the 2,512 training images of mountains of the Intel Image Classification Challenge, at 64 pixels. The judge needs
the extra `[hub]`.

Every run has one core. This package's runs are `decgan train FOLDER strategy=single`, with one worker in the place of
the two that share a batch on two cores. Their time is that of training and validating. On the flowers they have their
default length, and on the mountains a quarter of it. `--tutorial` adds the DCGAN of PyTorch's tutorial.

The score is the Frechet distance between 500 samples and all real images, on the features of DINOv2-small at 70 pixels;
lower is better. No contestant trains with that network. `support/colours.py` says how colours are counted.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from support.colours import shares
from support.harness import Result, WorkerFailed, current_commit, group, make_parser, measure_all, write_report
from support.photographs_report import draw, table
from support.photographs_snapshots import BATCH_SIZE
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.metrics import ScoreSettings, extract, score, train_classifier_features

SIDE, JUDGED_SIDE, JUDGED_SNAPSHOTS = 64, 70, 4
FOLDER = Path(__file__).parent.resolve()
OURS = {
    "projected": [],
    "patches": ["model=patches"],
    "dcgan": ["model=dcgan_resize"],
    "fine-tuned": ["init_from=../flowers-projected-0/run"],
}
"""The options of this package's runs."""

TUTORIAL_MINUTES = {"flowers": 12, "mountains": 3}
MOUNTAIN_STEPS = {"dcgan": 2400, "patches": 1900, "projected": 420, "fine-tuned": 420}
"""So many steps take about the same time."""


def cases_of(options: argparse.Namespace) -> list[Result]:
    """Return the runs. On the flowers, the two default forms have a second seed."""
    runs = [("flowers", form, 0) for form in ("dcgan", "projected", "patches")]
    runs += [("flowers", "projected", 1), *(("mountains", form, 0) for form in OURS), ("flowers", "patches", 1)]
    runs += [(data, "tutorial", 0) for data in TUTORIAL_MINUTES if options.tutorial]
    return [{"data": data, "form": form, "seed": seed} for data, form, seed in runs if getattr(options, data)]


def train(case: Result, folder: Path, options: argparse.Namespace) -> None:
    """Train a contestant in a process of its own, which leaves its snapshots in `folder`."""
    data, form = case["data"], case["form"]
    if form in OURS:
        command = [sys.executable, "-m", "lightning_decgan.cli.main", "train", getattr(options, data), *OURS[form]]
        command += ["strategy=single", f"batch_size={BATCH_SIZE}", f"seed={case['seed']}", "logger=none"]
        command += ["hydra.run.dir=run", "callbacks.snapshots._target_=support.photographs_callback.TakeSnapshots"]
        if data == "mountains":
            command += [f"steps={MOUNTAIN_STEPS[form]}", f"validate_every_steps={MOUNTAIN_STEPS[form] // 4}"]
    else:
        seconds = 60 * TUTORIAL_MINUTES[data]
        write_small_images(getattr(options, data), options.runs / data)
        command = [sys.executable, "-m", "support.photographs_tutorial", options.runs / data, seconds, case["seed"]]
    shutil.rmtree(folder, ignore_errors=True)  # of a run that was ended early
    folder.mkdir(parents=True)
    paths = os.pathsep.join([str(FOLDER), str(FOLDER.parent)])
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": paths, "CUDA_VISIBLE_DEVICES": ""}
    with (folder / "log.txt").open("w") as log:
        if subprocess.run([*map(str, command)], cwd=folder, env=environment, stdout=log, stderr=log).returncode:
            raise WorkerFailed(f"see {log.name}")


@functools.cache
def real_pixels(root: Path) -> Tensor:
    """Return all images as the networks get them, as uint8."""
    images = ImageFolderDataModule(root, image_size=SIDE).load()
    return torch.stack([images[row][0] for row in range(len(images))]).add(1).mul(127.5).round().byte()


def write_small_images(root: Path, folder: Path) -> None:
    """Write the real images as PNG files for the tutorial's DCGAN, unless they are there."""
    folder.mkdir(parents=True, exist_ok=True)
    for number, pixels in enumerate(real_pixels(root)):
        if not (file := folder / f"{number:05}.png").exists():
            Image.fromarray(pixels.permute(1, 2, 0).numpy()).save(file)


class Dino(nn.Module):
    """The features by which the runs are judged."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.network = AutoModel.from_pretrained("facebook/dinov2-small")

    def forward(self, images: Tensor) -> Tensor:
        mean, deviation = images.new_tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
        images = functional.interpolate((images + 1) / 2, JUDGED_SIDE, mode="bicubic", antialias=True).clamp(0, 1)
        return self.network((images - mean) / deviation).pooler_output


class Judge:
    """Scores uint8 images against the real ones, on the features of a network."""

    def __init__(self, network: nn.Module, real: Tensor) -> None:
        self._network = network
        self._real = self._features(real)

    def __call__(self, pixels: Tensor) -> float:
        scores = score(self._real, self._features(pixels), self._network, ScoreSettings(kernel_subsets=1))
        return round(scores["frechet_distance"], 2)

    def _features(self, pixels: Tensor) -> Tensor:
        return torch.cat([extract(self._network, batch / 127.5 - 1, real=False) for batch in pixels.split(50)])


def judges_of(root: Path) -> list[Judge]:
    """Return the judge, and one with the features that choose `best.ckpt` in a run."""
    own = train_classifier_features(ImageFolderDataModule(root, image_size=SIDE), all_layers=True)
    return [Judge(network, real_pixels(root)) for network in (Dino(), own)]


def curve(folder: Path, judges: list[Judge]) -> list[list[float]]:
    """Return images seen, processor seconds and each judge's score, for evenly spread snapshots."""
    files = sorted(folder.glob("*.npz"))
    points = []
    for file in files[:: -max(1, len(files) // JUDGED_SNAPSHOTS)][::-1]:
        snapshot = np.load(file)
        scores = [judge(torch.tensor(snapshot["pixels"])) for judge in judges]
        points.append([int(file.stem), round(float(snapshot["seconds"])), *scores])
    return points


def _absolute(text: str) -> Path:
    return Path(text).resolve()


def main() -> None:
    """Measure, and write the table and the charts."""
    parser = make_parser(__doc__, "photographs")
    parser.add_argument("--flowers", type=_absolute, required=True, help="their folder")
    parser.add_argument("--mountains", type=_absolute, help="their folder; without it, they are left out")
    parser.add_argument("--tutorial", action="store_true", help="also train the DCGAN of PyTorch's tutorial")
    parser.add_argument("--together", type=int, default=1, choices=(1, 2), help="runs at a time")
    parser.add_argument("--runs", type=_absolute, default="outputs/photographs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    roots = {data: root for data in TUTORIAL_MINUTES if (root := getattr(options, data))}
    judges = {data: judges_of(root) for data, root in roots.items()}

    def measure(case: Result) -> Result:
        folder = options.runs / "{data}-{form}-{seed}".format(**case)
        if not (done := folder / "done.json").exists():
            commit = current_commit()
            train(case, folder, options)
            done.write_text(json.dumps({"commit": commit}))
        last = torch.tensor(np.load(max(folder.glob("*.npz")))["pixels"])
        return json.loads(done.read_text()) | {"curve": curve(folder, judges[case["data"]]), "colours": shares(last)}

    results = measure_all(cases_of(options), measure, options, together=options.together)
    write_report(table(results, {data: shares(real_pixels(root)) for data, root in roots.items()}), options)
    for data, runs in group(results, "data").items():
        draw(runs, options.runs, options.output / f"{options.name}_{data}.png")


if __name__ == "__main__":
    main()
