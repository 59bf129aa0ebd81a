"""How do the three methods of the paper (arXiv:1910.12999) compare, against epochs and against time on a slow network?

    sudo .venv/bin/python benchmarks/paper.py --cifar FOLDER

CP-OAdam is DDP with optimistic Adam, DP-OAdam gossips on a ring, and Rand-DP-OAdam on a new random ring in every step.
Each is one line of Hydra's multirun, which this script runs as docs/sweeps.md shows it. Four workers train a WGAN-GP
of 0.13 M weights on CIFAR-10 (Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009). One machine
takes four times their steps, and so sees as many images. All methods have the recipe's learning rates, which were not
searched for each of them.

The curves show the run's own score: the Frechet distance of the workers' mean, on the features of a small classifier.
The last generator is also scored with Inception, as `support/inception.py` describes. That needs the package `timm`.

All four workers run in one network namespace, in which every packet to 127.0.0.1 is delayed by `--delay-ms`. The rate
has no limit unless `--mbit` sets one, which all workers then share. If they also have to share cores, one machine's
time is charged as if it had a worker's part of a core.

Scores and times are read from the runs' TensorBoard logs. The time leaves out the start, validations and checkpoints.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import torch
from support import inception
from support.harness import Result, WorkerFailed, make_parser, measure_all, write_report
from support.paper_report import ALONE, REAL, SHOWN_IMAGES, draw, table
from support.real_gan_report import as_text
from support.shaped_network import ShapedLoopback
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from lightning_decgan.malloc import keep_freed_memory

SWEEP = "decgan train -m experiment=cifar10_paper data.root=FOLDER"
LINES = {
    "CP-OAdam": f"{SWEEP} strategy=ddp strategy.find_unused_parameters=false",
    "DP-OAdam": f"{SWEEP} strategy=gossip_exact topology=ring",
    "Rand-DP-OAdam": f"{SWEEP} strategy=gossip_exact topology=random_ring",
}
ALONE_LINE = f"{SWEEP} strategy=single steps=16000 validate_every_steps=1600"
WORKERS, CORES = 4, os.cpu_count() or 1
TRAINING_IMAGES = 45_000  # of CIFAR-10, without those that are held back for validation


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Train a method with a seed. Return its curves, and the scores and some images of its last generator."""
    if case["method"] == REAL:
        return inception.inception_scores(inception.real_images(options.cifar), options.cifar)
    with tempfile.TemporaryDirectory() as scratch:
        sweep = (options.keep or Path(scratch)).absolute() / f"{case['method']} {case['seed']}".replace(" ", "_")
        train(case, sweep, options)
        run, pixels = read_run(sweep / "0"), inception.samples(sweep / "0" / "checkpoints" / "last.ckpt")
    if case["method"] == ALONE:
        run["seconds"] = [seconds * max(WORKERS / CORES, 1) for seconds in run["seconds"]]
    return run | inception.inception_scores(pixels, options.cifar) | {"images": as_text(pixels[:SHOWN_IMAGES].numpy())}


def train(case: Result, sweep: Path, options: argparse.Namespace) -> None:
    """Run a method's line on the slow network."""
    line = LINES.get(case["method"], ALONE_LINE).split()[1:]
    words = [word.replace("FOLDER", str(options.cifar.absolute())) for word in line]
    words += [f"seed={case['seed']}", *options.overrides, f"hydra.sweep.dir={sweep}"]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with ShapedLoopback(options.mbit, options.delay_ms) as network:
        command = network.command([sys.executable, "-m", "lightning_decgan.cli.main", *words])
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise WorkerFailed(ended.stderr[-2000:])


def read_run(folder: Path) -> Result:
    """The epochs, the seconds of training and the score of a run, before training and at each validation."""
    summary = json.loads((folder / "summary.json").read_text())
    log = EventAccumulator(str(folder / "tensorboard"), size_guidance={"scalars": 0}).Reload()
    # Lightning logs under the index of a batch, which is one less than the number of steps that are done.
    scores = {event.step + 1: event.value for event in log.Scalars(f"fidelity/{summary['features']}/frechet_distance")}
    clock = {event.step + 1: event.wall_time for event in log.Scalars("d_loss")}
    epochs_per_step = summary["images_seen"] / summary["steps"] / TRAINING_IMAGES
    return {
        "steps": [0, *scores],
        "epochs": [0.0, *(step * epochs_per_step for step in scores)],
        "seconds": [0.0, *training_seconds(clock, [*scores])],
        "scores": [summary["scores_before"]["frechet_distance"], *scores.values()],
    }


def training_seconds(clock: Mapping[int, float], validations: Sequence[int]) -> list[float]:
    """The seconds of training up to each validation.

    Between two validations, the time from the first logged step to the last gives the mean time of a step.

    Args:
        clock: the wall time at which each logged step ended. At least two must lie between any two validations.
        validations: the steps after which the run validated.
    """
    stretches = []
    for begin, end in itertools.pairwise([0, *validations]):
        first, *_, last = (step for step in clock if begin < step <= end)
        stretches.append((end - begin) * (clock[last] - clock[first]) / (last - first))
    return [*itertools.accumulate(stretches)]


def main() -> None:
    """Train and score each method, write the table and draw the chart."""
    parser = make_parser(__doc__, "paper")
    parser.add_argument("overrides", nargs="*", help="options that are added to each line, such as lr=1e-3")
    parser.add_argument("--cifar", type=Path, required=True, help="the folder with CIFAR-10")
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--methods", nargs="+", default=[*LINES, ALONE], choices=[*LINES, ALONE])
    parser.add_argument("--delay-ms", type=float, default=10.0, help="of every packet, one way")
    parser.add_argument("--mbit", type=float, help="the rate that all workers share; default: no limit")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="a new folder in which the runs are kept")
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(CORES)
    inception.network()  # if it cannot be had, fail before the training
    measure_case, same = partial(measure, options=options), ("overrides", "delay_ms", "mbit")
    cases = [{"method": method, "seed": seed} for seed in range(options.seeds) for method in options.methods]
    measure_all([{"method": REAL}, *(case for case in cases if case["method"] != ALONE)], measure_case, options, *same)
    options.resume = True
    alone = [case for case in cases if case["method"] == ALONE]
    results = measure_all(alone, measure_case, options, *same, together=CORES)
    network = f"a latency of {options.delay_ms:g} ms" + (f" and {options.mbit:g} Mbit/s in all" if options.mbit else "")
    draw(results, network, options.output / f"{options.name}.png")
    write_report(f"The workers' network has {network}.\n\n{table(results)}", options)


if __name__ == "__main__":
    main()
