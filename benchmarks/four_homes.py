"""What do four homes draw with `decgan run train flowers`, if one joins late and one is killed and returns?

    sudo .venv/bin/python benchmarks/four_homes.py --flowers FOLDER

The photographs are the 1,360 flowers of Nilsback and Zisserman ("A Visual Vocabulary for Flower Classification", 2006).
Each home types the command as a user would, and has a disk of its own and an emulated link with 5 Mbit/s up. Beside
them, one machine runs `decgan train flowers` with one worker and their batch size. All five share the cores
equally, so each computes as fast as the others. The lone machine spends nothing on gossip, and gets more steps so that
it trains for about as long.

Every checkpoint of the first home and of the lone machine is kept, with the time since their commands were typed, and
scored afterwards. The score is that of `photographs.py`: the Frechet distance of 500 samples, on the features of
DINOv2-small. The images seen include those of the killed home, up to the last ten seconds before its end.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import torch
from huggingface_hub import constants
from photographs import Dino, Judge, real_pixels
from PIL import Image
from support.curves import seconds_to, smoothed
from support.harness import ROOT, Result, WorkerFailed, make_parser, markdown_table, measure_all, say, write_report
from support.shaped_network import HOME, ShapedNetwork
from torch import Tensor

from lightning_decgan import load_generator
from lightning_decgan.gan.networks.pretrained import feature_maps
from lightning_decgan.gan_trainer.options.stored_run import trained_steps

HOMES, DEFAULT_STEPS, MORE_STEPS = 4, 1900, 1.25
LINK = HOME | {"mbit": 5.0, "down_mbit": 25.0}
JOINS_AT, KILLED_AT, RETURNS_AT = 0.35, 0.5, 0.6  # parts of the run
SAMPLES, SHOWN_ROWS, SHOWN_COLUMNS = 500, 3, 12
TOGETHER, ALONE = "four homes", "one machine"


class Machine:
    """Types `decgan` commands in a folder of its own, where the flowers are. Each command has a terminal's file."""

    def __init__(self, folder: Path, flowers: Path, inside: Sequence[str] = ()) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        (folder / "flowers").symlink_to(flowers)
        self.folder, self._inside = folder, inside
        self._processes: list[subprocess.Popen] = []
        self._began = time.time()

    def type(self, *words: str) -> None:
        """Start a command."""
        own = {"XDG_CACHE_HOME": str(self.folder / "cache"), "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
        own |= {"HF_HOME": constants.HF_HOME, "HF_HUB_OFFLINE": "1"}  # the homes cannot download the ResNet
        command = [*self._inside, sys.executable, "-u", "-m", "lightning_decgan.cli.main", *words]
        with (self.folder / f"terminal-{len(self._processes) + 1}.txt").open("w") as terminal:
            print("$ decgan", *words, file=terminal, flush=True)
            output = {"stdout": terminal, "stderr": terminal}
            self._processes.append(subprocess.Popen(command, cwd=self.folder, env=os.environ | own, **output))

    def wait_for(self, pattern: str, fits: Callable[[str], bool] = bool) -> str:
        """Return the first fitting match in the terminal, as soon as there is one."""
        terminal = self.folder / f"terminal-{len(self._processes)}.txt"
        while not (found := next(filter(fits, re.findall(pattern, terminal.read_text())), None)):
            if self._processes[-1].poll() is not None:
                raise WorkerFailed(f"the command has ended early: see {terminal}")
            time.sleep(1)
        return found

    def kill(self) -> None:
        """End all processes without a warning, as a power cut does."""
        for process in (each for each in self._processes if each.poll() is None):
            for each in [*psutil.Process(process.pid).children(recursive=True), process]:
                with suppress(psutil.NoSuchProcess):
                    each.send_signal(signal.SIGKILL)
            process.wait()

    def keep_checkpoints(self) -> None:
        """Copy each new checkpoint until the command has ended. A copy's name says when it was saved."""
        while True:
            has_ended = self._processes[-1].poll() is not None
            for file in self.folder.glob("outputs/*/*/checkpoints/last.ckpt"):
                copy = self.folder / f"after-{file.stat().st_mtime - self._began:07.1f}.ckpt"
                if not copy.exists():
                    shutil.copy(file, copy)
            if has_ended:
                return
            time.sleep(1)

    def finish(self) -> Path:
        """Wait for the command to end, and return the folder of its run."""
        if code := self._processes[-1].wait():
            raise WorkerFailed(f"the command in {self.folder} has ended with {code}")
        return max(self.folder.glob("outputs/*/*/summary.json")).parent


def train(options: argparse.Namespace) -> dict[str, Path]:
    """Play the story, and return the runs of the first home and of the lone machine."""
    steps = [] if options.steps == DEFAULT_STEPS else [f"steps={options.steps}"]
    with ShapedNetwork(HOMES, **LINK) as network, ThreadPoolExecutor() as threads, ExitStack() as stack:
        insides = (("ip", "netns", "exec", Path(network.namespace(home)).name) for home in range(HOMES))
        homes = [Machine(options.runs / f"home-{n}", options.flowers, inside) for n, inside in enumerate(insides, 1)]
        alone, (first, second, unlucky, late) = Machine(options.runs / "alone", options.flowers), homes
        for machine in (alone, *homes):
            stack.callback(machine.kill)

        def wait_until(part: float, event: str) -> None:
            step = first.wait_for(r"step (\d+) of ", lambda step: int(step) >= part * options.steps)
            say(f"step {step}: {event}")

        first.type("run", "--address", network.address(0), "train", "flowers", *steps, *options.words)
        alone.type("train", "flowers", "strategy=single", "batch_size=8", f"steps={round(MORE_STEPS * options.steps)}")
        for machine in (first, alone):
            threads.submit(machine.keep_checkpoints)
        joining = "run", "--join", first.wait_for(r"--join (\S+)"), "train", "flowers"
        second.type(*joining)
        unlucky.type(*joining)
        wait_until(JOINS_AT, "the fourth home joins")
        late.type(*joining)
        wait_until(KILLED_AT, "the third home is killed")
        unlucky.kill()
        wait_until(RETURNS_AT, "the third home returns")
        unlucky.type(*joining)
        runs = [home.finish() for home in homes]
        return {TOGETHER: runs[0], ALONE: alone.finish()}


@torch.no_grad()
def samples(checkpoint: Path) -> Tensor:
    """Return random samples of a checkpoint, as uint8."""
    generator = load_generator(checkpoint)
    latents = torch.randn(SAMPLES, generator.latent_dim, generator=torch.Generator().manual_seed(0))
    return torch.cat([*map(generator, latents.split(50))]).add(1).mul(127.5).round().byte()


def save_grid(pixels: Tensor, path: Path) -> None:
    """Save the first samples side by side."""
    rows = pixels[: SHOWN_ROWS * SHOWN_COLUMNS].unflatten(0, (SHOWN_ROWS, -1)).permute(0, 3, 1, 4, 2)
    Image.fromarray(rows.flatten(2, 3).flatten(0, 1).numpy()).save(path, optimize=True)


def measure(options: argparse.Namespace) -> Result:
    """Train, save each contestant's last samples, and return its figures and its `curve`."""
    feature_maps(torch.zeros(1, 3, 32, 32), None)  # downloads the ResNet
    runs, judge, found = train(options), Judge(Dino(), real_pixels(options.flowers)), dict[str, Any]()
    for name, run in runs.items():
        kept = {trained_steps(str(file)): file for file in sorted(run.parents[2].glob("after-*.ckpt"))}
        curve = [[steps, float(file.stem.removeprefix("after-")), judge(samples(file))] for steps, file in kept.items()]
        save_grid(samples(kept[max(kept)]), options.output / f"{options.name}{'_alone' * (name == ALONE)}.png")
        found[name] = {"images_seen": json.loads((run / "summary.json").read_text())["images_seen"], "curve": curve}
    killed = json.loads(min(options.runs.glob("home-3/outputs/*/*/summary.json")).read_text())
    found[TOGETHER]["images_seen"] += killed["images_seen"] // killed["workers"]  # while it ran, it counted for all
    return found


def speed_up(result: Result) -> float:
    """Return one machine's time divided by the homes', to the worse of their last scores. Curves are smoothed."""
    curves = [smoothed(result[name]["curve"]) for name in (ALONE, TOGETHER)]
    target = max(curve[-1][2] for curve in curves)
    alone, together = (seconds_to(target, curve) for curve in curves)
    return alone / together


def table(result: Result) -> str:
    """Return a row for the homes and one for the lone machine, and the speed-up."""
    rows = []
    for name in (TOGETHER, ALONE):
        steps, seconds, score = result[name]["curve"][-1]
        rows.append([name, f"{steps:,}", f"{result[name]['images_seen']:,}", f"{seconds / 60:.1f}", f"{score:,.0f}"])
    return (
        f"{markdown_table(['', 'steps', 'images seen', 'minutes', 'score'], rows)}\n\nThe homes reach the worse of"
        f" these scores {speed_up(result):.2f} times as fast as one machine."
    )


def draw(result: Result, path: Path) -> None:
    """Draw both scores against time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6, 3.2), layout="constrained")
    chart = figure.subplots()
    for name, colour in ((ALONE, "#444444"), (TOGETHER, "#d9722e")):
        _, seconds, scores = zip(*result[name]["curve"], strict=True)
        chart.plot([each / 60 for each in seconds], scores, "o-", color=colour, markersize=3, label=name)
    chart.set(xlim=0, xlabel="minutes", ylabel="Frechet distance (lower is better)")
    chart.legend(frameon=False)
    chart.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=120)


def main() -> None:
    """Measure, and write the table, the chart and the samples."""
    parser = make_parser(__doc__, "four_homes")
    parser.add_argument("--flowers", type=lambda text: Path(text).resolve(), required=True, help="their folder")
    parser.add_argument("--steps", type=int, default=DEFAULT_STEPS)
    parser.add_argument("--runs", type=lambda text: Path(text).resolve(), default="outputs/four_homes")
    parser.add_argument("words", nargs="*", metavar="OPTION", help="more options for the first home, such as lr=1e-3")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for result in measure_all([{"steps": options.steps}], lambda _: measure(options), options):
        write_report(table(result), options)
        draw(result, options.output / f"{options.name}_curves.png")


if __name__ == "__main__":
    main()
