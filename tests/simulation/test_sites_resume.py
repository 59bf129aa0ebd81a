"""A site that resumes takes what never leaves it from its own checkpoint, whether it begins the run or joins it."""

import os
import shutil
import time
from contextlib import chdir
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated


class Remembers:
    def __init__(self, mark):
        super().__init__()
        self.marks = [mark, mark]

    def state_dict(self):
        return {"marks": self.marks}

    def load_state_dict(self, state):
        self.marks = state["marks"]


class Pool(Remembers, Callback):
    pass


class Samples(Remembers, LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.full((20,), float(self.site)))


class Model(LightningModule):
    def __init__(self, mark):
        super().__init__()
        self.weight, self.notes = torch.nn.Parameter(torch.zeros(1)), [mark, mark]
        self.register_buffer("statistics", torch.full((2,), mark))

    def training_step(self, batch):
        time.sleep(0.3)
        return (self.weight - batch).square().sum()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["notes"] = self.notes

    def on_load_checkpoint(self, checkpoint):
        self.notes = checkpoint["notes"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(site, path, **settings):
    """Mark all state with the site's number, or resume from `path` without marks. Return the marks at the end."""
    mark = 0 if path else site
    model, pool, samples = Model(mark), Pool(mark), Samples(mark)
    samples.site = site
    if not path:  # until sites have compared their data, they get the first worker's buffers
        model.on_train_start = lambda: model.statistics.fill_(mark)
    callbacks = [pool, ModelCheckpoint("saved", save_last=True)]
    options = {"callbacks": callbacks, "enable_checkpointing": True, "max_steps": 60 if path else 20}
    trainer = make_trainer(DecentralizedGossipStrategy(**settings), 1, **options)
    trainer.fit(model, samples, ckpt_path=path)
    return [int(model.statistics[0]), model.notes[0], pool.marks[0], samples.marks[0]]


def run(lab, program, joins=False):
    """Run two sites, each in a working directory of its own."""
    if not lab.workers:
        lab.kernel.variables.append((os.getcwd, os.chdir))
        lab.initial_values.append(lambda: lab.folder)

    def at_site(site):
        os.environ["DECGAN_INVITATIONS"] = os.path.abspath(os.environ["DECGAN_INVITATIONS"])
        os.makedirs(f"site{site}", exist_ok=True)
        os.chdir(f"site{site}")
        return program(site, min_workers=2 - joins)

    with chdir(lab.folder):
        first = lab.run(partial(at_site, 1))
    lab.wait(4 if joins else 0.1)
    with chdir(lab.folder):
        second = lab.run(partial(at_site, 2), join=first.machine)
    lab.finish()
    return first, second


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize(("data", "path"), [("own", "saved/last.ckpt"), (None, "last")])
@simulated
def test_each_site_resumes_its_buffers_entries_callbacks_and_data_module(lab, joins, data, path):
    settings = {"data": data, "own_attributes": [] if data else ["statistics"]}  # or DDP would send it
    run(lab, partial(fit, path=None, **settings))
    workers = run(lab, partial(fit, path=path, **settings), joins)
    assert [worker.result for worker in workers] == [[1] * 4, [2] * 4]


@simulated
def test_a_site_without_a_checkpoint_says_that_its_state_starts_afresh(lab):
    run(lab, partial(fit, path=None, data="own"))
    shutil.rmtree(lab.folder / "site2/saved")
    first, second = run(lab, partial(fit, path="last", data="own"))
    assert (first.result, second.result) == ([1] * 4, [0] * 4)
    assert second.said("starts afresh")


@simulated
def test_a_node_that_joins_loads_its_own_buffers_but_not_its_old_weights(lab):
    def program(site, **settings):
        model = Model(0)
        with Node(model, [model.configure_optimizers()], data="own", **settings) as node:
            saved = Model(site).state_dict() | {"weight": torch.tensor([float(site)])}
            node.load_state_dict(node.state_dict() | {"state_dict": saved})
            loaded = int(model.statistics[0]), round(model.weight.item())
            while node.progress < 40:
                time.sleep(0.3)
                node.step()
        return loaded

    assert [worker.result for worker in run(lab, program, joins=True)] == [(1, 1), (2, 1)]


@simulated
def test_a_site_that_had_joined_the_run_finds_its_own_checkpoint(lab):
    def train(site, **settings):
        Model.on_train_batch_start = lambda *_: time.sleep(0.5)  # so that the second site joins in time
        return fit(site, None, data="own", **settings)

    os.makedirs("site2/saved")  # a folder of an earlier run gives the files of a site that joins a suffix
    run(lab, train, joins=True)
    (file,) = (lab.folder / "site2/saved").glob("last-*")
    assert file.stem.count("-") == 2
    workers = run(lab, partial(fit, path="saved/last.ckpt", data="own"))
    assert [worker.result for worker in workers] == [[1] * 4, [2] * 4]
