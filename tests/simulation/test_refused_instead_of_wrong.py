"""Where a machine's result would differ from DDP's, the run mends that, or refuses it and names the cure."""

import os
import pickle
import time
from collections import defaultdict
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchmetrics import CatMetric

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.peers import WorkerLost
from tests.distributed.models import make_trainer
from tests.simulation.commands import results_of, variables
from tests.simulation.runners import simulated
from tests.simulation.test_safe_defaults import STEPS, KeepsFirstBatch, Stream, join_late


class Plain(KeepsFirstBatch):
    def __init__(self, machine=0):
        super().__init__()
        self.machine = machine

    def note(self, batch):
        pass


class Projects(Plain):
    def __init__(self, machine):
        super().__init__(machine)
        self.register_buffer("projection", torch.full((3,), float(machine)))


class SplitsInSetup(Plain):
    def setup(self, stage):
        self.shard = dist.get_rank(), dist.get_world_size()


class BroadcastsTable(Plain):
    def setup(self, stage):
        dist.broadcast(torch.full((20_000,), float(self.machine)), 0)


def fit(kind, machine, data=None):
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=STEPS)
    trainer.fit(kind(machine), DataLoader(data(machine) if data else Stream(machine)))
    return trainer.global_step


@pytest.mark.parametrize(
    ("kind", "cure"),
    [(SplitsInSetup, "train_dataloader()"), (BroadcastsTable, "from a seed")],
)
@simulated
def test_a_machine_that_would_train_on_something_else_is_refused(lab, kind, cure):
    first, late = join_late(lab, partial(fit, kind))
    assert results_of(lab, [first]) == [STEPS]
    assert late.error.code == 2
    assert len(late.said(cure)) == 1


def differing_data(machine):
    return torch.arange(80.0) + 1000 * machine


def partly_differing_data(machine):
    return torch.arange(80.0) + 1000 * machine * (torch.arange(80) > 60)


@pytest.mark.parametrize("data", [None, differing_data, partly_differing_data])
@simulated
def test_buffers_and_the_states_of_metrics_are_sent_as_under_ddp_whatever_the_data(lab, data):
    found = []

    class Gathers(Projects):
        def on_train_end(self):
            (metric := CatMetric()).update(torch.tensor([float(self.machine)]))
            found.append((self.projection.tolist(), metric.compute().tolist()))

    workers = join_late(lab, partial(fit, Gathers, data=data))
    assert results_of(lab, workers) == [STEPS] * 2
    assert found == [([0, 0, 0], [0, 1])] * 2
    assert [len(worker.said("cannot be compared")) for worker in workers] == [data is not differing_data] * 2


@simulated
def test_all_take_the_edit_of_a_first_worker_whose_hook_takes_long(lab):
    used = set()

    class Edits(Plain):
        def __init__(self, machine):
            super().__init__(machine)
            self.register_buffer("order", torch.zeros(3))

        def on_train_epoch_start(self):
            time.sleep(30 * (self.machine == 0 and self.current_epoch == 3))
            self.order.fill_(100 * self.machine + self.current_epoch)

        def note(self, batch):
            used.add((self.current_epoch, self.order[0].item()))

    results_of(lab, join_late(lab, partial(fit, Edits, data=lambda _: torch.zeros(10))))
    assert {value for epoch, value in used if epoch == 3} == {3}


class SplitStream(IterableDataset):
    def __iter__(self):
        return iter(range(dist.get_rank(), 12, dist.get_world_size()))


class StatesWholeLength(SplitStream):
    def __len__(self):
        return 12


def split_by_sampler():
    return DataLoader(range(12), sampler=DistributedSampler(range(12), 3, int(os.environ["RANK"]), shuffle=False))


def split_by_rank(samples=12):
    return DataLoader(range(dist.get_rank(), samples, dist.get_world_size()))


def kill_one_of_three(lab, script, seen):
    *others, lost = lab.torchrun(script, [lab.network.add() for _ in range(3)])
    lab.until(lambda: 1 in seen)
    lost.kill()
    return results_of(lab, others)


@pytest.mark.parametrize(
    ("make_loader", "samples", "steps"),
    [
        (split_by_sampler, 12, {28}),
        (split_by_rank, 12, {28}),
        (partial(split_by_rank, 13), 13, {35}),
        (partial(DataLoader, SplitStream()), 12, range(36, 50)),
        (partial(DataLoader, StatesWholeLength()), 12, range(36, 45)),
    ],
)
@simulated
def test_the_others_train_on_the_unshuffled_shard_of_a_lost_worker(lab, make_loader, samples, steps):
    seen = defaultdict(set)

    class Notes(Plain):
        def train_dataloader(self):
            return make_loader()

        def note(self, batch):
            seen[self.current_epoch].update(batch.tolist())

    def script():
        strategy = DecentralizedGossipStrategy()
        trainer = make_trainer(strategy, 1, num_nodes=3, max_epochs=7, use_distributed_sampler=False)
        trainer.fit(Notes())
        return trainer.global_step

    first, second = kill_one_of_three(lab, script, seen)
    assert first == second
    assert first in steps
    assert seen[4] | seen[5] == {*range(samples)}


@simulated
def test_fabrics_workers_take_turns_with_the_unshuffled_shard_of_a_lost_one(lab):
    seen = defaultdict(set)

    def script():
        fabric = Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1, num_nodes=3)
        fabric.launch()
        model = torch.nn.Linear(1, 1)
        model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.001))
        loader = fabric.setup_dataloaders(DataLoader(range(12)))
        for epoch in range(7):
            for batch in loader:
                time.sleep(0.1)
                seen[epoch].update(batch.tolist())
                optimizer.zero_grad()
                fabric.backward(model(batch.float()).square().sum())
                optimizer.step()
        fabric.save("model.pt", {"model": model})
        assert len(pickle.loads(pickle.dumps(loader.sampler))) == 4

    kill_one_of_three(lab, script, seen)
    assert seen[4] | seen[5] == {*range(12)}


@pytest.mark.parametrize("launcher", ["decgan run", "torchrun"])
@pytest.mark.parametrize("has_sampler", [False, True])
@simulated
def test_a_run_whose_setup_has_split_the_data_does_not_go_on_without_a_workers_share(lab, launcher, has_sampler):
    steps = []

    class Splits(SplitsInSetup):
        def train_dataloader(self):
            rank, size = (0, 1) if has_sampler else self.shard
            return DataLoader(range(rank, 24, size))

        def note(self, batch):
            steps.append(self.global_step)
            if has_sampler:
                self.trainer.strategy.min_workers = 1  # or the run would pause

    def script():
        options = {"callbacks": [ModelCheckpoint("saved")], "enable_checkpointing": True}
        options |= {"num_nodes": 1 if launcher == "decgan run" else 3, "use_distributed_sampler": has_sampler}
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=STEPS, **options)
        trainer.fit(Splits())

    machines = [lab.network.add() for _ in range(3)]
    if launcher == "torchrun":
        lab.torchrun(script, machines)
    else:
        for machine in machines:
            lab.run(script, machine, machines[0], variables(min_workers=3))
    *others, lost = lab.workers
    lab.until(lambda: 3 in steps)
    lost.kill()
    lab.finish()
    if has_sampler:
        assert all(worker.has_succeeded for worker in others)
        return
    assert all(isinstance(worker.error, WorkerLost) for worker in others)
    assert any("setup() has read the rank" in str(worker.error) for worker in others)
    assert bool([*lab.folder.glob("saved/last-*.ckpt")]) == (launcher == "decgan run")
