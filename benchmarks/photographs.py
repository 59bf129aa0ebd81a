"""How soon does `decgan train FOLDER` draw good photographs, beside what people would pick instead?

    python benchmarks/photographs.py --flowers FOLDER --lightweight-python PYTHON

The photographs are the 1,360 flowers of Nilsback and Zisserman ("A Visual Vocabulary for Flower Classification", 2006),
at 64 pixels. PYTHON is that of an environment with `pip install lightweight-gan`. The judge needs the extra `[hub]`.

Every run has one core. This package's runs are `decgan train FOLDER strategy=single`, with one worker in the place of
the two that share a batch on two cores. Their time is that of training and validating. The score is the Frechet
distance between 500 samples and all real images, on the features of DINOv2-small at 70 pixels; lower is better. No
contestant trains with that network.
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
from harness import Result, WorkerFailed, current_commit, make_parser, measure_all, write_report
from photographs_report import draw, table
from photographs_snapshots import BATCH_SIZE
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.metrics import ScoreSettings, score

SIDE, JUDGED_SIDE, JUDGED_SNAPSHOTS = 64, 70, 10
FOLDER = Path(__file__).parent.resolve()
OURS = {
    "default": [],
    "projected": ["model=projected"],
    "wide": ["model.generator.width=16", "model.discriminator.width=16", "lr=1e-3", "model.augment=null"],
}
"""The options of this package's runs."""

RIVALS = "tutorial", "lightweight"


def train(case: Result, folder: Path, options: argparse.Namespace) -> None:
    """Train a contestant in a process of its own, which leaves its snapshots in `folder`."""
    if case["form"] in OURS:
        command = [sys.executable, "-m", "lightning_decgan.cli.main", "train", options.flowers, *OURS[case["form"]]]
        command += ["strategy=single", f"batch_size={BATCH_SIZE}", f"seed={case['seed']}", "logger=none"]
        command += ["hydra.run.dir=run", "callbacks.snapshots._target_=photographs_callback.TakeSnapshots"]
    else:
        python = options.lightweight_python if case["form"] == "lightweight" else sys.executable
        small = options.runs / "images"
        command = [
            python,
            FOLDER / "photographs_rivals.py",
            case["form"],
            small,
            60 * options.rival_minutes,
            case["seed"],
        ]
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
    """Write the real images as PNG files for the rivals, unless they are there."""
    folder.mkdir(parents=True, exist_ok=True)
    for number, pixels in enumerate(real_pixels(root)):
        if not (file := folder / f"{number:05}.png").exists():
            Image.fromarray(pixels.permute(1, 2, 0).numpy()).save(file)


class Judge:
    """Scores uint8 images against the real ones."""

    def __init__(self, real: Tensor) -> None:
        from transformers import AutoModel

        self._network: nn.Module = AutoModel.from_pretrained("facebook/dinov2-small").eval()
        self._real = self._features(real)

    def __call__(self, pixels: Tensor) -> float:
        scores = score(self._real, self._features(pixels), self._network, ScoreSettings(kernel_subsets=1))
        return round(scores["frechet_distance"], 1)

    @torch.no_grad()
    def _features(self, pixels: Tensor) -> Tensor:
        mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
        images = functional.interpolate(pixels / 255, JUDGED_SIDE, mode="bicubic", antialias=True).clamp(0, 1)
        return torch.cat([self._network(batch).pooler_output for batch in ((images - mean) / deviation).split(50)])


def curve(folder: Path, judge: Judge) -> list[list[float | None]]:
    """Return images seen, processor seconds, the judge's score and the run's own, for evenly spread snapshots."""
    files = sorted(folder.glob("*.npz"))
    points = []
    for file in files[:: -max(1, len(files) // JUDGED_SNAPSHOTS)][::-1]:
        snapshot = np.load(file)
        own = None if np.isnan(snapshot["own_score"]) else round(float(snapshot["own_score"]), 2)
        points.append([int(file.stem), round(float(snapshot["seconds"])), judge(torch.tensor(snapshot["pixels"])), own])
    return points


def main() -> None:
    """Measure, and write the table and the chart."""
    parser = make_parser(__doc__, "photographs")
    parser.add_argument("--flowers", type=lambda text: Path(text).resolve(), required=True, help="their folder")
    parser.add_argument("--lightweight-python", help="without it, that rival is left out")
    parser.add_argument("--forms", nargs="+", choices=[*OURS, *RIVALS], default=[*OURS, *RIVALS])
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--together", type=int, default=1, help="runs at a time")
    parser.add_argument("--rival-minutes", type=float, default=30, help="of processor time")
    parser.add_argument("--runs", type=lambda text: Path(text).resolve(), default="outputs/photographs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    judge = Judge(real_pixels(options.flowers))
    write_small_images(options.flowers, options.runs / "images")

    def measure(case: Result) -> Result:
        folder = options.runs / f"{case['form']}-{case['seed']}"
        if not (done := folder / "done.json").exists():
            train(case, folder, options)
            done.write_text(json.dumps({"commit": current_commit()}))
        return json.loads(done.read_text()) | {"curve": curve(folder, judge)}

    forms = [form for form in options.forms if form != "lightweight" or options.lightweight_python]
    cases = [{"form": form, "seed": seed} for seed in range(options.seeds) for form in forms]
    results = measure_all(cases, measure, options, together=options.together)
    write_report(table(results, options.rival_minutes), options)
    draw(results, options.runs, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
