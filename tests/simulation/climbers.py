"""Programs whose weights show how much training they hold: each step of the run raises every weight by 1."""

import os
import time
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from tests.distributed.models import make_trainer
from tests.simulation.lab import Lab

START = 1000.0  # the initial weights, which like real ones are much larger than a step

PACE = os.environ.get("PACE", "own")
"""The pace of climbers that name none. `PACE=equal` runs a storm at the other."""


class Batch(NamedTuple):
    """What a worker had at the start of a batch. `height` is the steps of training in its weights."""

    time: float
    step: int
    height: float
    workers: int
    is_stale: bool


@dataclass(eq=False)
class Climber:
    """A worker's program. A test may change its speed, make it raise an `error`, or make it stop the run."""

    lab: Lab
    steps: int = 200
    seconds: float = 0.25
    size: int = 8
    slope: float = 1.0  # what a step adds to each weight
    epoch_samples: int = 0  # if not 0, a Trainer trains in epochs of this many samples; otherwise a plain loop does
    save_every: int = 0  # if not 0, rank 0 saves to its machine's disk after every so many steps
    settings: dict = field(default_factory=dict)
    error: BaseException | None = None
    wants_to_stop: bool = False
    batches: list[Batch] = field(default_factory=list)
    saves: list[tuple[float, int]] = field(default_factory=list)  # the time and the step of each checkpoint
    node: Node | DecentralizedGossipStrategy | None = None

    def start(self, join=None, machine=None, **line):
        """Start under `decgan run`, and join the run of the climber `join`."""
        self.machine = machine or self.lab.network.add(**line)
        self.worker = self.lab.run(self.train, self.machine, join and join.machine)
        return self

    @property
    def height(self):
        return float(self.module.weight.detach().mean()) - START

    @property
    def folder(self):
        return self.lab.folder / f"disk of {self.machine.address}"

    def train(self):
        module = Slope(self)
        if self.epoch_samples:
            strategy, saving = DecentralizedGossipStrategy(**{"pace": PACE} | self.settings), {}
            if self.save_every:
                saver = ModelCheckpoint(self.folder, every_n_train_steps=self.save_every)
                saving = {"callbacks": [saver], "enable_checkpointing": True, "plugins": [NotingIO(self)]}
            trainer = make_trainer(strategy, 1, max_steps=self.steps, **saving)
            trainer.fit(module, DataLoader(torch.zeros(self.epoch_samples)))
            return
        optimizer = module.configure_optimizers()
        module.weight.grad = torch.full_like(module.weight, -self.slope)
        with Node(module, [optimizer], **{"pace": PACE} | self.settings) as node:
            if self.save_every and (file := self.folder / "node.pt").exists():
                node.load_state_dict(torch.load(file))
            while node.progress < self.steps:
                self.compute(node)
                optimizer.step()
                node.step()
                if self.save_every and node.rank == 0 and node.progress % self.save_every == 0:
                    self.folder.mkdir(exist_ok=True)
                    torch.save(node.state_dict(), self.folder / "node.pt")
                    self.saves.append((self.lab.kernel.now, node.progress))

    def compute(self, node):
        self.node = node
        now = self.lab.kernel.now
        self.batches.append(
            Batch(
                now,
                node.engine.steps,
                self.height,
                node.engine._parts.peers.world.size,
                node.engine._parts.freshness.is_stale,
            )
        )
        time.sleep(self.seconds * self.lab.random.uniform(0.97, 1.03))
        if self.error:
            raise self.error


class NotingIO(TorchCheckpointIO):
    def __init__(self, climber):
        self.climber = climber

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, path, storage_options)
        self.climber.saves.append((self.climber.lab.kernel.now, checkpoint["global_step"]))


class Slope(LightningModule):
    def __init__(self, climber):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((climber.size,), START, dtype=torch.float64))
        self.climber = lambda: climber  # hidden in a function, as it is no state of the program
        climber.module = self

    def training_step(self, batch, number):
        self.climber().compute(self.trainer.strategy)
        self.trainer.should_stop |= self.climber().wants_to_stop
        return -self.climber().slope * self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def together(lab, *seconds, **program):
    """Start machines whose steps take these times, one after the other, and return when all have trained a little."""
    climbers = []
    for its_seconds in seconds:
        climbers.append(Climber(lab, seconds=its_seconds, **program))
        climbers[-1].start(climbers[0])
        lab.wait(0.5)
    lab.until(lambda: all(len(climber.batches) > 4 for climber in climbers))
    return climbers
