"""Programs whose weights show how much training they hold: each step of the run raises every weight by 1."""

import os
import time
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from lightning.pytorch import LightningModule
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
    settings: dict = field(default_factory=dict)
    error: BaseException | None = None
    wants_to_stop: bool = False
    batches: list[Batch] = field(default_factory=list)
    node: Node | DecentralizedGossipStrategy | None = None

    def start(self, join=None, machine=None, **line):
        """Start under `decgan run`, and join the run of the climber `join`."""
        self.machine = machine or self.lab.network.add(**line)
        self.worker = self.lab.run(self.train, self.machine, join and join.machine)
        return self

    @property
    def height(self):
        return float(self.module.weight.detach().mean()) - START

    def train(self):
        module = Slope(self)
        if self.epoch_samples:
            trainer = make_trainer(
                DecentralizedGossipStrategy(**{"pace": PACE} | self.settings), 1, max_steps=self.steps
            )
            trainer.fit(module, DataLoader(torch.zeros(self.epoch_samples)))
            return
        optimizer = module.configure_optimizers()
        module.weight.grad = torch.full_like(module.weight, -self.slope)
        with Node(module, [optimizer], **{"pace": PACE} | self.settings) as node:
            while node.progress < self.steps:
                self.compute(node)
                optimizer.step()
                node.step()

    def compute(self, node):
        self.node = node
        now = self.lab.kernel.now
        self.batches.append(
            Batch(now, node.engine.steps, self.height, node.engine.peers.world.size, node.engine.freshness.is_stale)
        )
        time.sleep(self.seconds * self.lab.random.uniform(0.97, 1.03))
        if self.error:
            raise self.error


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
