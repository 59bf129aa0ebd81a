"""No default sends a sample to a machine that joins, and none lets that machine train without the run's state."""

import itertools
import os
import shutil
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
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


def streams(machine):
    return DataLoader(Stream(machine))


def fit(kind, machine, make_loader=streams):
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=STEPS)
    trainer.fit(module := kind(), make_loader(machine))
    return module.kept.unique().item(), module.weight.item()


def loop(machine):
    """Do what `Calibrates` does in a plain loop, with a buffer, which only `data="own"` keeps from other machines."""
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(torch.zeros(1))
    module.weight.grad = -torch.ones(1)
    module.register_buffer("kept", torch.zeros(1, 3))
    with Node(module, [optimizer := torch.optim.SGD(module.parameters(), 1.0)], data="own") as node:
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


def looks_alike(machine):
    """Return a loader whose samples are the same on all machines, except in those that are not compared."""
    samples = torch.full((1000, 3), float(machine))
    samples[torch.linspace(0, 999, 8, dtype=torch.float64).long()] = 0.5
    return DataLoader(samples)


def reads_in_collate(machine):
    return DataLoader(range(1000), collate_fn=lambda rows: torch.full((len(rows), 3), float(machine)))


@pytest.mark.parametrize(
    ("make_loader", "options", "owner", "finding"),
    [
        (streams, {}, 1, "cannot be compared"),
        (looks_alike, {}, 1, "the machines have the same 1,000 samples"),
        (reads_in_collate, {}, 1, "each site trains on data of its own"),
        (reads_in_collate, {"data": "shared"}, 0, ""),
    ],
    ids=["stream", "looks alike", "read in collate_fn", "declared shared"],
)
@simulated
def test_a_batch_stays_on_its_machine_unless_the_data_is_declared_shared(lab, make_loader, options, owner, finding):
    workers = join_late(lab, partial(fit, KeepsFirstBatch, make_loader=make_loader), **options)
    assert [kept for kept, _ in results_of(lab, workers)] == [0, owner]
    assert all(worker.said(finding) for worker in workers)


@pytest.mark.parametrize("declaring", [0, 1])
@simulated
def test_one_machine_cannot_declare_the_data_of_another_shared(lab, declaring):
    def start(machine, **where):
        flags = variables(data="shared") if machine == declaring else variables()
        return lab.run(partial(fit, KeepsFirstBatch, machine), variables=flags, **where)

    first = start(0)
    lab.wait(2)
    workers = [first, start(1, join=first.machine)]
    assert [kept for kept, _ in results_of(lab, workers)] == [0, 1]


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


class CountsByKey(KeepsFirstBatch):
    """Counts its steps in a dictionary that begins empty."""

    def __init__(self, key):
        super().__init__()
        self.kept, self.key, self.counts = torch.zeros(1), key, Counter()

    def note(self, batch):
        self.counts[self.key] += 1


@pytest.mark.parametrize("key", [0, "steps"])
@simulated
def test_a_machine_is_refused_if_it_would_begin_the_counts_in_a_dictionary_afresh(lab, key):
    first, late = join_late(lab, partial(fit, partial(CountsByKey, key)))
    assert results_of(lab, [first]) == [(0, TRAINED)]
    assert late.error.code == 2
    assert late.said("--shared-attribute counts")


class CountsWithNumpy(KeepsFirstBatch):
    def __init__(self):
        super().__init__()
        self.count = np.int64(0)

    def note(self, batch):
        self.count += 1
        self.kept = torch.tensor(self.count)


@simulated
def test_a_number_of_numpy_is_sent_like_any_single_number(lab):
    assert results_of(lab, join_late(lab, partial(fit, CountsWithNumpy))) == [(STEPS, TRAINED)] * 2


COUNTING_SCRIPT = """
COUNT, STATE, LOSSES = 0, {{"machine": MACHINE, "count": 0}}, []


class Counts(KeepsFirstBatch):
    count = 0

    def note(self, batch):
        global COUNT
        LOSSES.append(0.5)
        {change}
"""


def fit_with_globals(change, machine):
    name = f"script_of_machine_{machine}"
    script = sys.modules[name] = ModuleType(name)
    vars(script).update(__file__=f"/{name}.py", KeepsFirstBatch=KeepsFirstBatch, MACHINE=machine)
    exec(COUNTING_SCRIPT.format(change=change), vars(script))
    return fit(script.Counts, machine)


@pytest.mark.parametrize(
    ("change", "name"), [("COUNT += 1", "COUNT"), ("STATE['count'] += 1", "STATE"), ("Counts.count += 1", "Counts")]
)
@simulated
def test_a_machine_is_refused_if_the_run_has_changed_a_number_in_a_global_variable(lab, change, name):
    first, late = join_late(lab, partial(fit_with_globals, f"self.kept = batch; {change}"))
    assert results_of(lab, [first]) == [(0, TRAINED)]
    assert late.error.code == 2
    assert late.said(f"in a global variable ({name})")


@simulated
def test_a_global_variable_that_is_declared_own_or_only_grows_lets_a_machine_join(lab):
    workers = join_late(lab, partial(fit_with_globals, "self.kept = batch; COUNT += 1"), own_attributes=["COUNT"])
    assert results_of(lab, workers) == [(0, TRAINED), (1, TRAINED)]


LOOP_SCRIPT = """
COUNT, loss = 0, None


def count():
    global COUNT
    COUNT += 1


class Counts(torch.nn.Linear):
    calls = 0

    def forward(self):
        {change}
        return self.weight.sum()


model = Counts(1, 1)
with Node(model, [optimizer := torch.optim.SGD(model.parameters(), 0.1)]) as node:
    first_calls = model.calls
    while node.progress < STEPS:
        time.sleep(0.2)
        loss = model().item()
        optimizer.step()
        node.step()
"""


def loop_with_globals(change, machine):
    name = f"script_of_machine_{machine}"
    script = sys.modules[name] = ModuleType(name)
    vars(script).update(__file__=f"/{name}.py", torch=torch, time=time, Node=Node, STEPS=STEPS)
    exec(LOOP_SCRIPT.format(change=change), vars(script))
    return script.first_calls


@pytest.mark.parametrize(("change", "name"), [("count()", "COUNT"), ("type(self).calls += 1", "Counts")])
@simulated
def test_a_node_is_refused_if_the_run_has_changed_a_global_variable_of_the_model(lab, change, name):
    first, late = join_late(lab, partial(loop_with_globals, change))
    results_of(lab, [first])
    assert late.error.code == 2
    assert late.said(f"--own-attribute {name}")


@simulated
def test_a_node_gets_the_counters_of_the_model_and_the_variables_of_its_loop_do_not_count(lab):
    workers = join_late(lab, partial(loop_with_globals, "self.calls += 1; count()"), own_attributes=["COUNT"])
    first, late = results_of(lab, workers)
    assert first == 0
    assert 10 <= late < STEPS  # the run had done ten steps when the second machine was started


class SavesItsBatch(Calibrates):
    def __init__(self, folder=None):
        super().__init__()
        self.save_hyperparameters()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["kept"] = self.kept

    def on_load_checkpoint(self, checkpoint):
        self.kept = checkpoint["kept"]


def save_or_resume(machine, steps, resumes=False, nodes=1, **settings):
    """Train in this machine's own folder. The hyperparameters hold an object, which needs unpickling."""
    folder = Path(f"machine{machine}").absolute()
    options = {"default_root_dir": folder, "callbacks": [ModelCheckpoint(save_last=True)], "enable_checkpointing": True}
    trainer = make_trainer(DecentralizedGossipStrategy(**settings), 1, num_nodes=nodes, max_steps=steps, **options)
    path = folder / "checkpoints/last.ckpt" if resumes else None
    loader = DataLoader(torch.full((10, 3), float(machine)))
    trainer.fit(module := SavesItsBatch(folder), loader, ckpt_path=path, weights_only=False)
    return module.kept.unique().item(), module.weight.item()


def on_two_nodes(lab, **arguments):
    def script():
        return save_or_resume(int(os.environ["RANK"]), nodes=2, **arguments)

    return lab.torchrun(script, [lab.network.add(), lab.network.add()])


@simulated
def test_a_machine_without_the_newest_checkpoint_resumes_from_its_shard_or_is_refused(lab):
    results_of(lab, on_two_nodes(lab, steps=10))
    assert not Path("machine1/checkpoints/last.ckpt").exists()
    shutil.copy2("machine0/checkpoints/last.ckpt", "outdated.ckpt")
    workers = on_two_nodes(lab, steps=STEPS, resumes=True)
    assert results_of(lab, workers) == [(7, TRAINED), (8, TRAINED)]
    for shards in [*Path().glob("machine*/checkpoints/.*.workers")]:
        shutil.rmtree(shards)
    for has_outdated_file in (False, True):
        if has_outdated_file:
            os.makedirs("machine1/checkpoints", exist_ok=True)
            shutil.copy2("outdated.ckpt", "machine1/checkpoints/last.ckpt")
            os.utime("machine1/checkpoints/last.ckpt", (0, 0))
        _, second = on_two_nodes(lab, steps=STEPS, resumes=True)
        lab.finish()
        assert second.error.code == 2
        assert second.said("without state that may hold samples: kept")


@simulated
def test_a_machine_is_refused_if_it_would_lack_what_the_run_has_resumed(lab):
    results_of(lab, [lab.run(partial(save_or_resume, 0, 10))])
    first, late = join_late(lab, lambda machine: save_or_resume(machine, 50, resumes=not machine))
    assert results_of(lab, [first]) == [(7, pytest.approx(50, abs=0.01))]
    assert late.said("--shared-attribute kept")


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
