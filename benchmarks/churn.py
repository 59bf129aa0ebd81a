"""What happens to a run whose workers come and go all the time?

    python benchmarks/churn.py --minutes 10 --seeds 10
    python benchmarks/churn.py --minutes 2 --seeds 2 --machines 4    # so few that the processors keep up
    python benchmarks/churn.py --parameters 20000 --step-seconds 0.4 --at-once 5    # five seeds side by side, not timed

Machines on a network, each with one worker of a run that others can join. All begin. Every five seconds a worker is
killed, frozen, sent away, or comes back; or the network is split, the way between two is cut, or all heals.
For every seed must hold: nobody hangs or crashes; all who are there in the end have the same step and the same model.
With `--pace equal` all meet for each validation. Between two, if nobody comes or goes, their mean must then move by the
mean of their own steps and nothing else.
A step may have the end of an epoch in it, but no validation. The picture shows who was there. Needs root, for the
network.

All machines share this one's processors. The thread that trains has them first, as it would have a core of its own.
"On processors of its own" is a step less the time in which it waited for one all the same. If this is a virtual
machine, its host takes time away as well: a step is "left alone" if that was one tick of 10 ms at most.
"""

from __future__ import annotations

import gc
import itertools
import json
import math
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import torch
from harness import Result, invite, make_parser, make_trainer, markdown_table, measure_all, start_process, write_report
from lightning.pytorch import Callback, LightningModule, Trainer
from shaped_network import ShapedNetwork
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.launch.invitation import JOINS_AGAIN

CALM_STEPS, QUIET_STEPS = 200, 150  # after the last event; then nothing is learned any more
BETWEEN_SECONDS = 5.0
EPOCH_STEPS, VALIDATED_EPOCHS, CYCLE_EPOCHS = 25, 4, 12  # if all are there; so many of every so many
TIMEOUT_SECONDS = 4.0  # after which a silent worker is evicted
STALL_SECONDS = 45.0  # a run hangs if its step does not change for this long
PORT, RATE = 7117, 0.1
_JOINS = 3  # to come back is so many times as likely as to leave, so that most machines are there
HAS_LEFT, COMES_BACK = (0, -signal.SIGTERM, 128 + signal.SIGTERM), (-signal.SIGKILL, JOINS_AGAIN)  # exit codes


class Walk(LightningModule):
    """Learns nothing: its parameters walk at random, and stand still at the end."""

    def __init__(self, steps: int, parameters: int, step_seconds: float, machines: int) -> None:
        super().__init__()
        self.steps, self.step_seconds, self.machines = steps, step_seconds, machines
        self.x = torch.nn.Parameter(torch.randn(parameters))
        self._gradient = torch.zeros(parameters)
        self.walked = 0.0  # by how much this worker's own steps have moved the mean of its parameters

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        time.sleep(self.step_seconds)  # as if an accelerator were busy
        return torch.zeros(())

    def backward(self, loss: Tensor) -> None:  # type: ignore[override]
        """Use the gradient's memory again, as an accelerator does: fresh pages of the host can take 30 ms and more."""
        self._gradient[:1000] = torch.randn(1000) * (self.global_step < self.steps - QUIET_STEPS)
        self.x.grad = self._gradient
        self.walked -= RATE * self._gradient[:1000].double().sum().item() / len(self.x)

    def on_train_batch_end(self, *_: Any) -> None:
        """In the storm, validate after some epochs only: after the others, workers must agree without a meeting."""
        is_calm = self.global_step > self.steps - CALM_STEPS - QUIET_STEPS
        is_validated = is_calm or self.current_epoch % CYCLE_EPOCHS < VALIDATED_EPOCHS
        self.trainer.check_val_every_n_epoch = 1 if is_validated else sys.maxsize

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("size", self.x.square().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=RATE)

    def train_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(torch.zeros(EPOCH_STEPS * self.machines)))

    def val_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(torch.zeros(8)))


class Diary(Callback):
    """Writes a line for each batch and validation: what happened, when, where the run stands and with whom."""

    def __init__(self, file: Path) -> None:
        self._file = file.open("a", buffering=1)
        # The time before the first connection, in a list because a newcomer takes over plain numbers from others.
        self._began = [time.time()]

    def _write(self, trainer: Trainer, what: str, **more: Any) -> None:
        line = {"what": what, "time": time.time(), "step": trainer.global_step, "workers": trainer.world_size, **more}
        waited = Path("/proc/thread-self/schedstat").read_text().split()[1]  # for a processor, in nanoseconds
        line["waited"] = float(waited) / 1e9
        line["stolen"] = int(Path("/proc/stat").read_text().split()[8])  # ticks, of all processors
        self._file.write(json.dumps(line) + "\n")

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        began = self._began.pop() if self._began else None  # it has joined, and gossips, after its first batch
        self._write(trainer, "batch", worker=[os.getpid(), count_events(trainer, "joined")], began=began)

    def on_validation_end(self, trainer: Trainer, module: Walk) -> None:  # type: ignore[override]
        if not trainer.sanity_checking:
            members = [os.getpid(), count_events(trainer, "joined", "worker_joined", "worker_left", "worker_lost")]
            mean = module.x.double().mean().item()  # of the average of all workers
            self._write(trainer, "validation", mean=mean, walked=module.walked, members=members)

    def on_train_epoch_end(self, trainer: Trainer, module: Walk) -> None:  # type: ignore[override]
        if trainer.global_step >= module.steps:  # not earlier: with a large model it would be the longest step
            self._own_mean = module.x.double().mean().item()

    def on_train_end(self, trainer: Trainer, module: LightningModule) -> None:
        self._write(trainer, "end", own_mean=self._own_mean, epoch=trainer.current_epoch)


def count_events(trainer: Trainer, *kinds: str) -> int:
    """How many events of these kinds this worker has seen."""
    return sum(event.kind in kinds for event in trainer.strategy.events)  # type: ignore[attr-defined]


def set_niceness(niceness: int) -> None:
    """Of all threads of this process."""
    for thread in os.listdir("/proc/self/task"):
        with suppress(ProcessLookupError):  # it has ended
            os.setpriority(os.PRIO_PROCESS, int(thread), niceness)


class GoesFirst(Callback):
    """As on a machine of its own, no thread that trains waits for one that gossips, or for a worker that joins."""

    def on_train_start(self, *_: Any) -> None:
        set_niceness(0)
        # Also before the emulated network, which a real machine does not compute. New threads do not inherit it.
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(60))


@contextmanager
def processors_awake() -> Iterator[None]:
    """Within the block no processor sleeps: the host of a virtual machine may take long to give it back."""
    loop = "chrt", "--idle", "0", "sh", "-c", "while kill -0 $PPID; do :; done"  # gives way to all; ends with us
    processes = [subprocess.Popen(["taskset", "-c", str(core), *loop]) for core in os.sched_getaffinity(0)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def work(diary: Path, address: str, may_begin: bool, is_timed: bool, pace: Any, steps: int, *settings: Any) -> None:
    """One worker's life."""
    if is_timed:
        set_niceness(10)  # until it takes part
    else:
        gc.freeze()  # or a collection would copy all that this process shares with the fork server
    invite(diary.with_name(f"notes-{diary.name}"), address, PORT, may_begin)
    strategy = DecentralizedGossipStrategy(timeout=timedelta(seconds=TIMEOUT_SECONDS), pace=pace)
    callbacks = [Diary(diary), *([GoesFirst()] if is_timed else [])]
    make_trainer(strategy, max_steps=steps, max_epochs=-1, callbacks=callbacks).fit(Walk(steps, *settings))


class Machines:
    """Machines on a network, and what is done to them; `settings` are the last arguments of `work`."""

    def __init__(self, count: int, network: ShapedNetwork, folder: Path, settings: Sequence[Any]) -> None:
        self._all, self._network, self._folder, self._settings = range(count), network, folder, settings
        self.processes: dict[int, Any] = {}
        self.events: list[tuple[float, str, int]] = []
        self.crashes: list[str] = []
        self.silences: list[float] = []  # moments at which somebody was frozen, or a way was cut
        self._apart: list[int] = []
        self._frozen: dict[int, float] = {}  # machine: until when

    def start(self, machine: int) -> None:
        """Start a worker, which finds the others by the first machine, or by those that it has known."""
        if machine in self.processes and self.processes[machine].exitcode not in (*HAS_LEFT, *COMES_BACK):
            self.crashes.append(f"a worker of machine {machine} ended with {self.processes[machine].exitcode}")
        arguments = (self._folder / f"diary-{machine}", self._network.address(0), machine == 0, *self._settings)
        self.processes[machine] = start_process(work, arguments, self._network.namespace(machine))

    def happen(self, draw: random.Random) -> str:
        """Do something to the run, of which at least two workers stay."""
        there = [m for m, process in self.processes.items() if process.is_alive() and m not in self._frozen]
        choices = ["join"] * _JOINS * (len(self._all) - len(there) - len(self._frozen))
        training = [m for m in there if self._trains(m)]  # others have yet to enter
        if len(training) > 2:
            choices += ["kill", "freeze briefly", "freeze", "leave"]
        choices += ["heal"] if self._apart else ["cut off", "cut a way", "split"] if len(training) > 2 else []
        if not choices:
            return "nothing"
        what, machine = draw.choice(choices), draw.choice(training or there)
        if what == "join":
            machine = draw.choice([m for m in self._all if m not in there and m not in self._frozen])
            self.start(machine)
        elif what == "kill":
            os.kill(self.processes[machine].pid, signal.SIGKILL)
        elif what == "leave":
            os.kill(self.processes[machine].pid, signal.SIGTERM)
        elif what.startswith("freeze"):
            os.kill(self.processes[machine].pid, signal.SIGSTOP)
            self._frozen[machine] = time.perf_counter() + (1.0 if "briefly" in what else 2.5 * TIMEOUT_SECONDS)
        else:
            self._apart = (
                [] if what == "heal" else draw.sample(self._all, len(self._all) // 2) if what == "split" else [machine]
            )
            if what == "cut a way":
                self._network.cut([(machine, draw.choice([other for other in training if other != machine]))])
            else:
                self._network.split(self._apart)
        self.events.append((time.time(), what, machine))
        return f"{what} {machine}"

    def _trains(self, machine: int) -> bool:
        diary = self._folder / f"diary-{machine}"
        return diary.exists() and time.time() - diary.stat().st_mtime < BETWEEN_SECONDS / 2

    def look_after(self, restart: bool = True) -> None:
        """Thaw who has been frozen for long enough, and start again who has died, as `decgan run` does."""
        if self._frozen or self._apart:
            self.silences.append(time.time())
        for machine, until in list(self._frozen.items()):
            if time.perf_counter() > until:
                os.kill(self.processes[machine].pid, signal.SIGCONT)
                del self._frozen[machine]
        for machine, process in list(self.processes.items()):
            if restart and not process.is_alive() and process.exitcode not in HAS_LEFT:
                self.start(machine)

    def calm(self) -> None:
        """Let everything be well again."""
        self._network.split()
        for machine in self._frozen:
            self._frozen[machine] = 0.0


def read(folder: Path) -> dict[int, list[dict[str, Any]]]:
    """The diaries, by machine, of those who have trained."""
    files = sorted(file for file in folder.glob("diary-*") if file.stat().st_size)
    return {
        int(file.name.split("-")[1]): [json.loads(line) for line in file.read_text().splitlines()] for file in files
    }


def measure(case: Result) -> Result:
    """One seed."""
    draw, stormy_steps = random.Random(case["seed"]), int(case["minutes"] * 60 / case["step_seconds"])
    steps = stormy_steps + CALM_STEPS + QUIET_STEPS
    settings = case["at_once"] == 1, case["pace"], steps, case["parameters"], case["step_seconds"], case["machines"]
    with tempfile.TemporaryDirectory() as name, ShapedNetwork(case["machines"], case["mbit"], 1) as network:
        folder, machines = Path(name), Machines(case["machines"], network, Path(name), settings)
        for machine in range(case["machines"]):
            machines.start(machine)
        next_event, is_calm, until = 0.0, False, time.perf_counter() + 2.5 * steps * case["step_seconds"] + 120
        furthest, moved = -1, time.perf_counter()
        while any(process.is_alive() for process in machines.processes.values()) and time.perf_counter() < until:
            time.sleep(0.1)
            ends = read_ends(folder)
            at = max((lines[-1]["step"] for lines in ends), default=0)
            if at != furthest:
                furthest, moved = at, time.perf_counter()
            elif time.perf_counter() - moved > STALL_SECONDS and at:
                break
            if len(ends) < case["machines"]:  # some have yet to begin
                next_event = time.perf_counter() + BETWEEN_SECONDS
            elif at < stormy_steps and not is_calm:  # the step goes back when a side that is ahead joins the other
                machines.look_after()
                if time.perf_counter() > next_event:
                    next_event += BETWEEN_SECONDS
                    print(f"seed {case['seed']}, step {at}: {machines.happen(draw)}", flush=True)
            else:
                if not is_calm:
                    machines.calm()
                is_calm = True
                machines.look_after(restart=at < steps - QUIET_STEPS)
        hung = [machine for machine, process in machines.processes.items() if process.is_alive()]
        for process in machines.processes.values():
            process.kill()
        diaries = read(folder)
        result = judge(diaries, machines.events, hung, steps, case["pace"]) | {"joins": time_joins(diaries, machines)}
        result["broken"] += machines.crashes
        return result


def read_ends(folder: Path) -> list[list[dict[str, Any]]]:
    """The last line of each diary."""
    found = []
    for file in folder.glob("diary-*"):
        with file.open("rb") as content:
            content.seek(max(0, file.stat().st_size - 4000))
            lines = content.read().decode().splitlines()
        if len(lines) > 1:
            found.append([json.loads(lines[-2])])
    return found


def judge(
    diaries: dict[int, list[dict[str, Any]]],
    events: list[tuple[float, str, int]],
    hung: list[int],
    steps: int,
    pace: str,
) -> Result:
    """What did not hold, and figures."""
    broken = [f"machines {hung} hang"] if hung else []
    ends = [lines[-1] for lines in diaries.values() if lines[-1]["what"] == "end"]
    means = [end["own_mean"] for end in ends] or [math.nan]
    # Sparse messages have not carried all differences yet.
    if {end["step"] for end in ends} != {steps} or not max(means) - min(means) < 3e-5:
        broken.append(f"the workers do not agree at the end: {[(end['step'], end['own_mean']) for end in ends]}")
    if len(epochs := {end["epoch"] for end in ends}) > 1:
        broken.append(f"the workers end in different epochs: {sorted(epochs)}")
    errors = errors_of_the_mean(diaries) if pace == "equal" else []
    if not errors and pace == "equal":
        broken.append("the mean was not checked: between all validations somebody came or went")
    elif not max(errors, default=0.0) < 1e-6:
        broken.append(f"the mean moved by {max(errors):.1e} beside the workers' own steps")
    longest: dict[str, list[tuple[float, float, float]]] = {}  # steps as in the columns of the table
    for machine, lines in diaries.items():
        for one, other in itertools.pairwise(lines):
            if not one["what"] == other["what"] == "batch" or one["worker"] != other["worker"]:
                continue
            before = [event for event in events if event[0] < other["time"]]
            disturbed = {where for moment, _, where in before if moment > one["time"] - 1}
            if machine not in disturbed:  # the others' steps count
                kind = before[-1][1] if before else "start"
                seconds = other["time"] - one["time"]
                left_alone = seconds if other["stolen"] - one["stolen"] <= 1 else 0.0
                longest.setdefault(kind, []).append((seconds, left_alone, seconds - other["waited"] + one["waited"]))
    presence = [(m, line["time"], line["workers"]) for m, lines in diaries.items() for line in lines[::10]]
    return {
        "broken": broken,
        "events": events,
        "moved": max(errors, default=math.nan),
        "steady_epochs": len(errors),
        "workers": len(ends),
        "training": training_on_average(diaries, events),
        "steps": {
            kind: [statistics.median(step for step, *_ in steps), *map(max, zip(*steps, strict=True))]
            for kind, steps in longest.items()
        },
        "left_alone": statistics.mean(bool(step[1]) for steps in longest.values() for step in steps),
        "presence": presence,
    }


def time_joins(diaries: dict[int, list[dict[str, Any]]], machines: Machines) -> list[tuple[float, bool]]:
    """Of each new process: seconds from its first connection to its first gossip, and whether somebody was silent."""
    storm = min((moment for moment, *_ in machines.events), default=math.inf)  # before it all begin together
    joins = [(line["began"], line["time"]) for lines in diaries.values() for line in lines if line.get("began")]
    return [
        (end - began, any(began < moment < end for moment in machines.silences))
        for began, end in joins
        if began > storm
    ]


def errors_of_the_mean(diaries: dict[int, list[dict[str, Any]]]) -> list[float]:
    """From one validation to the next with the same members: how far their mean has moved, beside their own steps."""
    walked = defaultdict[tuple[float, float, int], list[float]](list)  # by the means before and after, and how many
    for lines in diaries.values():
        for one, other in itertools.pairwise(line for line in lines if line["what"] == "validation"):
            if one["members"] == other["members"] and other["workers"] > 1:
                walked[one["mean"], other["mean"], other["workers"]].append(other["walked"] - one["walked"])
    return [
        abs(after - before - statistics.mean(steps))
        for (before, after, workers), steps in walked.items()
        if len(steps) == workers
    ]


def training_on_average(diaries: dict[int, list[dict[str, Any]]], events: list[tuple[float, str, int]]) -> float:
    """How many machines have finished a batch in the five seconds after an event."""
    moments = [[line["time"] for line in lines if line["what"] == "batch"] for lines in diaries.values()]
    trained = [any(0 < moment - when < BETWEEN_SECONDS for moment in its) for when, _, _ in events for its in moments]
    return sum(trained) / max(len(events), 1)


_MOST_NAMED = 100  # events: there is no room for more names


def draw_story(results: list[Result], path: Path) -> None:
    """Who was there, and what happened, in the first seed."""
    first = results[0]
    begin, machines = min(moment for _, moment, _ in first["presence"]), first["machines"]
    figure, axes = plt.subplots(figsize=(9, 3.2), layout="constrained")
    colours = plt.get_cmap("viridis", machines)
    for workers in range(1, machines + 1):
        points = [((moment - begin) / 60, machine) for machine, moment, known in first["presence"] if known == workers]
        if points:
            axes.plot(*zip(*points, strict=True), "s", markersize=4, color=colours(workers - 1), label=str(workers))
    for moment, what, _ in first["events"]:
        axes.axvline((moment - begin) / 60, color="0.9", zorder=0, linewidth=0.8)
        if len(first["events"]) <= _MOST_NAMED:
            axes.text((moment - begin) / 60, machines - 0.4, what, rotation=60, fontsize=5, va="bottom")
    axes.legend(title="workers\nthat it knows", bbox_to_anchor=(1, 1), loc="upper left", frameon=False, fontsize=8)
    axes.set(xlabel="minutes", ylabel="machine", ylim=(-0.5, machines - 0.5))
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=150)


def table(results: list[Result]) -> str:
    """A row for each kind of event; if steps were not timed, for each seed."""
    held = f"{sum(not result['broken'] for result in results)} of {len(results)} seeds held.\n\n"
    if results[0]["at_once"] > 1:
        rows = [
            [
                str(one["seed"]),
                str(len(one["events"])),
                f"{one['training']:.1f}",
                str(one["workers"]),
                f"{one['moved']:.0e}",
            ]
            for one in results
        ]
        return held + markdown_table(["seed", "events", "training on average", "at the end", "error of the mean"], rows)
    kinds = sorted({kind for result in results for kind in result["steps"]})
    rows = []
    for kind in kinds:
        mine = [result["steps"][kind] for result in results if kind in result["steps"]]
        count = sum(what == kind for result in results for _, what, _ in result["events"])
        medians, *longest = zip(*mine, strict=True)
        seconds = statistics.median(medians), *map(max, longest)
        rows.append([kind, str(count), *(f"{1e3 * value:.0f}" for value in seconds)])
    left_alone = f"longest of the {statistics.mean(result['left_alone'] for result in results):.0%} left alone"
    heading = ["after", "events", "median step (ms)", "longest step", left_alone, "longest on processors of its own"]
    return f"{held}{markdown_table(heading, rows)}\n\n{table_of_joins(results)}"


def table_of_joins(results: list[Result]) -> str:
    """How long newcomers have needed, with and without somebody silent."""
    rows = []
    for name, is_silent in ("all answer", False), ("somebody is frozen or cut off", True):
        if joins := [seconds for result in results for seconds, silent in result["joins"] if silent == is_silent]:
            rows.append([name, str(len(joins)), f"{statistics.median(joins):.1f}", f"{max(joins):.1f}"])
    return markdown_table(["joins while", "how many", "first gossip after, median (s)", "longest"], rows)


def main() -> int:
    """Run the seeds; 1 if one did not hold."""
    parser = make_parser(__doc__, "churn")
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--pace", choices=("own", "equal"), default="own")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--machines", type=int, default=8)
    parser.add_argument("--mbit", type=int, default=1000, help="a second, of each machine's line")
    parser.add_argument("--parameters", type=int, default=2_750_000, help="of the model; by default 11 MB")
    parser.add_argument("--step-seconds", type=float, default=0.1, help="of sleep; the rest of a step comes on top")
    parser.add_argument(
        "--at-once", type=int, default=1, help="seeds side by side; with more than one nothing is timed"
    )
    options = parser.parse_args()
    names = "pace", "minutes", "machines", "mbit", "parameters", "step_seconds", "at_once"
    settings = {name: getattr(options, name) for name in names}
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    cases = [{"seed": seed, **settings} for seed in seeds]
    with ThreadPoolExecutor(options.at_once) as pool, processors_awake() if options.at_once == 1 else nullcontext():
        begun = {case["seed"]: pool.submit(measure, case) for case in cases if options.at_once > 1}
        results = measure_all(
            cases, lambda case: begun[case["seed"]].result() if begun else measure(case), options, *settings
        )
    for result in results:
        for problem in result["broken"]:
            print(f"seed {result['seed']}: {problem}", file=sys.stderr)
    draw_story(results, options.output / f"{options.name}.png")
    write_report(table(results), options)
    return int(len(results) < len(cases) or any(result["broken"] for result in results))


if __name__ == "__main__":
    sys.exit(main())
