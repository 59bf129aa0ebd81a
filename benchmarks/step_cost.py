"""How much time does the strategy add to a step, and where does it go?

    sudo .venv/bin/python benchmarks/step_cost.py --beside CHECKOUT

The GAN of `support/clothes_gan.py` trains in steps of 0.3 s, on one machine without the strategy and in four emulated
homes. The time outside `training_step` is taken by the wall clock, and as processor time of the training thread. The
wall clock also counts that thread's waits for a core, which the four machines share. The parts are processor times,
and include the strategy's hooks inside `training_step`.

CHECKOUT is the folder of another version of the package, which takes turns with this one. Its methods may have other
names, so its parts are not timed.
"""

from __future__ import annotations

import functools
import json
import os
import pkgutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule
from support.clothes_gan import Clothes
from support.harness import (
    ROOT,
    Result,
    group,
    make_parser,
    make_trainer,
    markdown_table,
    mean_and_range,
    measure_all,
    run_workers,
    write_report,
)
from support.homes import ALONE, GOSSIP, STRATEGIES, emulated_homes

MACHINES, STEP_SECONDS, SETTLING_STEPS, TIMED_STEPS = 4, 0.3, 30, 70
THIS_VERSION = "this version"
CLOCKS = {"outside the step, by the wall clock": time.perf_counter, "the same, as processor time": time.thread_time}
PARTS = {
    "watching attributes": ["strategy.introspection.step_changes:StepChanges.look"],
    "watching for reloaded weights": ["gossip.model.reloads:Reloads._with_change"],
    "the snapshot and the increments": ["engine.core:Engine.gossip"],
    "members, speeds and progress": [
        "strategy.fit_state:Run.update_members",
        *(f"engine.core:Engine.{name}" for name in ("between_batches", "begin_batch", "end_batch")),
    ],
    "the factor and the forecast": [
        f"gossip.optimizers.optimizers:Optimizers.{name}" for name in ("_prepare", "_after_step")
    ],
}
"""The methods of the package whose time each part is. A call within another counts only for its own part."""


class Stopwatch(Callback):
    """Times what lies between a module's steps after the run has settled, and some of the `PARTS`."""

    own_attributes = "_seconds", "_open", "_ended", "_batches", "milliseconds"

    def __init__(self, module: LightningModule, parts: Sequence[str]) -> None:
        self._parts, self._seconds, self._open = parts, Counter[str](), [""]
        self._ended, self._batches = dict.fromkeys(CLOCKS, 0.0), 0
        type(module).training_step = self._between(type(module).training_step)
        self.milliseconds: dict[str, float] = {}
        for part in parts:
            for place in PARTS[part]:
                owner, _, name = f"lightning_decgan.{place}".rpartition(".")
                cls = pkgutil.resolve_name(owner)
                setattr(cls, name, self._timed(part, getattr(cls, name)))

    def _between(self, training_step: Callable[..., Any]) -> Callable[..., Any]:
        seconds, ended = self._seconds, self._ended

        @functools.wraps(training_step)
        def step(*args: Any) -> None:
            seconds.update({name: clock() - ended[name] for name, clock in CLOCKS.items()})
            training_step(*args)
            ended.update({name: clock() for name, clock in CLOCKS.items()})

        return step

    def _timed(self, part: str, method: Callable[..., Any]) -> Callable[..., Any]:
        seconds, open_parts = self._seconds, self._open

        @functools.wraps(method)
        def timed(*args: Any, **kwargs: Any) -> Any:
            open_parts.append(part)
            began = time.thread_time()
            try:
                return method(*args, **kwargs)
            finally:
                taken = time.thread_time() - began
                seconds[open_parts.pop()] += taken
                seconds[open_parts[-1]] -= taken

        return timed

    def on_train_batch_end(self, *_: Any) -> None:
        self._batches += 1
        if self._batches <= SETTLING_STEPS:
            self._seconds.clear()
        elif (steps := self._batches - SETTLING_STEPS) <= TIMED_STEPS:
            self.milliseconds = {name: round(1e3 * self._seconds[name] / steps, 2) for name in (*CLOCKS, *self._parts)}


def fit(task: Clothes, form: str, parts: Sequence[str]) -> dict[str, float]:
    """Be one machine, and return its times."""
    torch.manual_seed(0)
    steps = SETTLING_STEPS + TIMED_STEPS + 2
    module = task.module(1e-3, steps)
    module.step_seconds, stopwatch = STEP_SECONDS, Stopwatch(module, parts)
    with tempfile.TemporaryDirectory() as own_disk, chdir(own_disk):
        make_trainer(STRATEGIES[form], max_steps=2 * steps, callbacks=[stopwatch]).fit(module, task.loader())
    return stopwatch.milliseconds


def mean_times(form: str, with_parts: bool) -> dict[str, float]:
    """Return the mean of all machines' times, with the version of the package that this process has imported."""
    task = Clothes(STEP_SECONDS)
    machines, homes = (MACHINES, emulated_homes(task, MACHINES)) if form == GOSSIP else (1, {})
    times = run_workers(machines, fit, task, form, [*PARTS] if with_parts else [], **homes)
    return {name: round(statistics.fmean(each[name] for each in times.values()), 2) for name in times[0]}


def measure(case: Result, checkouts: dict[str, Path]) -> Result:
    """Measure in a new interpreter, which imports the case's version."""
    arguments = case["form"], (case["form"], case["version"]) == (GOSSIP, THIS_VERSION)
    code = f"import json, step_cost; print(json.dumps(step_cost.mean_times{arguments!r}))"
    paths = os.pathsep.join(map(str, [checkouts[case["version"]], ROOT / "benchmarks"]))
    command = [sys.executable, "-P", "-c", code]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": paths}).splitlines()[-1])


def _cell(times: Sequence[float]) -> str:
    return mean_and_range(times, 1) if times else ""


def table(results: Sequence[Result]) -> str:
    """Return a column for each form and version."""
    columns = group(results, "form", "version")
    rows = [
        [name, *(_cell([run[name] for run in runs if name in run]) for runs in columns.values())]
        for name in (*CLOCKS, *PARTS)
    ]
    return markdown_table(["milliseconds a step", *map(", ".join, columns)], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "step_cost")
    parser.add_argument("--beside", type=Path, metavar="CHECKOUT", help="named after its version")
    parser.add_argument("--turns", type=int, default=2)
    options = parser.parse_args()
    checkouts = {THIS_VERSION: ROOT} | ({options.beside.name: options.beside.resolve()} if options.beside else {})
    forms = [(ALONE, THIS_VERSION), *((GOSSIP, version) for version in checkouts)]
    cases = [{"form": form, "version": name, "turn": turn} for turn in range(options.turns) for form, name in forms]
    write_report(table(measure_all(cases, lambda case: measure(case, checkouts), options)), options)


if __name__ == "__main__":
    main()
