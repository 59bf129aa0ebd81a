"""A Trainer whose module and callback keep state of several kinds."""

from collections import defaultdict
from types import SimpleNamespace

import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm
from torchmetrics import MeanMetric

from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.state_transfer import StateTransfer


class Pool:
    def __init__(self):
        self.filled, self.pictures = 0, []

    def add(self, picture):
        self.filled += 1
        self.pictures.append(picture)


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(2, 2), nn.Dropout(), nn.BatchNorm1d(2), spectral_norm(nn.Linear(2, 1)))
        self.loss, self.mean, self.pool = nn.MSELoss(), MeanMetric(), Pool()
        self.calls, self.total, self.outputs, self.weights, self.turns = 0, 0.0, [], {"kl": 0.0}, [0, 0]
        self.by_class = defaultdict(int)
        self.register_buffer("seen", torch.tensor(0))

    def step(self):
        self.pictures = self.net(torch.randn(5, 2))
        self.outputs.append(0.5)
        self.mean.update(1.0)
        self.net[0].weight.data.add_(1.0)


class Counts(Callback):
    count = 0


def make_trainer(**declarations):
    module = Model()
    vars(module).update(declarations)
    optimizer = torch.optim.SGD(module.net.parameters(), lr=0.1)
    return SimpleNamespace(
        lightning_module=module, callbacks=[Counts()], optimizers=[optimizer], datamodule=Pool(), train_dataloader=None,
        accumulate_grad_batches=1,
    )  # fmt: skip


def joined(state, room_bytes=10_000, **declarations):
    trainer = make_trainer(**declarations)
    state_transfer = StateTransfer(ProgramState(trainer))
    state_transfer.take_over(unpack(pack(StateTransfer(state).describe(room_bytes))))
    return trainer.lightning_module, state_transfer, trainer
