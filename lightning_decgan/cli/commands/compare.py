"""`decgan compare`: runs a Lightning script as one machine, under DDP and with gossip, on an emulated network."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from lightning_decgan.cli.arguments import Parser, file, integer, number
from lightning_decgan.cli.comparing.goals import Wish, check_early, choose_goals
from lightning_decgan.cli.comparing.job import ALONE, Job
from lightning_decgan.cli.comparing.running import ScriptFailed, Summary, run
from lightning_decgan.cli.conf_folder import options_of, preset
from lightning_decgan.cli.pages import write_page
from lightning_decgan.cli.race import Contender, Goal, describe_network, races
from lightning_decgan.cli.results_file import RESULTS, write_results
from lightning_decgan.cli.sandbox.sandbox import Sandbox, add_flags
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.terminal import short

_MOST_GOALS = 9  # on the page; results.csv has all values
_SEED = "{seed}"


def main(argv: Sequence[str]) -> int:
    """Runs `decgan compare`. Returns 1 if a run of the script has failed."""
    arguments = _parse(argv)
    comparison = _Comparison(arguments)
    try:
        summaries = {ALONE: comparison.run_alone()}
    except ScriptFailed as failure:
        _say(f"decgan compare: error: {failure}")
        return 1
    for method in dict.fromkeys(name for name in arguments.methods if name != ALONE):
        try:
            summaries[method] = comparison.run_method(method)
        except ScriptFailed as failure:
            _say(f"decgan compare: error: {failure}")
    _report(summaries, comparison.goals, comparison.folder, shlex.join(["decgan", "compare", *argv]))
    return int(summaries.keys() != {ALONE, *arguments.methods})


class _Comparison:
    """Runs the script with each seed. The first run alone settles the goals, and the time of a step for all runs."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.folder = _claim_folder(arguments.output)
        self.goals: list[Goal] = []
        self._arguments = arguments
        self._seeds = range(1, arguments.seeds + 1)
        self._wish = Wish(arguments.score, arguments.mode, arguments.target)
        self._network: dict[str, Any] = dict(preset("network", arguments.network))
        self._network |= {key: value for key in self._network if (value := getattr(arguments, key, None)) is not None}
        self._sandbox = Sandbox(arguments.script, arguments.writable, arguments.unprotected)
        _say(*self._sandbox.notes())

    def run_alone(self) -> list[Summary]:
        first = self._run(ALONE, self._seeds[0])
        self.goals = choose_goals(self._wish, first)
        step_ms = self._network["step_ms"] = self._network["step_ms"] or first["step_ms"]
        score, better = self.goals[0].name, "higher" if self.goals[0].is_maximized else "lower"
        _say(f"a step takes {short(step_ms)} ms (--step-ms sets another time)")
        _say(f"the score is {score}, and {better} is better (--score, --mode)")
        summaries = [first, *(self._run(ALONE, seed) for seed in self._seeds[1:])]
        for summary in summaries:
            for validation in summary["validations"]:
                validation["seconds"] = round(validation["step"] * step_ms / 1e3, 3)
        if len(summaries) > 1 and len(_contender(ALONE, summaries).different_seeds(score)) == 1:
            raise UsageError(
                f"--seeds needs runs that differ, found the same {score} in all: let the script take its seed as an"
                f" argument, and write {_SEED} in the place of the number"
            )
        return summaries

    def run_method(self, method: str) -> list[Summary]:
        return [self._run(method, seed) for seed in self._seeds]

    def _run(self, method: str, seed: int) -> Summary:
        workers = 1 if method == ALONE else self._arguments.workers
        folder = self.folder / (method if seed == 1 else f"{method}-{seed}")
        job = Job(method, workers, self._arguments.steps, self._network, str(folder))
        words = [word.replace(_SEED, str(seed)) for word in self._arguments.arguments]
        return run(job, self._sandbox, words, check=None if self.goals else partial(check_early, self._wish))


def _say(*lines: str) -> None:
    print(*lines, sep="\n", file=sys.stderr, flush=True)


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = Parser(
        "compare",
        "Find out on this machine whether gossip would help a Lightning script. It runs the script as one machine, and"
        " with each method on an emulated network, and reports which reaches a logged score soonest.",
    )
    add = parser.add_argument
    networks, methods = [name for name in options_of("network") if name != "none"], options_of("strategy")
    add("--workers", type=integer(2, 64), default=4, metavar="N", help="the machines to emulate (default: 4)")
    add("--network", choices=networks, default="home", help="their network (default: home)")
    add("--mbit", type=number(positive=True), help="each machine's uplink (default: that network's)")
    add("--latency-ms", type=number(), metavar="MS", help="the one-way latency (default: that network's)")
    add("--step-ms", type=number(positive=True), metavar="MS", help="a step on your machines (default: measured here)")
    add("--steps", type=integer(10, 10**9), default=500, metavar="N", help="the most batches of a run (default: 500)")
    text = f"the runs of each method; {_SEED} among the script's arguments stands for 1, 2, ... (default: 1)"
    add("--seeds", type=integer(1, 100), default=1, metavar="N", help=text)
    add("--methods", type=_listed(methods), default=["ddp", "gossip"], metavar="A,B", help=f"of {', '.join(methods)}")
    text = "the logged value to compare by (default: one that a callback monitors, or the first of a validation)"
    add("--score", metavar="NAME", help=text)
    add("--mode", choices=["min", "max"], help="which way the score is better (default: as the script says)")
    add("--target", type=float, metavar="SCORE", help="the score to reach (default: the best that two methods reach)")
    add("-o", "--output", type=file, metavar="FOLDER", help="a new folder (default: comparisons/DATE/TIME)")
    add_flags(parser)
    add("script", type=Path, metavar="SCRIPT", help="a Python file that calls Trainer.fit")
    add("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENTS", help="they go to the script")
    arguments: argparse.Namespace = parser.parse_args(argv)
    if not arguments.script.is_file():
        raise UsageError(f"SCRIPT must be a Python file, found no {arguments.script}")
    # Without torch's hook the script would train as it always does.
    is_hooked = "lightning_decgan" in metadata.entry_points(group="torch.backends").names
    if not is_hooked or os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD") == "0":
        raise UsageError("the package must be installed with pip, and TORCH_DEVICE_BACKEND_AUTOLOAD must not be 0")
    return arguments


def _listed(valid: Sequence[str]) -> Any:
    def parse(text: str) -> list[str]:
        if not {*text.split(",")} <= {*valid}:
            raise argparse.ArgumentTypeError(f"must be some of {', '.join(valid)} with commas between, found {text}")
        return text.split(",")

    return parse


def _claim_folder(output: Path | None) -> Path:
    folder = (output or Path(f"comparisons/{datetime.now():%Y-%m-%d/%H-%M-%S}")).resolve()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"--output must be a new or empty folder, found something in {folder}")
    return folder


def _contender(method: str, summaries: Sequence[Summary]) -> Contender:
    return Contender(method, method, describe_network(summaries[0]), [each["validations"] for each in summaries])


def _report(summaries: Mapping[str, Sequence[Summary]], goals: Sequence[Goal], folder: Path, command: str) -> None:
    contenders = [_contender(method, its) for method, its in summaries.items()]
    by_score = races(contenders, goals[0])
    write_page(
        Path(__file__).with_name("compare.html"),
        folder / "report.html",
        races=by_score,
        others=[race for goal in goals[1:_MOST_GOALS] for race in races(contenders, goal)],
        extras={method: its[0]["extras"] for method, its in summaries.items() if its[0]["extras"]},
        command=command,
    )
    jobs = (
        ({"strategy": contender.name, "seed": seed, "emulated": contender.network}, validations)
        for contender in contenders
        for seed, validations in enumerate(contender.seeds, start=1)
    )
    write_results(jobs, folder / RESULTS)
    for race in by_score:
        print(*filter(None, [race.verdict]), *race.lines(), sep="\n")
    print(f"results:    {folder / RESULTS}", f"report:     {folder / 'report.html'}", sep="\n")
