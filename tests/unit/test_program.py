"""What is noticed of a program's own state, and what another worker makes of it."""

import json
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torchmetrics import MeanMetric

from lightning_decgan.strategy.introspection.program import ProgramState


class Schedule:
    def __init__(self):
        self.weight = 0.0


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.loss, self.mean = nn.Sequential(nn.Linear(2, 2), nn.Dropout()), nn.MSELoss(), MeanMetric()
        self.calls, self.total, self.outputs, self.schedule, self.weights = 0, 0.0, [], Schedule(), {"kl": 0.0}
        self.register_buffer("seen", torch.tensor(0))

    def on_train_epoch_start(self):
        self.total = 0.0

    def step(self):
        self.calls, self.total = self.calls + 1, self.total + 0.5
        self.seen += 4
        self.schedule.weight = self.calls / 8
        self.weights = {"kl": self.calls / 4}
        self.outputs.append(self.calls)
        self.mean.update(1.0)
        self.net[0].weight.data.add_(1.0)


class Counts(Callback):
    count = 0


def make_trainer():
    module = Model()
    optimizer = torch.optim.SGD(module.net.parameters(), lr=0.1)
    return SimpleNamespace(
        lightning_module=module, callbacks=[Counts()], optimizers=[optimizer], datamodule=None, train_dataloader=None,
        accumulate_grad_batches=1,
    )  # fmt: skip


def after_steps(steps):
    trainer = make_trainer()
    state = ProgramState(trainer)
    for _ in range(steps):
        trainer.lightning_module.step()
        trainer.callbacks[0].count += 1
        change = state.look_after_step(reads_device=False)
    return trainer, state, change


def test_a_worker_that_skips_takes_over_counters_but_keeps_what_it_collects():
    (_, _, change), (trainer, state, _) = after_steps(20), after_steps(2)
    state.take_over(json.loads(json.dumps(change.values)))
    module = trainer.lightning_module
    assert not change.rare
    assert (module.calls, module.schedule.weight, module.weights, trainer.callbacks[0].count) == (
        20,
        2.5,
        {"kl": 5},
        20,
    )
    assert module.state_dict()["seen"] == 80
    assert (module.total, module.outputs, module.mean.weight) == (1.0, [1, 2], 2)


RARE = {
    "self.net.0.weight": lambda trainer: trainer.lightning_module.net[0].weight.requires_grad_(False),
    "self.net.1.p": lambda trainer: setattr(trainer.lightning_module.net[1], "p", 0.1),
    "self.net.1.training": lambda trainer: trainer.lightning_module.net[1].eval(),
    "self.loss": lambda trainer: setattr(trainer.lightning_module, "loss", nn.L1Loss()),
    "self.phase": lambda trainer: setattr(trainer.lightning_module, "phase", 2),
    "optimizer 0, group 0.momentum": lambda trainer: trainer.optimizers[0].param_groups[0].update(momentum=0.9),
    "trainer.accumulate_grad_batches": lambda trainer: setattr(trainer, "accumulate_grad_batches", 2),
}


@pytest.mark.parametrize("path", RARE)
def test_a_step_that_changes_something_for_once_is_noticed(path):
    trainer, state, _ = after_steps(5)
    trainer.lightning_module.step()
    RARE[path](trainer)
    assert state.look_after_step(reads_device=False).rare == path
    assert not state.look_after_step(reads_device=False).rare


def test_a_newcomer_gets_all_that_has_ever_changed_and_knows_what_it_could_not_get():
    trainer, state, _ = after_steps(3)
    for change in RARE.values():
        change(trainer)
    summary, newcomer = json.loads(json.dumps(state.summary())), make_trainer()
    its_state, module = ProgramState(newcomer), newcomer.lightning_module
    its_state.take_over(summary["values"])
    assert (module.calls, module.phase, module.net[1].p, module.net[1].training) == (3, 2, 0.1, False)
    assert (newcomer.optimizers[0].param_groups[0]["momentum"], newcomer.accumulate_grad_batches) == (0.9, 2)
    assert its_state.differing(summary["kinds"]) == ["self.loss"]
