"""A Trainer whose module and callback keep state of several kinds."""

import copy
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm
from torchmetrics import MeanMetric

from lightning_decgan.gossip.sharing.declarations import Declarations
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.strategy.introspection.attributes import Attributes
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


def attributes_of(trainer, is_private=False):
    declarations = Declarations(trainer.lightning_module, {"Counts": trainer.callbacks[0]}, {})
    return Attributes(trainer, SharingPolicy(declarations, lambda: Limit.OWN_DATA if is_private else Limit.NONE, set()))


def joined(code, room_bytes=10_000, is_private=False, **declarations):
    """Run `code` as the training of one worker, and return the Trainer and the transfer of another that joins."""
    source, trainer = make_trainer(**declarations), make_trainer(**declarations)
    sender, receiver = (StateTransfer(attributes_of(each, is_private)) for each in (source, trainer))
    run(code, source)
    receiver.take_over(unpack(pack(sender.describe(room_bytes))), is_copy=True)
    receiver.check_before_first_step()
    return trainer, receiver


def run(code, trainer, step=0):
    libraries = {"nn": nn, "np": np, "torch": torch, "copy": copy}
    exec(code, libraries | {"self": trainer.lightning_module, "trainer": trainer, "step": step})
