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
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from photographs import Dino, Judge, real_pixels
from PIL import Image
from support.curves import seconds_to, smoothed
from support.harness import Result, make_parser, markdown_table, measure_all, say, write_report
from support.machines import Machine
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


def keep_checkpoints(machine: Machine) -> None:
    """Copy each new checkpoint until the machine's command has ended. A copy's name says when it was saved."""
    while True:
        has_ended = machine.has_ended()
        for file in machine.folder.glob("outputs/*/*/checkpoints/last.ckpt"):
            copy = machine.folder / f"after-{file.stat().st_mtime - machine.began:07.1f}.ckpt"
            if not copy.exists():
                shutil.copy(file, copy)
        if has_ended:
            return
        time.sleep(1)


def finished_run(machine: Machine) -> Path:
    """Wait for the machine's command to end, and return the folder of its run."""
    machine.finish()
    return max(machine.folder.glob("outputs/*/*/summary.json")).parent


def train(options: argparse.Namespace) -> dict[str, Path]:
    """Play the story, and return the runs of the first home and of the lone machine."""
    steps = [] if options.steps == DEFAULT_STEPS else [f"steps={options.steps}"]
    with ShapedNetwork(HOMES, **LINK) as network, ThreadPoolExecutor() as threads, ExitStack() as stack:
        homes = [Machine(options.runs / f"home-{node + 1}", network.namespace(node)) for node in range(HOMES)]
        alone, (first, second, unlucky, late) = Machine(options.runs / "alone"), homes
        for machine in (alone, *homes):
            (machine.folder / "flowers").symlink_to(options.flowers)
            stack.callback(machine.kill)

        def wait_until(part: float, event: str) -> None:
            step = first.wait_for(r"step (\d+) of ", lambda step: int(step) >= part * options.steps)
            say(f"step {step}: {event}")

        first.decgan("run", "--address", network.address(0), "train", "flowers", *steps, *options.words)
        alone.decgan(
            "train", "flowers", "strategy=single", "batch_size=8", f"steps={round(MORE_STEPS * options.steps)}"
        )
        for machine in (first, alone):
            threads.submit(keep_checkpoints, machine)
        joining = "run", "--join", first.wait_for(r"--join (\S+)"), "train", "flowers"
        second.decgan(*joining)
        unlucky.decgan(*joining)
        wait_until(JOINS_AT, "the fourth home joins")
        late.decgan(*joining)
        wait_until(KILLED_AT, "the third home is killed")
        unlucky.kill()
        wait_until(RETURNS_AT, "the third home returns")
        unlucky.decgan(*joining)
        runs = [finished_run(home) for home in homes]
        return {TOGETHER: runs[0], ALONE: finished_run(alone)}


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
