"""What do several machines with several devices each learn, beside one of them and DDP? A simulation.

    python benchmarks/several_devices.py

The models, their best rates and the 3,000 steps are those of `quality.py`, and so is the method: the package's own
exchange, codec and factor on learning rates, over an imitated line of 0.15 bit for each machine, weight and step.
"Separately" is `group_devices=False`: the devices of a machine divide its line, and swap whole models with each other.
The gain is the part of the way from one machine's score to DDP's that the groups go. Lower scores are better.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor

from harness import Result, make_parser, markdown_table, mean_and_range, measure_all, write_report
from quality import HOME_BITS, measure
from quality_simulation import DDP, GOSSIP, TASKS
from quality_tasks import STEPS

ROWS = [*(("transformer", *shape) for shape in [(2, 4), (2, 8), (4, 4), (8, 8)]), ("DCGAN", 2, 4)]
"""The task, the machines, and the devices of each."""


def cases(task: str, machines: int, devices: int) -> list[Result]:
    """Return the runs of one row, in the order of its columns."""
    common = {"task": task, "rate": TASKS[task].rates["best"], "steps": STEPS}
    gossip = common | {"form": GOSSIP, "workers": machines * devices, "bits": HOME_BITS, "devices": devices}
    one, all_with_ddp = (common | {"form": DDP, "workers": each, "bits": 0} for each in (devices, machines * devices))
    return [one, gossip | {"is_grouped": False}, gossip | {"is_grouped": True}, all_with_ddp]


def table(results: Sequence[Result]) -> str:
    """Return a row for each task and shape, with the mean of the seeds and their range."""
    rows = []
    for task, machines, devices in ROWS:
        runs = ([it for it in results if case.items() <= it.items()] for case in cases(task, machines, devices))
        columns = [[run["scores"][-1][1] for run in seeds] for seeds in runs]
        one, _, grouped, ddp = (statistics.fmean(scores or [float("nan")]) for scores in columns)
        cells = (mean_and_range(scores, digits=3 if task == "transformer" else 2) for scores in columns)
        rows.append([task, f"{machines} x {devices}", *cells, f"{(one - grouped) / (one - ddp):.2f}"])
    heading = [
        "task",
        "machines x devices",
        "one machine, DDP",
        "all, separately",
        "all, in groups",
        "all, DDP",
        "gain",
    ]
    return markdown_table(heading, rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "several_devices")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--together", type=int, default=2, help="runs at a time")
    options = parser.parse_args()
    runs = {
        repr(case) + str(seed): case | {"seed": seed}
        for row in ROWS
        for case in cases(*row)
        for seed in range(options.seeds)
    }
    with ProcessPoolExecutor(options.together, multiprocessing.get_context("forkserver")) as pool:
        results = measure_all(
            [*runs.values()], lambda run: pool.submit(measure, run).result(), options, together=options.together
        )
    write_report(table(results), options)


if __name__ == "__main__":
    main()
