"""Does `decgan train` keep a GPU busy, and how soon does it draw good photographs there?

    python benchmarks/gan_on_a_gpu.py --flowers FOLDER --mountains FOLDER --cifar FOLDER

The photographs are those of `photographs.py`, and CIFAR-10. The judge needs the extra `[hub]`. Every case is a command
`decgan train ...`, and `--studies` chooses among these:

- `steps`: the time of a step after the warm-up, without validations. It is measured without CUDA graphs, with
  them, and with them and a peer. The peer is a second machine on a line of 100 Mbit/s, which gossips on the
  CPU and trains nothing, so that it never takes the GPU.
- `sagan`: the same for SAGAN at 128 pixels with the batch of one of its eight workers, on the flowers, without classes.
- `pictures`: a folder's defaults with graphs, ended 90 seconds after the command. The start and the run's own scores
  count. The score is the Frechet distance between 1,000 samples and all real images, on DINOv2-small's features at 70
  pixels. Then `decgan evaluate --memorization` looks for copies. The flowers are drawn in bfloat16 too.
- `presets`: the same at 32, 64 and 128 pixels, for other optimizers, learning rates and batches. It takes many hours.
- `paper`: the sweeps of docs/sweeps.md for the paper's three methods and our defaults, with the residual WGAN-GP.
- `homes`: one machine, and four and sixteen homes with DDP and with gossip, on the spectral residual GAN. Like `paper`,
  it lets the workers share the GPU, and leaves its charts of score against emulated time in each sweep's report.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import torch
from photographs import Dino
from PIL import Image
from support.gpu_callbacks import FOUND
from support.harness import (
    Result,
    WorkerFailed,
    group,
    hold_port,
    make_parser,
    markdown_table,
    measure_all,
    write_report,
)
from torch import Tensor

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.metrics import ScoreSettings, score

FOLDER = Path(__file__).parent.resolve()
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
STUDIES = "steps", "sagan", "pictures", "presets", "paper", "homes"

_SPECTRAL = "data=cifar10 data.root={cifar} model=resnet_spectral loss=hinge optim=osoap num_classes=10 lr=5e-4"
TIMED = {
    "flowers at 64 pixels, batch 32": ("{flowers}", 420, 300),
    "experiment=cifar10": ("experiment=cifar10 data.root={cifar} trainer=gpu", 420, 600),
    "resnet_spectral with SOAP, batch 64": (f"{_SPECTRAL} batch_size=64 trainer=gpu_bf16", 420, 180),
    "r3gan at 128 pixels, batch 8": ("{flowers} image_size=128", 20, 80),
    "sagan at 128 pixels, batch 32": (
        "data=image_folder data.root={flowers} image_size=128 model=sagan loss=hinge batch_size=32 lr=1e-4"
        " discriminator.lr=4e-4 trainer=gpu_bf16",
        20,
        200,
    ),
}
"""The options of each timed run, its steps of warm-up, and its timed steps."""

_GRAPHS = "workers=1 model.cuda_graphs=true"
FORMS = {"without graphs": "workers=1 model.cuda_graphs=false", "alone": _GRAPHS, "with a peer": _GRAPHS}
_WITHOUT_VALIDATIONS = "callbacks=no_scores trainer.limit_val_batches=0 strategy.world_timeout=3600"
_SHARED_GPU = "trainer=gpu_shared trainer.precision=bf16-mixed model.cuda_graphs=true callbacks=resnet"
_PAPER = f"experiment=cifar10_wgan_gp data.root={{cifar}} {_SHARED_GPU} workers=16 batch_size=4 network=datacenter"
_PAPER += " network.latency_ms=0.05,10 steps=10000 validate_every_steps=1000"
_HOMES = f"{_SPECTRAL} {_SHARED_GPU} batch_size=16 network=home steps=8000 validate_every_steps=500"
SWEEPS = {
    "paper": {
        "CP-OAdam": f"{_PAPER} strategy=ddp",
        "DP-OAdam and Rand-DP-OAdam": f"{_PAPER} strategy=gossip_exact topology=ring,random_ring",
        "our defaults": f"{_PAPER} strategy=gossip lr_scale=null",
    },
    "homes": {f"{count} homes": f"{_HOMES} workers={count} strategy=single,ddp,gossip" for count in (4, 16)},
}


def cases_of(study: str) -> list[Result]:
    """Return the runs of a study."""
    *timed, sagan = TIMED
    if study == "steps":
        return [{"study": study, "run": run, "form": form} for run in timed for form in FORMS]
    if study == "sagan":
        return [{"study": study, "run": sagan, "form": "alone"}]
    if study == "pictures":
        runs = ("flowers", ""), ("mountains", ""), ("flowers", "trainer.precision=bf16-mixed")
        return [{"study": study, "run": data, "form": form} for data, form in runs]
    if study == "presets":
        sizes = [("cifar", 32), *itertools.product(("flowers", "mountains"), (64, 128))]
        grid = itertools.product(sizes, ("osoap", "oadam"), (2e-4, 5e-4, 1e-3, 2e-3), (8, 16, 32, 64))
        forms = "image_size={} optim={} lr={} batch_size={}"
        return [{"study": study, "run": data, "form": forms.format(size, *rest)} for (data, size), *rest in grid]
    return [{"study": study, "run": run, "form": ""} for run in SWEEPS[study]]


def words_of(text: str, options: argparse.Namespace) -> list[str]:
    """Return a command's words with the folders of the data, followed by those of `--options`."""
    return [word.format(**vars(options)) for word in text.split()] + options.options.split()


def start(folder: Path, words: Sequence[str], **variables: str) -> subprocess.Popen[bytes]:
    """Start `decgan` in a folder, which gets its output too."""
    folder.mkdir(parents=True, exist_ok=True)
    environment = os.environ | variables
    environment["PYTHONPATH"] = os.pathsep.join([str(FOLDER), str(FOLDER.parent), os.environ.get("PYTHONPATH", "")])
    with (folder / "log.txt").open("a") as log:
        command = [sys.executable, "-m", "lightning_decgan.cli.main", *words]
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)


def finish(process: subprocess.Popen[bytes], folder: Path) -> None:
    """Wait for a command of `start`, and raise if it has failed."""
    if process.wait():
        raise WorkerFailed(f"see {folder / 'log.txt'}")


def callback(name: str, **arguments: object) -> list[str]:
    """Return the options that add a callback of `support/gpu_callbacks.py`, and name the run's folder."""
    arguments = {"_target_": f"support.gpu_callbacks.{name}", **arguments}
    return ["hydra.run.dir=run", *(f"callbacks.benchmark.{key}={value}" for key, value in arguments.items())]


def time_steps(case: Result, folder: Path, options: argparse.Namespace) -> Result:
    """Return the time and the memory of a step."""
    text, warm_up, steps = TIMED[case["run"]]
    if case["form"] == "without graphs":
        warm_up, steps = 20, 60
    warm_up, steps = (min(count, options.most_steps) for count in (warm_up, steps))
    timer = callback("TimeSteps", warm_up=warm_up, steps=steps, turn=options.runs / "turn")
    words = ["train", *words_of(f"{text} {FORMS[case['form']]} {_WITHOUT_VALIDATIONS}", options), *timer]
    with ExitStack() as cleanup:
        machine = {}
        if case["form"] == "with a peer":
            words += ["trainer.num_nodes=2", "strategy.max_mbit=100"]
            port = cleanup.enter_context(hold_port()).getsockname()[1]
            machine = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "NODE_RANK": "0"}
            peer = start(folder / "peer", [*words, "trainer.accelerator=cpu"], **machine | {"NODE_RANK": "1"})
            cleanup.callback(peer.wait)
            cleanup.callback(peer.terminate)
        finish(start(folder, words, **machine), folder)
    return json.loads((folder / FOUND).read_text())


@functools.cache
def _judge() -> Dino:
    return Dino().to(DEVICE).eval()


@torch.no_grad()
def _features(images: Tensor) -> Tensor:
    return torch.cat([_judge()(batch.to(DEVICE)).cpu() for batch in images.split(100)])


@functools.cache
def _real_features(root: Path, side: int) -> Tensor:
    images = ImageFolderDataModule(root, image_size=side, labels=False).load()
    return _features(torch.stack([images[row][0] for row in range(len(images))]))


def distance(root: Path, pixels: Tensor) -> float:
    """Return the Frechet distance between samples of uint8 and the images in a folder."""
    real, fake = _real_features(root, pixels.shape[-1]), _features(pixels / 127.5 - 1)
    return round(score(real, fake, _judge(), ScoreSettings(kernel_subsets=1))["frechet_distance"], 1)


def draw_pictures(case: Result, folder: Path, options: argparse.Namespace) -> Result:
    """Return steps, seconds and score of each snapshot. Of the defaults, keep a picture and look for copies."""
    root = getattr(options, case["run"])
    seconds = [options.seconds * part / 3 for part in (1, 2, 3)]
    words = ["train", str(root), *words_of(f"{_GRAPHS} {case['form']}", options)]
    words += callback("TakeSnapshots", began=time.time(), seconds=seconds, samples=options.samples)
    finish(start(folder, words, DECGAN_CACHE_DIR=str(folder / "cache")), folder)  # as at a user's first command
    found = json.loads((folder / FOUND).read_text())
    for snapshot in found["snapshots"]:
        pixels = torch.from_numpy(np.load(folder / f"{snapshot[0]}.npy"))
        snapshot.append(distance(root, pixels))
    if not case["form"]:
        grid = pixels[:72].unflatten(0, (-1, 12)).permute(0, 3, 1, 4, 2).flatten(2, 3).flatten(0, 1)
        Image.fromarray(grid.numpy()).save(options.output / f"{options.name}_{case['run']}.png")
        words = f"evaluate run/checkpoints/last.ckpt --memorization --json copies.json --device {DEVICE}".split()
        finish(start(folder, words, DECGAN_CACHE_DIR=str(folder / "cache")), folder)
        copies = json.loads((folder / "copies.json").read_text())["memorization"]
        found["copies"] = {name: round(copies[name], 2) for name in ("ratio", "z")}
    return found


def sweep(case: Result, folder: Path, options: argparse.Namespace) -> Result:
    """Return the first line of a sweep's report, which says who has learned soonest."""
    words = ["train", "-m", *words_of(SWEEPS[case["study"]][case["run"]], options), "hydra.sweep.dir=sweep"]
    finish(start(folder, words), folder)
    lines = (folder / "log.txt").read_text().splitlines()
    last = max(number for number, line in enumerate(lines) if line.startswith("results:"))
    return {"verdict": lines[last - 1]}


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Run a case in a new folder."""
    folder = options.runs / "".join(letter if letter.isalnum() else "_" for letter in " ".join(case.values()).strip())
    shutil.rmtree(folder, ignore_errors=True)
    if case["study"] in SWEEPS:
        return sweep(case, folder, options)
    return (time_steps if case["run"] in TIMED else draw_pictures)(case, folder, options)


def _row_of_steps(run: str, results: Sequence[Result]) -> list[str]:
    by_form = {each["form"]: each for each in results}
    cells = [f"{by_form[form]['step_ms']:.1f}" if form in by_form else "" for form in FORMS]
    alone, beside = by_form.get("alone"), by_form.get("with a peer")
    cells.append(f"{beside['step_ms'] / alone['step_ms']:.2f}" if alone and beside else "")
    cells.append(f"{beside['mbit']:.0f}" if beside else "")
    return [run, *cells, f"{alone['gigabytes']:.1f}" if alone else ""]


def _row_of_pictures(result: Result) -> list[str]:
    scores = ", ".join(f"{found:.0f} after {seconds:.0f} s" for _, seconds, found in result["snapshots"])
    copies = f"{result['copies']['ratio']:.2f}" if "copies" in result else ""
    name = f"{result['run']} {result['form']}".strip()
    return [name, f"{result['first_step_seconds']:.0f}", f"{result['snapshots'][-1][0]:,}", scores, copies]


def tables(results: Sequence[Result]) -> str:
    """Return a table for each kind of result that there is."""
    timed = group([each for each in results if "step_ms" in each], "run")
    headings_and_rows = [
        (["ms a step", *FORMS, "peer / alone", "Mbit/s sent", "GB"], [_row_of_steps(*each) for each in timed.items()]),
        (
            ["pictures", "first step, s", "steps", "DINOv2 score", "distance to training images / held-out ones'"],
            [_row_of_pictures(each) for each in results if "snapshots" in each],
        ),
        (["sweep", "verdict"], [[each["run"], each["verdict"]] for each in results if "verdict" in each]),
    ]
    return "\n\n".join(markdown_table(heading, rows) for heading, rows in headings_and_rows if rows)


def _absolute(text: str) -> Path:
    return Path(text).resolve()


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = make_parser(__doc__, "gan_on_a_gpu")
    for data in ("flowers", "mountains", "cifar"):
        parser.add_argument(f"--{data}", type=_absolute, required=True, help="their folder")
    parser.add_argument("--studies", nargs="+", choices=STUDIES, default=STUDIES[:3])
    parser.add_argument("--only", default="", help="measure only the cases whose name matches this regular expression")
    parser.add_argument("--seconds", type=float, default=90, help="of a run that draws pictures")
    parser.add_argument("--samples", type=int, default=1000, help="of a score; at least 100")
    parser.add_argument("--most-steps", type=int, default=1000, help="of a warm-up, and of a timing")
    parser.add_argument("--together", type=int, default=1, help="timed runs that start at once; they still take turns")
    parser.add_argument("--options", default="", help="further options for every `decgan train`")
    parser.add_argument("--runs", type=_absolute, default="outputs/gan_on_a_gpu")
    return parser.parse_args()


def main() -> None:
    """Measure, and write the tables and the pictures."""
    options = parse_options()
    options.output.mkdir(parents=True, exist_ok=True)
    cases = [case for study in options.studies for case in cases_of(study)]
    cases = [case for case in cases if re.search(options.only, " ".join(case.values()))]
    together = options.together if all(case["run"] in TIMED for case in cases) else 1
    results = measure_all(cases, functools.partial(measure, options=options), options, "options", together=together)
    write_report(tables(results), options)


if __name__ == "__main__":
    main()
