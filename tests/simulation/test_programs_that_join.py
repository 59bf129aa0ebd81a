"""A worker that joins trains at the run's rates, and a compiled module keeps its graphs."""

import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from tests.distributed import workers
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated


class Decays(LightningModule):
    own_attributes = ("rates",)

    def __init__(self, planned_steps):
        super().__init__()
        self.layer, self.planned_steps, self.rates = torch.nn.Linear(2, 1), planned_steps, {}

    def training_step(self, batch, batch_idx):
        time.sleep(0.1)
        self.rates[self.global_step] = self.trainer.optimizers[0].param_groups[0]["lr"]
        return self.layer(batch).square().mean()

    def on_fit_start(self):
        assert self.global_rank < self.trainer.world_size

    def configure_optimizers(self):
        assert self.global_rank < self.trainer.world_size
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / self.planned_steps, 0))
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def fit(planned_steps):
    make_trainer(DecentralizedGossipStrategy(), 1, max_steps=60).fit(
        module := Decays(planned_steps), DataLoader(torch.ones(200, 2))
    )
    return module.rates


@simulated
def test_a_joiner_whose_own_schedule_has_run_out_follows_the_runs_rates(lab):
    first = lab.run(partial(fit, 200))
    lab.wait(1)
    second = lab.run(partial(fit, 5), join=first.machine)
    lab.finish()
    later = range(min(second.result) + 10, 60)
    assert len(later) > 15
    assert [second.result[step] for step in later] == pytest.approx([first.result[step] for step in later], rel=0.05)
    assert [len(worker.said("follows the run's")) for worker in (first, second)] == [0, 1]


class Counter:
    def __init__(self):
        self.steps = torch.zeros(())


class Counting(torch.optim.SGD):
    def step(self, closure=None):
        self.state[self.param_groups[0]["params"][0]].setdefault("counter", Counter()).steps += 1
        return super().step(closure)


def count_steps(other_object=None, **settings):
    model = torch.nn.Linear(1, 1)
    optimizer = Counting(model.parameters())
    with Node(model, [optimizer], **settings) as node:
        while node.progress < 40:
            time.sleep(0.5)
            model(torch.ones(1)).backward()
            optimizer.step()
            optimizer.state[model.weight]["other"] = {"lambda": lambda: 0, "optimizer": optimizer}.get(other_object)
            node.step()
    return optimizer.state[model.weight]["counter"].steps.item()


@simulated
def test_a_group_of_the_same_site_gets_the_objects_in_an_optimizers_state(lab):
    program = partial(count_steps, group_devices=True)
    first = lab.run(program)
    lab.wait(10)
    leader, follower = lab.run_several([program] * 2, lab.network.add(), first.machine)
    lab.finish()
    assert first.result == 40
    assert 30 < leader.result == follower.result <= 40


@pytest.mark.parametrize(
    ("data", "other_object", "problem"),
    [
        ("own", None, "Counter, and machines with data of their own unpickle nothing"),
        ("shared", "lambda", "cannot pickle"),
        ("shared", "optimizer", "refers to the optimizer"),
    ],
    ids=["own data", "a lambda", "the optimizer itself"],
)
@simulated
def test_a_joiner_that_cannot_get_such_objects_is_told_the_optimizer_and_the_cure(lab, data, other_object, problem):
    first = lab.run(partial(count_steps, other_object, data=data))
    lab.wait(5)
    second = lab.run(partial(count_steps, data=data), join=first.machine)
    lab.finish()
    assert (first.result, second.error.code) == (40, 2)
    assert second.said(problem)
    assert second.said("Let the state_dict() of Counting")


class AsksForRanks(Decays):
    def training_step(self, batch, batch_idx):
        loss = self.layer(batch).square().mean()
        if self.global_rank == 0 and self.local_rank == 0 and self.trainer.is_global_zero:
            loss = 2 * loss
        return loss


def count_graphs():
    graphs = []
    module = torch.compile(AsksForRanks(20), backend=lambda graph, _: graphs.append(graph) or graph.forward)
    make_trainer(DecentralizedGossipStrategy(pace="own"), 2, max_steps=12).fit(module, DataLoader(torch.ones(24, 2)))
    return len(graphs)


@pytest.mark.processes
def test_reading_a_rank_neither_breaks_a_graph_nor_compiles_it_again():
    assert workers.run_workers(2, count_graphs) == [1, 1]


class Scores(Decays):
    def __init__(self):
        super().__init__(200)
        self.layer = torch.nn.Linear(2, 500)  # so that a swap arrives later than the news of its batch

    def validation_step(self, batch):
        pass

    def on_validation_epoch_end(self):  # so the validation takes the mean of all workers
        pass


@simulated
def test_a_worker_that_joins_after_a_validation_does_not_hold_up_its_mean(lab):
    def fit():
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=24, val_check_interval=1)
        trainer.fit(Scores(), DataLoader(torch.ones(200, 2)), DataLoader(torch.ones(2, 2)))

    first = lab.run(fit)
    lab.wait(0.3)
    second = lab.run(fit, join=first.machine)
    lab.finish(60)
    assert first.has_succeeded
    assert second.has_succeeded
