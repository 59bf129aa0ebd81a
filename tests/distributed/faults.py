"""Trains eight workers while some of them die, freeze, come late or send invalid numbers, and checks the outcome.

The workers sit on a ring with chords and train three epochs, with a validation and a checkpoint after each. A seed
draws who is hit and when. The survivors must train to the end and know who was lost. No bad payload may be added.
Validation, checkpoints and metrics must go on. In the last epoch nothing is learned, and there the survivors must come
together without moving their mean.
"""

from __future__ import annotations

import csv
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import networkx as nx
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from support.harness import Result, make_trainer, run_workers
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy, FaultInjector
from lightning_decgan.callbacks import BadParameters, BadPayload, Delay, Freeze, Kill

WORKERS, EPOCHS = 8, 3
GRAPH = nx.circulant_graph(WORKERS, [1, WORKERS // 2])
"""Everybody has two neighbours and the worker opposite."""


BATCHES, STEP_SECONDS = 20, 0.02
"""The batches that each worker trains in an epoch, and how long one takes."""


@dataclass(frozen=True)
class Scenario:
    """Faults, and what is expected of them.

    Attributes:
        faults: draws the faults.
        settings: arguments of the strategy.
        given_up: whether the worker that is hit lives on, but without the others.
    """

    faults: Callable[[random.Random], list[Any]]
    settings: dict[str, Any] = field(default_factory=dict)
    given_up: bool = False


def _some_batch(draw: random.Random) -> int:
    return draw.randrange(BATCHES // 3, BATCHES - 5)


def _kill_all_neighbors(draw: random.Random) -> list[Kill]:
    """One worker is then alone until the graph is rebuilt."""
    return [
        Kill(neighbor, _some_batch(draw), delay_seconds=STEP_SECONDS * draw.uniform(0.01, 1))
        for neighbor in GRAPH[draw.randrange(WORKERS)]
    ]


def _kill_in_evaluation(draw: random.Random) -> list[Kill]:
    return [Kill(draw.randrange(WORKERS), BATCHES, delay_seconds=STEP_SECONDS + draw.uniform(0.01, 0.6))]


def _rubbish(draw: random.Random) -> list[BadPayload]:
    """Every fourth payload is bad; three in a row would make the others give the worker up."""
    worker, steps = draw.randrange(WORKERS), range(BATCHES // 3, EPOCHS * BATCHES - 5, 4)
    return [BadPayload(worker, step, draw.choice(["nan", "inf", "outlier"])) for step in steps]


SCENARIOS = {
    "SIGKILL all neighbours of one": Scenario(_kill_all_neighbors),
    "SIGKILL one in an evaluation": Scenario(_kill_in_evaluation),
    # The timeout is long, so that a worker that only gets no processor for a while is not evicted.
    "freeze for longer than the deadline": Scenario(
        lambda draw: [Freeze(draw.randrange(WORKERS), 8, 17.0)], {"timeout": timedelta(seconds=10)}, given_up=True
    ),
    "late now and then, max_delay=None": Scenario(
        lambda draw: [Delay(worker, 10 + 2 * worker, 0.1, steps=5) for worker in range(WORKERS)], {"max_delay": None}
    ),
    "payloads that are NaN, infinite or far off": Scenario(_rubbish),
    "parameters that turn into NaN": Scenario(
        lambda draw: [BadParameters(draw.randrange(WORKERS), _some_batch(draw))], given_up=True
    ),
}


# ---- on the workers ----


class RandomWalk(LightningModule):
    """Learns nothing: its parameters walk at random, and stand still in the last epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.x = torch.nn.Parameter(torch.randn(1000, dtype=torch.float64))

    def on_train_start(self) -> None:
        torch.manual_seed(self.global_rank)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        time.sleep(STEP_SECONDS)
        walk = 0.1 if self.current_epoch < EPOCHS - 1 else 0.0
        loss = (self.x * walk * torch.randn_like(self.x)).sum()
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("validation_loss", self.x.square().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def train_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(torch.zeros(WORKERS * BATCHES)))

    def val_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(torch.zeros(2 * WORKERS)))


def _own_parameters(trainer: Any, module: LightningModule) -> list[float]:
    """Return a worker's parameters as the others count them: with the increments that wait for its next step."""
    return (module.x + trainer.strategy.engine._parts.gossiper.pending().get("x", 0)).tolist()


class Witness(Callback):
    """Counts batches, and notes this worker's own parameters before and after the last epoch."""

    def __init__(self) -> None:
        self.batches = 0
        self.parameters: list[list[float]] = []

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.current_epoch == EPOCHS - 1:
            self.parameters.append(_own_parameters(trainer, module))

    def on_train_batch_end(self, *_: Any) -> None:
        self.batches += 1

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.current_epoch == EPOCHS - 1:
            self.parameters.append(_own_parameters(trainer, module))


def train(faults: Sequence[Any], settings: dict[str, Any], folder: str) -> Result:
    """What one survivor saw."""
    witness, strategy = Witness(), DecentralizedGossipStrategy(topology=GRAPH, **settings)
    trainer = make_trainer(
        strategy, max_epochs=EPOCHS, enable_checkpointing=True, logger=CSVLogger(folder, name="log", version=""),
        callbacks=[witness, FaultInjector(*faults), ModelCheckpoint(folder, filename="{epoch}", save_top_k=-1)],
    )  # fmt: skip
    trainer.fit(RandomWalk())
    return {
        "batches": witness.batches,
        "parameters": witness.parameters,
        "lost": sorted(strategy.lost_workers),
        "rejected": strategy.totals.rejected,
        "validation_loss": float(trainer.callback_metrics["validation_loss"]),
    }


# ---- what must hold ----


def problems(scenario: Scenario, seed: int) -> list[str]:
    """Train once, and return a line for each check that fails."""
    faults = scenario.faults(random.Random(seed))
    killed = {fault.worker for fault in faults if isinstance(fault, Kill)}
    lost = killed | ({faults[0].worker} if scenario.given_up else set())
    broken: list[str] = []

    def require(holds: bool, text: str) -> None:
        if not holds:
            broken.append(text)

    with tempfile.TemporaryDirectory() as folder:
        answers = run_workers(WORKERS, train, faults, scenario.settings, folder, survivors=True, seconds=900)
        for worker in sorted(lost - killed):
            text = str(answers.pop(worker, {}).get("error"))
            require("was evicted" in text, f"worker {worker} was not told that it is evicted: {text[-400:]}")
        for worker, answer in answers.items():
            require("error" not in answer, f"worker {worker}: {str(answer.get('error'))[-400:]}")
        require(set(answers) == set(range(WORKERS)) - lost, f"{sorted(lost)} were hit, {sorted(answers)} answered")
        if broken:
            return broken
        saved = sorted(path.name for path in Path(folder).glob("*.ckpt"))
        require(saved == [f"epoch={epoch}.ckpt" for epoch in range(EPOCHS)], f"checkpoints {saved}")
        with Path(folder, "log", "metrics.csv").open() as file:
            validated = sum(bool(line.get("validation_loss")) for line in csv.DictReader(file))
        # Worker 0 writes the metrics: killed in an evaluation, it takes that line with it.
        unwritten = 0 in killed and faults[0].step == BATCHES
        require(validated >= EPOCHS - unwritten, f"metrics.csv has {validated} validations")

    for worker, answer in answers.items():
        require(answer["lost"] == sorted(lost), f"worker {worker} knows of the loss of {answer['lost']}")
        require(answer["batches"] == EPOCHS * BATCHES, f"worker {worker} took {answer['batches']} steps")
    losses = {answer["validation_loss"] for answer in answers.values()}
    require(len(losses) == 1, f"the survivors' validation losses differ: {losses}")
    before, after = torch.tensor([answer["parameters"] for answer in answers.values()], dtype=torch.float64).unbind(1)
    moved = float((after.mean(0) - before.mean(0)).norm() / before.mean(0).norm())
    apart = float((after - after.mean(0)).norm() / (before - before.mean(0)).norm())
    require(moved < 1e-9, f"the mean of the survivors moved by {moved:.1e}")
    require(apart < 0.5, f"{apart:.2f} of the disagreement was left")
    rubbish = sum(len(GRAPH[fault.worker]) for fault in faults if isinstance(fault, BadPayload))
    rejected = sum(answer["rejected"] for answer in answers.values())
    if not lost and not scenario.settings:  # where swaps may be late, not every snapshot is sent
        require(rejected == 2 * rubbish, f"{rubbish} bad payloads were rejected {rejected} times, not twice each")
    return broken
