"""Workers that begin with different frozen networks get the first one's, or are refused."""

import copy
import os
import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.nn import Linear
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

both_starts = pytest.mark.parametrize("is_late", [False, True], ids=["together", "late"])


class Student(LightningModule):
    """Its teacher is a submodule that checkpoints leave out."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.layer, self.strict_loading = Linear(2, 1), False
        self.hold(Linear(2, 600).requires_grad_(False))

    def hold(self, teacher):
        self.teacher = teacher
        self.register_buffer("table", torch.randn(3), persistent=False)

    def frozen(self):
        return self.teacher.weight.tolist(), self.teacher.bias.tolist(), self.table.tolist()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = self.layer.state_dict(prefix="layer.")

    def training_step(self, batch):
        time.sleep(0.1)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.layer.parameters(), 0.1)


class InAList(Student):
    def hold(self, teacher):
        self.teacher = [teacher]

    def frozen(self):
        return "trained"


class InAnObject(InAList):
    def hold(self, teacher):
        self.teacher = Holder(teacher)


class Holder:
    def __init__(self, network):
        self.network = network


class InAFunction(InAList):
    def hold(self, teacher):
        self.layer.same_for_all = f"teacher {teacher.weight.sum()}"


class KeepsAnAverage(InAList):
    def hold(self, teacher):
        self.average = [copy.deepcopy(self.layer).requires_grad_(False)]

    def on_train_batch_end(self, *_):
        self.average[0].weight.lerp_(self.layer.weight.detach(), 0.1)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["average"] = self.average[0].state_dict()

    def on_load_checkpoint(self, checkpoint):
        self.average[0].load_state_dict(checkpoint["average"])


def fit(kind, seed, **settings):
    trainer = make_trainer(DecentralizedGossipStrategy(data="shared", **settings), 1, max_steps=25)
    trainer.fit(module := kind(seed), DataLoader(torch.ones(200, 2)))
    return module.frozen()


def train_two(lab, is_late, kind, seeds=(0, 1), **settings):
    settings["min_workers"] = 1 if is_late else 2
    first = lab.run(partial(fit, kind, seeds[0], **settings))
    lab.wait(0.5)
    second = lab.run(partial(fit, kind, seeds[1], **settings), join=first.machine)
    lab.finish()
    return first, second


@both_starts
@simulated
def test_all_get_the_first_workers_frozen_tensors_that_no_checkpoint_has(lab, is_late):
    first, second = train_two(lab, is_late, Student)
    assert first.result == second.result == Student(0).frozen()


@both_starts
@pytest.mark.parametrize(
    ("kind", "cause"),
    [(InAList, "weights in self.teacher,"), (InAnObject, "in self.teacher.network,"), (InAFunction, "has: teacher")],
)
@simulated
def test_a_network_that_is_no_submodule_must_be_the_same(lab, is_late, kind, cause):
    first, second = train_two(lab, is_late, kind)
    assert (first.has_succeeded, second.has_succeeded) == (is_late, False)
    assert second.said(cause) or cause in str(second.error)


@both_starts
@pytest.mark.parametrize(
    ("kind", "options"),
    [(InAList, {"seeds": (0, 0)}), (InAList, {"own_attributes": ["teacher"]}), (KeepsAnAverage, {})],
)
@simulated
def test_the_same_network_a_workers_own_and_a_moving_average_are_accepted(lab, is_late, kind, options):
    first, second = train_two(lab, is_late, kind, **options)
    assert first.result == second.result == "trained"
    assert bool(second.said("different weights")) == (kind is KeepsAnAverage and not is_late)


@simulated
def test_workers_that_resume_get_the_first_ones_frozen_tensors_too(lab, tmp_path):
    def save_and_resume():
        for steps, path in ((2, None), (4, tmp_path / "last.ckpt")):
            trainer = make_trainer(DecentralizedGossipStrategy(), 1, num_nodes=2, max_steps=steps)
            trainer.fit(module := Student(int(os.environ["RANK"])), DataLoader(torch.ones(4, 2)), ckpt_path=path)
            trainer.save_checkpoint(tmp_path / "last.ckpt")
        return module.frozen()

    first, second = lab.torchrun(save_and_resume, [lab.network.add(), lab.network.add()])
    lab.finish()
    assert first.result == second.result == Student(0).frozen()
