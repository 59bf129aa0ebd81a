"""How do the three methods of the paper (arXiv:1910.12999) compare, against epochs and against time on a slow network?

    sudo .venv/bin/python benchmarks/paper.py

CP-OAdam is DDP with optimistic Adam, DP-OAdam gossips on a ring, and Rand-DP-OAdam on a new random ring in every step.
Each is one line of Hydra's multirun, which this script runs as docs/sweeps.md shows it; it only adds the folder
of the sweep. Four workers train a small WGAN-GP on Fashion-MNIST. The score is the Frechet distance of the workers'
mean, on the features of a small classifier; lower is better.

All four workers run in one network namespace, in which every packet to 127.0.0.1 is delayed by `--delay-ms`. The rate
has no limit unless `--mbit` sets one, which all workers then share. They also share this machine's cores.

Scores and times are read from the runs' TensorBoard logs. The time leaves out the start, validations and checkpoints.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from support.harness import (
    Result,
    WorkerFailed,
    make_parser,
    markdown_table,
    mean_and_deviation,
    measure_all,
    write_report,
)
from support.shaped_network import ShapedLoopback
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

SWEEP = "decgan train -m experiment=fashion_mnist_paper"
LINES = {
    "CP-OAdam": f"{SWEEP} strategy=ddp strategy.find_unused_parameters=false",
    "DP-OAdam": f"{SWEEP} strategy=gossip_exact topology=ring",
    "Rand-DP-OAdam": f"{SWEEP} strategy=gossip_exact topology=random_ring",
}
COLORS = {"CP-OAdam": "#4878a8", "DP-OAdam": "#d9722e", "Rand-DP-OAdam": "#3d8f5f"}
TRAINING_IMAGES = 55_000  # of Fashion-MNIST, without those that are held back for validation


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Run one method's line on the slow network, and read the logs of each run in its sweep."""
    with tempfile.TemporaryDirectory() as scratch, ShapedLoopback(options.mbit, options.delay_ms) as network:
        sweep = (options.keep or Path(scratch)).absolute() / case["method"]
        words = [*LINES[case["method"]].split()[1:], *options.overrides, f"hydra.sweep.dir={sweep}"]
        command = network.command([sys.executable, "-m", "lightning_decgan.cli.main", *words])
        environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if ended.returncode:
            raise WorkerFailed(ended.stderr[-2000:])
        return {"runs": [read_run(summary.parent) for summary in sorted(sweep.glob("*/summary.json"))]}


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


def mean_curve(runs: Sequence[Result], name: str) -> list[float]:
    """The mean over the runs of a sweep, at each validation."""
    return [statistics.mean(values) for values in zip(*(run[name] for run in runs), strict=True)]


def describe_network(options: argparse.Namespace) -> str:
    """The emulated network in a few words."""
    return f"a latency of {options.delay_ms:g} ms" + (f" and {options.mbit:g} Mbit/s in all" if options.mbit else "")


def table(methods: Mapping[str, Sequence[Result]]) -> str:
    """One row for each method."""
    rows = []
    for method, runs in methods.items():
        steps, epochs, seconds = (mean_curve(runs, name)[-1] for name in ("steps", "epochs", "seconds"))
        before, after = (mean_and_deviation([run["scores"][place] for run in runs], 1) for place in (0, -1))
        times = [f"{seconds:.0f}", f"{1e3 * seconds / steps:.0f}"]
        rows.append([method, str(len(runs)), f"{epochs:.2f}", before, after, *times])
    heading = ["method", "runs", "epochs", "Frechet distance before", "after", "seconds", "a step (ms)"]
    return markdown_table(heading, rows)


def draw(methods: Mapping[str, Sequence[Result]], network: str, path: Path) -> None:
    """Draw the score against epochs and against time."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter, ScalarFormatter

    figure = Figure(figsize=(8, 3.4), layout="constrained")
    by_epochs, by_seconds = figure.subplots(1, 2, sharey=True)
    for axis, name in ((by_epochs, "epochs"), (by_seconds, "seconds")):
        for method, runs in methods.items():
            style = {"label": method, "color": COLORS[method], "marker": "o", "markersize": 3}
            axis.semilogy(mean_curve(runs, name), mean_curve(runs, "scores"), **style)
        axis.spines[["top", "right"]].set_visible(False)
    by_epochs.set(xlabel="epochs", ylabel="Frechet distance (lower is better)")
    by_seconds.set(xlabel=f"seconds of training, with {network}")
    by_epochs.yaxis.set_major_locator(LogLocator(subs=(1, 2, 3, 5)))
    by_epochs.yaxis.set_major_formatter(ScalarFormatter())
    by_epochs.yaxis.set_minor_formatter(NullFormatter())
    by_seconds.legend(frameon=False)
    figure.suptitle("A WGAN-GP on Fashion-MNIST", fontsize=11)
    figure.savefig(path, dpi=150)


def main() -> None:
    """Run the three lines, write the table and draw the chart."""
    parser = make_parser(__doc__, "paper")
    parser.add_argument("overrides", nargs="*", help="options that are added to each line, such as seed=0,1,2")
    parser.add_argument("--delay-ms", type=float, default=10.0, help="of every packet, one way")
    parser.add_argument("--mbit", type=float, help="the rate that all workers share; default: no limit")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="a new folder in which the runs are kept")
    options = parser.parse_args()
    cases = [{"method": method} for method in LINES]
    results = measure_all(cases, lambda case: measure(case, options), options, "overrides", "delay_ms", "mbit")
    if len(results) < len(cases):
        sys.exit("error: a method has failed; --resume keeps the results of the others")
    methods, network = {result["method"]: result["runs"] for result in results}, describe_network(options)
    draw(methods, network, options.output / f"{options.name}.png")
    write_report(f"The workers' network has {network}.\n\n{table(methods)}", options)


if __name__ == "__main__":
    main()
