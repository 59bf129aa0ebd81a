"""No default sends a sample to a machine that joins, and none lets that machine train without the run's state."""

import itertools
import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader, IterableDataset

from lightning_decgan import DecentralizedGossipStrategy, Node
from tests.distributed.models import make_trainer
from tests.simulation.commands import results_of, variables
from tests.simulation.runners import simulated

STEPS = 30
TRAINED = pytest.approx(STEPS, abs=0.01)  # each step adds 1 to the weight


class Stream(IterableDataset):
    """Samples that cannot be compared. Each holds the number of its machine."""

    def __init__(self, machine):
        self.machine = machine

    def __iter__(self):
        return itertools.repeat(torch.full((3,), float(self.machine)))


class KeepsFirstBatch(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.kept = torch.nn.Parameter(torch.zeros(1)), None

    def training_step(self, batch):
        time.sleep(0.2)
        self.note(batch)
        return -self.weight.sum()

    def note(self, batch):
        if self.kept is None:
            self.kept = batch

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


class Calibrates(KeepsFirstBatch):
    """Changes a tensor in one early step, which a machine that joins never runs."""

    def __init__(self):
        super().__init__()
        self.kept = torch.zeros(1, 3)

    def note(self, batch):
        if self.global_step == 1:
            self.kept = batch + 7


def fit(kind, machine):
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=STEPS)
    trainer.fit(module := kind(), DataLoader(Stream(machine)))
    return module.kept.unique().item(), module.weight.item()


def loop(machine):
    """Do what `Calibrates` does in a plain loop, with a buffer."""
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(torch.zeros(1))
    module.weight.grad = -torch.ones(1)
    module.register_buffer("kept", torch.zeros(1, 3))
    with Node(module, [optimizer := torch.optim.SGD(module.parameters(), 1.0)]) as node:
        while node.progress < STEPS:
            time.sleep(0.2)
            if node.progress == 1:
                module.kept += machine + 7
            optimizer.step()
            node.step()
    return module.kept.unique().item(), module.weight.item()


def join_late(lab, script, **options):
    first = lab.run(partial(script, 0), variables=variables(**options))
    lab.wait(2)
    return first, lab.run(partial(script, 1), join=first.machine, variables=variables(**options))


@pytest.mark.parametrize(("options", "owner"), [({}, 1), ({"data": "shared"}, 0)], ids=str)
@simulated
def test_a_batch_of_data_that_cannot_be_compared_stays_on_its_machine_unless_it_is_declared_shared(lab, options, owner):
    workers = join_late(lab, partial(fit, KeepsFirstBatch), **options)
    assert results_of(lab, workers) == [(0, TRAINED), (owner, TRAINED)]
    assert [len(worker.said("counts as private")) for worker in workers] == [not options] * 2


both_programs = pytest.mark.parametrize("script", [partial(fit, Calibrates), loop], ids=["Trainer", "Node"])


@both_programs
@simulated
def test_a_machine_that_would_lack_a_changed_attribute_is_refused_with_the_flag_and_the_run_goes_on(lab, script):
    first, late = join_late(lab, script)
    assert results_of(lab, [first]) == [(7, TRAINED)]
    assert late.error.code == 2
    (line,) = late.said("--shared-attribute kept")
    assert "--own-attribute kept" in line


@both_programs
@pytest.mark.parametrize(("flag", "kept"), [("shared_attributes", 7), ("own_attributes", 0)])
@simulated
def test_with_either_flag_of_that_refusal_the_machine_joins(lab, script, flag, kept):
    workers = join_late(lab, script, **{flag: ["kept"]})
    assert results_of(lab, workers) == [(7, TRAINED), (kept, TRAINED)]


@simulated
def test_a_worker_whose_first_step_takes_longer_is_not_taken_for_one_that_has_slept(lab):
    class Quick(KeepsFirstBatch):
        def training_step(self, batch):
            time.sleep((0.055, 0.105)[self.global_rank] if self.global_step == 0 else 0.005)
            return -self.weight.sum()

    def script():
        make_trainer(DecentralizedGossipStrategy(), 1, max_steps=120).fit(Quick(), DataLoader(torch.zeros(8000), 16))

    machines = [lab.network.add(latency_seconds=0.02) for _ in range(2)]
    workers = [lab.run(script, machine, machines[0], variables(min_workers=2)) for machine in machines]
    results_of(lab, workers)
    assert [worker.said("has missed steps") for worker in workers] == [[], []]
