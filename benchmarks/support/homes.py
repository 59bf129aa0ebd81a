"""Trains a LightningModule on one machine, under DDP, or with gossip between emulated homes, and keeps the time.

Two cores cannot compute for several machines at full speed. So every step counts as a fixed time, as if a GPU took that
long for it:

    one machine, DDP    Time is steps x the step's time and Lightning's own, which a short run of one machine measures.
                        For DDP, that assumes an infinitely fast network.
    gossip              Each step sleeps until its time is over. The wall clock runs from the call of `fit` until it has
                        returned on all machines. So connecting, gossip, Lightning's own work and the last mean count.

Gossip has its defaults, as under `decgan run --min-workers N`. A machine's uplink carries 0.15 bit for each weight and
step, all headers included, as 20 Mbit/s does for 70 M weights and steps of 0.5 s.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import chdir, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import filterfalse
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import psutil
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy, OptimisticSOAP
from lightning_decgan.malloc import keep_freed_memory
from support.harness import Result, group, make_trainer, measure_all, own_number, run_workers
from support.shaped_network import ShapedNetwork

ALONE, DDP, GOSSIP = "one machine", "DDP", "gossip"
ALONE_WITH_ADAM = "one machine with Adam"
BITS, BATCH_SIZE = 0.15, 16
_LIGHTNING = "Lightning's own time"
STRATEGIES = {ALONE: "auto", ALONE_WITH_ADAM: "auto", DDP: "ddp"}


class Paced(LightningModule):
    """Makes the steps of a module with manual optimization last at least `step_seconds`. List it as the first base."""

    step_seconds = 0.0

    def training_step(self, batch: Any, batch_idx: int) -> None:
        end = time.perf_counter() + self.step_seconds
        with _yielding_the_cores() if self.step_seconds else nullcontext():
            super().training_step(batch, batch_idx)
        time.sleep(max(end - time.perf_counter(), 0.0))


@contextmanager
def _yielding_the_cores() -> Iterator[None]:
    """Compute at the lowest priority, as one machine's GPU would not hold up another's processor. This needs root."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


class Task(Protocol):
    """What is trained, with how many optimizers, and how long a step counts."""

    optimizers: int
    step_seconds: float

    def module(self, rate: float, steps: int) -> Paced:
        """Return the module for a run of this many steps."""

    def loader(self) -> DataLoader:
        """Return the training data."""

    def result(self, module: Any) -> nn.Module:
        """Return the network that is scored."""


class PacedGAN(Paced, DecentralizedGANModule):
    """The package's module, with steps of a fixed length."""


@dataclass
class ConditionalGAN(ABC):
    """A task: two class-conditional networks with the hinge loss. They take optimistic Adam, or optimistic SOAP."""

    step_seconds: float = 0.0
    batch_size: int = BATCH_SIZE
    has_soap: bool = False
    discriminator_rate: float | None = None  # None: the generator's
    optimizers = 2

    def module(self, rate: float, steps: int) -> PacedGAN:
        settings: dict[str, Any] = {"generator_lr": rate, "discriminator_lr": self.discriminator_rate or rate}
        if self.has_soap:
            settings["optimizer"] = OptimisticSOAP
        return PacedGAN(*self.networks(), loss="hinge", ema_decay=0.995, **settings)

    def loader(self) -> DataLoader:
        return DataLoader(self.images(), self.batch_size, shuffle=True, drop_last=True)

    def result(self, module: Any) -> nn.Module:
        return module.ema_generator

    @abstractmethod
    def networks(self) -> tuple[nn.Module, nn.Module]:
        """Return a new generator and discriminator."""

    @abstractmethod
    def images(self) -> Dataset:
        """Return the training images with their labels."""

    @abstractmethod
    def draw(self, generator: Any, count: int, seed: int = 0) -> Tensor:
        """Return images of all classes in turn."""

    @abstractmethod
    def score(self, generator: Any, seed: int = 0) -> float:
        """Return a generator's score; lower is better."""


class Snapshot(NamedTuple):
    """The first machine's network at a moment of a run. `weights` is its `state_dict`.

    `bits` is what that machine has sent over its emulated line until then, for each weight and step.
    """

    steps: int
    seconds: float
    bits: float
    weights: dict[str, Tensor]


class _Snapshots(Callback):
    """Saves the first machine's network after each of the steps in `moments`."""

    def __init__(self, task: Task, moments: Container[int], folder: Path) -> None:
        self._task, self._moments, self._folder = task, moments, folder
        self.began = time.perf_counter()

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        if (steps := trainer.fit_loop.total_batch_idx + 1) in self._moments:
            self.save(module, steps, name=f"{steps:09}")

    def save(self, module: LightningModule, steps: int, name: str) -> None:
        if own_number() == 0:
            line = psutil.net_io_counters(pernic=True).get(ShapedNetwork.interface)
            bits = round(8 * line.bytes_sent / count_weights(module) / steps, 4) if line else 0.0
            snapshot = steps, time.perf_counter() - self.began, bits, self._task.result(module).state_dict()
            torch.save(snapshot, self._folder / name)


def _is_timed(case: Result) -> bool:
    """Whether a run is timed by the wall clock. Other runs compute as fast as they can, and count their steps."""
    return "lightning_seconds" not in case


def _fit(task: Task, case: Result, moments: Container[int], folder: Path) -> float:
    """Be one machine. Return the seconds that `fit` took."""
    torch.set_flush_denormal(True)
    keep_freed_memory()
    torch.manual_seed(case["seed"])
    module, loader = task.module(case["rate"], case["steps"]), task.loader()
    module.step_seconds = task.step_seconds if _is_timed(case) else 0.0
    os.environ["PL_GLOBAL_SEED"] = str(case["seed"])  # Lightning's samplers read it
    torch.manual_seed(1000 * case["seed"] + own_number())  # each machine draws its own noise
    snapshots = _Snapshots(task, moments, folder)
    strategy = DecentralizedGossipStrategy(pace="own") if case["form"] == GOSSIP else STRATEGIES[case["form"]]
    max_steps = task.optimizers * case["steps"]
    with tempfile.TemporaryDirectory() as own_disk, chdir(own_disk):
        make_trainer(strategy, max_steps=max_steps, callbacks=[snapshots]).fit(module, loader)
    snapshots.save(module, case["steps"], name="result")
    return time.perf_counter() - snapshots.began


def emulated_homes(task: Task, machines: int) -> dict[str, Any]:
    """Return the arguments of `run_workers` that put each worker into a home of its own."""
    mbit = BITS * count_weights(task.module(rate=1e-3, steps=1)) / task.step_seconds / 1e6
    # A home has five times the downlink, and a delay of 25 ms at steps of 0.5 s.
    line = {"mbit": mbit, "down_mbit": 5 * mbit, "delay_ms": 50 * task.step_seconds}
    return {"network": line, "is_open": True, "min_workers": machines}


def train(task: Task, case: Result, machines: int, moments: Container[int] = ()) -> Iterator[Snapshot]:
    """Train a case, and yield each moment's snapshot and then the result.

    A case has a `form`, `rate`, `steps` and `seed`. With `lightning_seconds`, its time is counted instead of measured.
    """
    is_gossip = case["form"] == GOSSIP
    machines = machines if case["form"] in (GOSSIP, DDP) else 1
    homes = emulated_homes(task, machines) if is_gossip else {}
    with tempfile.TemporaryDirectory() as folder:
        fit_seconds = run_workers(machines, _fit, task, case, moments, Path(folder), seconds=4 * 3600, **homes)
        for file in sorted(Path(folder).iterdir()):
            steps, seconds, bits, weights = torch.load(file)
            if file.name == "result":
                seconds = max(fit_seconds.values())
            if not _is_timed(case):
                seconds = steps * (task.step_seconds + case["lightning_seconds"])
            yield Snapshot(steps, round(seconds, 3), bits * is_gossip, weights)


def lightning_seconds(task: Task) -> float:
    """Return how much longer than `step_seconds` a step of one machine takes: Lightning's work, and loading a batch."""
    first, last, _ = train(task, {"form": ALONE, "rate": 1e-3, "steps": 120, "seed": 0}, 1, {20, 120})
    return round((last.seconds - first.seconds) / (last.steps - first.steps) - task.step_seconds, 4)


def measure_at_best_rate(
    task: Task,
    cases: Sequence[Result],
    rates: Sequence[Result],
    measure: Callable[[Result], Result],
    options: argparse.Namespace,
    score: Callable[[Result], float] = itemgetter("score"),
    same: Sequence[str] = ("steps",),
) -> list[Result]:
    """Try each rate on each case with seed 0, and measure the other seeds at the rate whose `score` was lowest.

    Each of `rates` holds a `rate`, and for a GAN also a `discriminator_rate`. First Lightning's own time is measured,
    which the cases that are not timed are charged with. `same` names the options that a resumed run must keep.
    """

    def measure_lightning(_: Result) -> Result:
        return {"lightning_seconds": lightning_seconds(task)}

    def measure_runs(runs: Sequence[Result]) -> list[Result]:
        """Measure the timed runs one by one, and the others two at a time."""
        measure_all([*filter(_is_timed, runs)], measure, options, *same)
        return measure_all([*filterfalse(_is_timed, runs)], measure, options, *same, together=2)

    (own,) = group(measure_all([{"form": _LIGHTNING}], measure_lightning, options, *same), "form")[_LIGHTNING]
    cases = [case if case["form"] == GOSSIP else own | case for case in cases]
    options.resume = True
    trials = [case | rate | {"seed": 0} for case in cases for rate in rates]
    best = _best_rates(measure_runs(trials), score)
    seeds = [case | best[case["form"]] | {"seed": seed} for seed in range(1, options.seeds) for case in cases]
    return mark_best_rates(measure_runs(seeds), score)


def mark_best_rates(results: Sequence[Result], score: Callable[[Result], float]) -> list[Result]:
    """Return the training runs with `is_best`, which says whether a run has its method's best rate."""
    best = _best_rates(results, score)
    return [run | {"is_best": _rates(run) == best[run["form"]]} for run in results if run["form"] != _LIGHTNING]


def _best_rates(results: Sequence[Result], score: Callable[[Result], float]) -> dict[str, Result]:
    worst_first = sorted((run for run in results if run.get("seed") == 0), key=score, reverse=True)
    return {run["form"]: _rates(run) for run in worst_first}


def _rates(run: Result) -> Result:
    return {key: run[key] for key in ("rate", "discriminator_rate") if key in run}


def count_weights(module: nn.Module) -> int:
    """Return the number of weights that a module trains."""
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
