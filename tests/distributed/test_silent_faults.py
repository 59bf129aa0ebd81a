"""Programs that would end normally with a wrong model: they train right, or an error or the log says why not."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes


def network():
    return nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 1))


class Plain(LightningModule):
    batches = 32  # of an epoch; a module that need not learn takes fewer

    def __init__(self):
        super().__init__()
        self.net = network()

    def training_step(self, batch, batch_idx):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def on_train_epoch_end(self):
        own = torch.cat([parameter.detach().flatten() for parameter in self.parameters()])
        self.apart = (self.all_gather(own) - own).abs().max().item()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.02)


class CopyInState(torch.optim.Optimizer):
    """Writes float32 master weights over the parameters."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    def master(self, parameter):
        return self.state[parameter].setdefault("master", parameter.detach().float().clone())

    def step(self, closure):
        loss = closure()
        for parameter in self.param_groups[0]["params"]:
            parameter.data.copy_(self.master(parameter).sub_(parameter.grad, alpha=0.05))
        return loss


class CopyInList(CopyInState):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.pairs = [(each, each.detach().clone()) for each in self.param_groups[0]["params"]]

    def master(self, parameter):
        return next(copy for each, copy in self.pairs if each is parameter)


class CopyOutOfReach(CopyInState):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.master = {each: each.detach().clone() for each in self.param_groups[0]["params"]}.get


class WithCopies(Plain):
    def __init__(self, optimizer):
        super().__init__()
        self.optimizer = optimizer

    def configure_optimizers(self):
        return self.optimizer(self.parameters())


class KeepsAnOptimizer(Plain):
    def __init__(self):
        super().__init__()
        self.critic, self.automatic_optimization = network(), False

    def training_step(self, batch, batch_idx):
        for optimizer, net in ((self.second, self.critic), (self.optimizers(), self.net)):
            optimizer.zero_grad()
            self.manual_backward((net(batch[0]) - batch[1]).square().mean())
            optimizer.step()

    def configure_optimizers(self):
        self.second = torch.optim.Adam(self.critic.parameters(), lr=0.02)
        return torch.optim.Adam(self.net.parameters(), lr=0.02)


class BeginsAnew(Plain):
    def on_train_epoch_start(self):
        for layer in self.net[::2] if self.current_epoch == 3 else ():
            layer.reset_parameters()

    def on_train_batch_end(self, outputs, batch, batch_idx):
        if (self.current_epoch, batch_idx) == (3, 0):
            Plain.on_train_epoch_end(self)

    def on_train_epoch_end(self):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


class SetsBuffers(Plain):
    """The first worker finds a scale, and later another; each worker has a table of its own length."""

    batches = 4

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.ones(()))
        self.register_buffer("table", torch.arange(4.0), persistent=False)
        self.used = set()

    def on_fit_start(self):
        self.scale.fill_(1.0 if self.global_rank else 10.0)

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if self.current_epoch == 1 and self.global_rank == 0:
            self.scale.fill_(20.0)

    def training_step(self, batch, batch_idx):
        self.table = torch.arange(8.0 + 4 * self.global_rank)
        self.used.add((self.current_epoch, self.scale.item()))
        return super().training_step(batch, batch_idx)


class LogsAlone(Plain):
    batches = 4

    def training_step(self, batch, batch_idx):
        self.log("common", float(self.global_rank), on_step=False, on_epoch=True, sync_dist=True)
        self.log(f"only {self.global_rank}", 3.0 + self.global_rank, on_step=False, on_epoch=True, sync_dist=True)
        return super().training_step(batch, batch_idx)


class PullsApart(Plain):
    def on_train_batch_end(self, *_):
        self.net[2].weight.data.fill_(0.5 - self.global_rank)


class LearnsWithoutOptimizer(Plain):
    def __init__(self):
        super().__init__()
        self.memory = nn.Parameter(torch.zeros(8, 8), requires_grad=False)

    def on_train_start(self):
        torch.manual_seed(self.global_rank)

    def on_train_batch_end(self, *_):
        self.memory += torch.randn(8, 8)

    def configure_optimizers(self):
        return torch.optim.Adam(self.net.parameters(), lr=0.02)


class HasOtherData(PullsApart):
    settings = (("site_correction", True),)


class TriesTwoSteps(LearnsWithoutOptimizer):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        super().on_train_batch_end()
        self.trainer.should_stop = self.global_step >= 2


class KeepsAnAverage(Plain):
    """The workers' weights stay a little apart, as on a slow line, and so do their moving averages."""

    def __init__(self):
        super().__init__()
        self.average = nn.Parameter(self.net[2].weight.detach().clone(), requires_grad=False)

    def on_train_batch_end(self, *_):
        self.average.copy_(self.net[2].weight.detach() * (1.2 - 0.4 * self.global_rank))


class CallsAnother(Plain):
    batches = 4

    def on_train_epoch_end(self):
        dist.barrier() if self.global_rank else dist.all_reduce(torch.ones(3))


def fit(cls, *arguments):
    seed_everything(0, verbose=False)
    inputs = torch.randn(1024, 4)
    targets = inputs[:, :1] * inputs[:, 1:2] + inputs[:, 2:3]
    module = cls(*arguments)
    trainer = make_trainer(
        DecentralizedGossipStrategy(**dict(getattr(cls, "settings", ()))),
        2,
        max_epochs=4,
        limit_train_batches=cls.batches,
    )
    try:
        trainer.fit(module, DataLoader(TensorDataset(inputs, targets), 16))
    except RuntimeError as error:
        return str(error), trainer.global_step
    return {
        "apart": module.apart,
        "loss": (module.net(inputs) - targets).square().mean().item(),
        "warnings": [event.detail for event in trainer.strategy.events],
        "used": sorted(getattr(module, "used", ())),
        "buffers": {name: buffer.tolist() for name, buffer in module.named_buffers()},
        "metrics": {name: value.item() for name, value in trainer.callback_metrics.items()},
    }


@pytest.fixture(scope="module")
def found():
    modules = Plain, KeepsAnOptimizer, BeginsAnew, SetsBuffers, LogsAlone, PullsApart, LearnsWithoutOptimizer
    modules += HasOtherData, TriesTwoSteps, KeepsAnAverage
    cases = {cls.__name__: (fit, cls) for cls in modules}
    cases |= {cls.__name__: (fit, WithCopies, cls) for cls in (CopyInState, CopyInList, CopyOutOfReach)}
    return run_cases(2, cases | {"CallsAnother": (fit, CallsAnother)})


@pytest.mark.parametrize("case", ["Plain", "CopyInState", "CopyInList", "KeepsAnOptimizer"])
def test_workers_stay_together_and_learn(found, case):
    for its in found[case]:
        assert (its["apart"] < 0.1, its["loss"] < 0.2, its["warnings"]) == (True, True, []), its


def test_master_weights_out_of_reach_are_an_error_within_twenty_steps(found):
    assert any("optimizer CopyOutOfReach writes over its parameters" in text for text, _ in found["CopyOutOfReach"])
    assert all("optimizer.state[parameter]" in text and step < 20 for text, step in found["CopyOutOfReach"])


def test_a_network_that_is_initialized_again_is_the_same_everywhere(found):
    assert found["BeginsAnew"][0]["apart"] < 0.02


def test_buffers_are_the_first_workers_unless_their_shapes_differ(found):
    for rank, its in enumerate(found["SetsBuffers"]):
        assert its["used"] == [(0, 10.0), (1, 10.0), (2, 20.0), (3, 20.0)]
        assert its["buffers"] == {"scale": 20.0, "table": [*range(8 + 4 * rank)]}


def test_logged_values_are_paired_by_their_names(found):
    assert [its["metrics"] for its in found["LogsAlone"]] == [
        {"common": 0.5, "only 0": 3.0},
        {"common": 0.5, "only 1": 4.0},
    ]


@pytest.mark.parametrize(
    ("case", "tensor", "cure"),
    [("PullsApart", "net.2.weight", "lower lr_scale"), ("LearnsWithoutOptimizer", "memory", "make it a buffer")],
)
def test_the_log_says_once_that_workers_stay_apart_and_again_at_the_end(found, case, tensor, cure):
    first, last = found[case][0]["warnings"]
    assert first.startswith("the workers' models do not converge to each other")
    assert last.startswith("the final model may be poor, as it is the average of models that differ widely")
    assert all(tensor in text and cure in text for text in (first, last))


def test_sites_that_drift_apart_are_told_early_that_their_rates_will_fall(found):
    assert "rates fall if it gets worse" in found["HasOtherData"][0]["warnings"][0]


@pytest.mark.parametrize("case", ["TriesTwoSteps", "KeepsAnAverage"])
def test_neither_a_trial_of_two_steps_nor_a_moving_average_counts_as_drift(found, case):
    assert [its["warnings"] for its in found[case]] == [[], []]


def test_two_different_collectives_are_an_error_that_names_both(found):
    for text, _ in found["CallsAnother"]:
        assert "called barrier" in text
        assert "called all_reduce(SUM) of 3 float32" in text
