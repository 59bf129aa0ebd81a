"""How soon do machines on a slow line learn, beside one machine, DDP and the other baselines?

    python benchmarks/learning.py --cifar FOLDER

Every run is `decgan train experiment=cifar10`, or `decgan compare` of a script in `support/`, on an emulated network.
A line is given in the bits that it carries for each weight and step. Times are whole: they end with the mean of all
workers. Every machine has the same batch size, and gossip has its defaults unless a row says otherwise.

speed-up   The GAN with SOAP on 4 and 16 machines. DDP's network is infinitely fast. The target is the worst last score
           of one machine, DDP and gossip.
baselines  The same GAN on four machines. Each method tries two rates on the faster line, and keeps the one with which
           its first seed has the better score after `_CHOSEN_AT_SECONDS`. The target is the worse of gossip's last
           score and that of its best rival.
adam       Two GANs with Adam, after as many steps as one machine.
worth      A fine-tuning with slow momentum, whose learning rate falls to zero. Machines are worth 2 if one machine
           needs twice their time for the same loss, in a run that is planned for that length.
"""

from __future__ import annotations

import argparse
import math
import statistics
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from support.curves import score_after, seconds_to, smoothed
from support.harness import Result, group, make_parser, markdown_table, mean_and_range, measure_all, write_report
from support.learning_runs import DDP, GOSSIP, SINGLE, TASKS, measure

SLOW, FAST, GAN, RATE = 0.15, 5.0, "GAN with SOAP", 1e-3
_CHOSEN_AT_SECONDS = 600


class Entrant(NamedTuple):
    """A method in the race: the rate that it tries beside DDP's, and its steps on each line.

    A method that the line slows down needs few steps to lose.
    """

    other_rate: float
    slow_steps: int
    fast_steps: int


ENTRANTS = {
    GOSSIP: Entrant(2 * RATE, 1500, 1000),
    SINGLE: Entrant(RATE / 2, 5000, 5000),
    "local_sgd": Entrant(2 * RATE, 1500, 1000),
    "diloco": Entrant(RATE / 4, 1500, 1000),  # its momentum lengthens the steps
    "ddp_powersgd": Entrant(RATE / 2, 50, 500),
    "ddp_fp16": Entrant(2 * RATE, 50, 250),
    "gossip_textbook": Entrant(2 * RATE, 50, 250),
    DDP: Entrant(2 * RATE, 50, 250),
}
INTERVALS = {SLOW: 250, FAST: 25}
"""The steps between two means of local SGD and DiLoCo. A mean takes as long as 175 steps, or 5 on the faster line."""

Run = Callable[[Sequence[Result]], list[Result]]
"""Returns the results of some cases. It measures those that are missing, or with `--stored` leaves them out."""


def case(
    task: str, method: str, workers: int, steps: int, rate: float, seed: int, bits: float = SLOW, options: str = ""
) -> Result:
    """Return what tells a run from the others."""
    return locals()


def gan(method: str, seed: int, workers: int = 4, rate: float = RATE, bits: float = SLOW, steps: int = 0) -> Result:
    """Return a run of the GAN with SOAP. By default it is as long as in the race of the baselines."""
    if method == SINGLE:
        return case(GAN, method, 1, ENTRANTS[SINGLE].slow_steps, rate, seed, options="validate_every_steps=500")
    options = f"strategy.every={INTERVALS[bits]}" if method in ("local_sgd", "diloco") else ""
    steps = steps or (ENTRANTS[method].slow_steps if bits == SLOW else ENTRANTS[method].fast_steps)
    return case(GAN, method, workers, steps, rate, seed, bits, options)


def speed_up(run: Run) -> str:
    """Return the table of gossip's speed-up beside DDP's."""
    rows = []
    # DDP's run of sixteen is shorter, to save computing. Its last score may then be the target.
    for workers, ddp_steps, gossip_steps, seeds in ((4, 1500, 1500, (1, 2, 3)), (16, 750, 1000, (1, 2))):
        lengths = {SINGLE: 0, DDP: ddp_steps, GOSSIP: gossip_steps}
        found = []
        for seed in seeds:
            if len(results := run([gan(each, seed, workers, steps=lengths[each]) for each in lengths])) < 3:
                continue
            single, ddp, gossip = (smoothed(result["curve"]) for result in results)
            ddp = [[steps, steps * TASKS[GAN].step_ms / 1e3, score] for steps, _, score in ddp]
            target = max(curve[-1][2] for curve in (single, ddp, gossip))
            of_gossip, of_ddp = (seconds_to(target, single) / seconds_to(target, curve) for curve in (gossip, ddp))
            found.append([gossip[-1][2], ddp[-1][2], of_gossip, of_ddp, of_gossip / of_ddp])
        if found:
            rows.append([str(workers), str(len(found)), str(gossip[-1][0])])
            rows[-1] += map(mean_and_range, zip(*found, strict=True), (1, 1, 2, 2, 2))
    heading = ["machines", "seeds", "steps", "score: gossip", "DDP", "speed-up: gossip", "DDP", "gossip's share of it"]
    return markdown_table(heading, rows)


def best_rates(run: Run) -> dict[str, float]:
    """Return each method's better rate."""
    trials = [
        gan(method, 1, rate=rate, bits=FAST) for method, each in ENTRANTS.items() for rate in (RATE, each.other_rate)
    ]
    return {
        method: min(results, key=lambda result: score_after(_CHOSEN_AT_SECONDS, result["curve"]))["rate"]
        for method, results in group(run(trials), "method").items()
    }


def baselines(run: Run) -> str:
    """Return the table of all methods' times to one score, on both lines."""
    rates, rows = best_rates(run), []
    for bits in (SLOW, FAST):
        results = run([gan(method, seed, rate=rate, bits=bits) for method, rate in rates.items() for seed in (1, 2)])
        rows += _race(bits, group(results, "method"))
    heading = ["bits", "method", "rate", "steps", "last score", "after (s)", "target", "reached after (s)"]
    return markdown_table([*heading, "times gossip's time"], rows)


def _race(bits: float, runs: dict[str, list[Result]]) -> list[list[str]]:
    curves = {method: smoothed(np.mean([each["curve"] for each in runs[method]], axis=0).tolist()) for method in runs}
    target = max(curves[GOSSIP][-1][2], min(curve[-1][2] for method, curve in curves.items() if method != GOSSIP))
    gossip_seconds, rows = seconds_to(target, curves[GOSSIP]), []
    for method, curve in curves.items():
        (steps, whole_seconds, _), seconds = curve[-1], seconds_to(target, curve)
        reached = [f"{seconds:,.0f}", f"{seconds / gossip_seconds:.2f}"]
        if seconds == math.inf:
            reached = ["not reached", f"over {whole_seconds / gossip_seconds:.1f}"]
        score = mean_and_range([each["curve"][-1][2] for each in runs[method]], 1)
        rows.append([f"{bits:g}", method, f"{runs[method][0]['rate']:g}", f"{steps:.0f}", score])
        rows[-1] += [f"{whole_seconds:,.0f}", f"{target:.1f}", *reached]
    return rows


def adam(run: Run) -> str:
    """Return the table of the GANs with Adam. A score is the mean of a run's last third."""
    rows = []
    for task, steps, rate in (("GAN with Adam", 1000, 1e-3), ("tutorial's GAN", 3000, 2e-4)):
        for method, workers in ((SINGLE, 1), (GOSSIP, 2), (GOSSIP, 4)):
            if not (results := run([case(task, method, workers, steps, rate, seed) for seed in (1, 2, 3)])):
                continue
            late = [[score for at, _, score in each["curve"] if at > 2 * steps / 3] for each in results]
            score = mean_and_range([*map(statistics.fmean, late)], 1)
            rows.append([task, f"{rate:g}", method, str(workers), score])
    return markdown_table(["task", "rate", "method", "machines", "score"], rows)


def worth(run: Run) -> str:
    """Return the table of what machines are worth."""
    task, steps, rate, lengths = "fine-tuning", 800, 3e-3, (1, 2)  # one machine trains that many times as long
    losses = [each["curve"][-1][2] for each in run([case(task, SINGLE, 1, n * steps, rate, 1) for n in lengths])]
    heading = ["task", "method", "machines", "bits", "loss", "worth in steps", "in whole time"]
    if len(losses) < len(lengths):
        return markdown_table(heading, [])
    rows = [[task, SINGLE, "1", "", f"{loss:.3f}", str(n), str(n)] for n, loss in zip(lengths, losses, strict=True)]
    for result in run([case(task, method, 2, steps, rate, 1) for method in (GOSSIP, DDP)]):
        _, seconds, loss = result["curve"][-1]
        in_steps = math.exp(np.interp(-loss, np.negative(losses), np.log(lengths)))
        bound = "under " if loss > losses[0] else "over " if loss < losses[-1] else ""
        in_time = in_steps * steps * TASKS[task].step_ms / 1e3 / seconds
        method = "gossip with slow momentum" if result["method"] == GOSSIP else DDP
        rows.append([task, method, "2", f"{SLOW:g}", f"{loss:.3f}", f"{bound}{in_steps:.2f}", f"{bound}{in_time:.2f}"])
    return markdown_table(heading, rows)


STUDIES = {"speed-up": speed_up, "baselines": baselines, "adam": adam, "worth": worth}


def runner(options: argparse.Namespace) -> Run:
    """Return a `Run` that keeps all results in one file, so that studies share their runs."""

    def run(cases: Sequence[Result]) -> list[Result]:
        wanted = [] if options.stored else cases
        results = measure_all(wanted, partial(measure, cifar=options.cifar), options, together=options.together)
        options.resume = True
        found = [result for each in cases for result in results if each.items() <= result.items()]
        if len(found) < len(wanted):
            raise SystemExit("a run has failed; --resume tries it again")
        return found

    return run


def main() -> None:
    """Measure, and write the tables."""
    parser = make_parser(__doc__, "learning")
    parser.add_argument("--cifar", type=Path, required=True, help="the folder with CIFAR-10")
    parser.add_argument("--studies", nargs="+", choices=STUDIES, default=[*STUDIES])
    parser.add_argument("--together", type=int, default=1, help="runs at a time; their times are emulated")
    parser.add_argument("--stored", action="store_true", help="with --resume: only write the rows that have their runs")
    options = parser.parse_args()
    run = runner(options)
    write_report("\n\n".join(f"## {name}\n\n{STUDIES[name](run)}" for name in options.studies), options)


if __name__ == "__main__":
    main()
