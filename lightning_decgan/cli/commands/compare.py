"""`decgan compare`: runs a Lightning script as one machine, under DDP and with gossip, on an emulated network."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from lightning_decgan.cli.arguments import Parser, file, integer, number
from lightning_decgan.cli.comparing.job import ALONE, Job
from lightning_decgan.cli.conf_folder import options_of, preset
from lightning_decgan.cli.pages import write_page
from lightning_decgan.cli.race import Contender, Goal, describe_network, races
from lightning_decgan.cli.results_file import RESULTS, read_summary, write_results
from lightning_decgan.utils.errors import UsageError

_NEWS_SECONDS = 15
_MOST_GOALS = 9  # on the page; results.csv has all values
_SHOWN_LINES = 20  # of the output of a script that has failed

Summary = dict[str, Any]


class _Failed(Exception):
    """A run of the script has ended with an error."""


def main(argv: Sequence[str]) -> int:
    """Runs `decgan compare`. Returns 1 if a run of the script has failed."""
    arguments = _parse(argv)
    folder = _claim_folder(arguments.output)
    network: dict[str, Any] = dict(preset("network", arguments.network))
    network |= {key: value for key in network if (value := getattr(arguments, key, None)) is not None}
    command = [sys.executable, str(arguments.script), *arguments.arguments]
    began, summaries, goals = time.time(), {}, []
    for method in dict.fromkeys([ALONE, *arguments.methods]):
        workers = 1 if method == ALONE else arguments.workers
        job = Job(method, workers, arguments.steps, network, str(folder / method), began)
        try:
            summaries[method] = _run(job, command)
        except _Failed as failure:
            print(f"decgan compare: error: {failure}", file=sys.stderr)
            if method == ALONE:
                return 1
            continue
        if method == ALONE:
            network["step_ms"] = _settle_step(summaries[ALONE], network["step_ms"])
            goals = _choose_goals(arguments, summaries[ALONE])
            better = "higher" if goals[0].is_maximized else "lower"
            print(f"a step takes {network['step_ms']:.3g} ms (--step-ms sets another time)", file=sys.stderr)
            print(f"the score is {goals[0].name}, and {better} is better (--score, --mode)", file=sys.stderr)
    _report(summaries, goals, folder, shlex.join(["decgan", "compare", *argv]))
    return int(summaries.keys() != {ALONE, *arguments.methods})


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
    add("--methods", type=_listed(methods), default=["ddp", "gossip"], metavar="A,B", help=f"of {', '.join(methods)}")
    text = "the logged value to compare by (default: one that a callback monitors, or the first of a validation)"
    add("--score", metavar="NAME", help=text)
    add("--mode", choices=["min", "max"], help="which way the score is better (default: the way it goes in training)")
    add("--target", type=float, metavar="SCORE", help="the score to reach (default: the best that two methods reach)")
    add("-o", "--output", type=file, metavar="FOLDER", help="a new folder (default: comparisons/DATE/TIME)")
    add("script", type=Path, metavar="SCRIPT", help="a Python file that calls Trainer.fit")
    add("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENTS", help="they go to the script")
    arguments: argparse.Namespace = parser.parse_args(argv)
    if not arguments.script.is_file():
        raise UsageError(f"SCRIPT must be a Python file, found no {arguments.script}")
    # Without torch's hook the script would run as it always does, and write over the user's files.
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
    folder = (output or Path(f"comparisons/{datetime.now():%Y-%m-%d/%H-%M-%S}")).absolute()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"--output must be a new or empty folder, found something in {folder}")
    return folder


def _run(job: Job, command: Sequence[str]) -> Summary:
    """Run the script to the end of its first `fit`, and return the job's summary."""
    folder = Path(job.folder)
    folder.mkdir(parents=True)
    log = folder / "output.log"
    print(f"{job.method}: {job.workers} worker{'s' * (job.workers > 1)}; output in {log}", file=sys.stderr, flush=True)
    environment = os.environ | job.variables() | {"WANDB_MODE": "disabled"}
    with log.open("wb") as output:
        script = psutil.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        code = _wait(script, job)
    finally:
        _end(script)
    summary = read_summary(folder)
    if job.refusal_file.is_file():
        raise UsageError(f"the script cannot be compared, because {job.refusal_file.read_text(encoding='utf-8')}")
    if summary.get("status") == "finished":
        return summary
    if code == 0 and not summary:
        raise UsageError(f"SCRIPT must call fit of a Lightning Trainer, found that {command[1]} has ended without")
    last_lines = log.read_text(errors="replace").splitlines()[-_SHOWN_LINES:]
    raise _Failed("\n".join([f"the script has failed with {job.method}; {log} ends with:", *last_lines]))


def _wait(script: psutil.Popen, job: Job) -> int:
    """Wait for the script, and say from time to time how far it is."""
    while True:
        with suppress(psutil.TimeoutExpired):
            return int(script.wait(_NEWS_SECONDS) or 0)
        steps = read_summary(Path(job.folder)).get("steps") or 0
        print(f"{job.method}: step {steps} of at most {job.steps}", file=sys.stderr, flush=True)


def _end(script: psutil.Popen) -> None:
    """End a script that still runs, with its workers."""
    with suppress(psutil.NoSuchProcess):
        for process in (*script.children(recursive=True), script):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _settle_step(alone: Summary, step_ms: float | None) -> float:
    """Return the time of a step, and give the summary of one machine the times that follow from it."""
    step_ms = step_ms or alone["step_ms"]
    for validation in alone["validations"]:
        validation["seconds"] = round(validation["step"] * step_ms / 1e3, 3)
    return step_ms


def _choose_goals(arguments: argparse.Namespace, alone: Summary) -> list[Goal]:
    """Return a goal for each logged value. The first is the score: the one that is named, monitored, or validated."""
    logged = [*dict.fromkeys(name for validation in alone["validations"] for name in validation["values"])]
    if not logged:
        raise UsageError("the script must log a value with self.log, such as a validation loss, found none")
    if arguments.score not in (None, *logged):
        raise UsageError(f"--score must be one of the logged values, {', '.join(logged)}; found {arguments.score}")
    names = dict.fromkeys(name for name in (arguments.score, *alone["monitors"], *logged) if name in logged)
    score, *others = (Goal(name, _mode(name, alone) == "max") for name in names)
    if arguments.mode is not None:
        score = score._replace(is_maximized=arguments.mode == "max")
    return [score._replace(target=arguments.target), *others]


def _mode(name: str, alone: Summary) -> str:
    """Return which way a value is better: as a callback says, or else the way that one machine has moved it."""
    values = [value for each in alone["validations"] if (value := each["values"].get(name)) is not None]
    return str(alone["monitors"].get(name, "max" if values and values[-1] > values[0] else "min"))


def _report(summaries: Mapping[str, Summary], goals: Sequence[Goal], folder: Path, command: str) -> None:
    network = describe_network(summaries[ALONE])
    contenders = [Contender(name, name, network, [summary["validations"]]) for name, summary in summaries.items()]
    by_score = races(contenders, goals[0])
    by_others = [race for goal in goals[1:_MOST_GOALS] for race in races(contenders, goal)]
    extras = {name: summary["extras"] for name, summary in summaries.items() if summary["extras"]}
    write_page(
        Path(__file__).with_name("compare.html"),
        folder / "report.html",
        races=by_score,
        others=by_others,
        extras=extras,
        command=command,
    )
    jobs = (({"strategy": name, "emulated": network}, summary["validations"]) for name, summary in summaries.items())
    write_results(jobs, folder / RESULTS)
    for race in by_score:
        print(*filter(None, [race.verdict]), *race.lines(), sep="\n")
    print(f"results:    {folder / RESULTS}", f"report:     {folder / 'report.html'}", sep="\n")
