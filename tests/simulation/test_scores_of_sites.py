"""Scores are compared only if the same sites have measured them."""

import os
import time
from contextlib import chdir
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.callbacks import BestCheckpoint
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

SCORE = "frechet_distance"


class Best(BestCheckpoint):
    setup = ModelCheckpoint.setup  # it needs no FidelityCallback here


class Scored(LightningModule):
    """Reports each validation as (step, workers), and logs `score(step, workers)`."""

    def __init__(self, score, report):
        super().__init__()
        self.weight, self.score, self.report = torch.nn.Parameter(torch.zeros(1)), score, report

    def training_step(self, batch):
        time.sleep(0.5)
        return (self.weight - batch).square().sum()

    def validation_step(self, batch):
        self.log(SCORE, float(self.score(self.global_step, self.trainer.world_size)), sync_dist=True)

    def on_validation_end(self):
        self.report((self.global_step, self.trainer.world_size))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Machines:
    """Starts machines that each work in a folder of their own, and have as many samples as the others."""

    def __init__(self, lab, score, callbacks=lambda: [Best("saved")], **settings):
        self.lab, self.score, self.callbacks, self.settings = lab, score, callbacks, settings
        self.validations, self.hosts, self.training_samples = [], {}, 200
        lab.kernel.variables.append((os.getcwd, os.chdir))
        lab.initial_values.append(lambda: lab.folder)

    def start(self, name, samples, join=None, steps=1000, path=None):
        machine = self.hosts[name] = self.hosts.get(name) or self.lab.network.add()
        with chdir(self.lab.folder):
            return self.lab.run(partial(self._fit, name, samples, steps, path), machine, self.hosts.get(join))

    def _fit(self, name, samples, steps, path):
        os.environ["DECGAN_INVITATIONS"] = os.path.abspath(os.environ["DECGAN_INVITATIONS"])
        os.makedirs(name, exist_ok=True)
        os.chdir(name)
        options = {"val_check_interval": 5, "check_val_every_n_epoch": None, "num_sanity_val_steps": 0}
        options |= {"callbacks": self.callbacks(), "enable_checkpointing": True, "max_steps": steps}
        trainer = make_trainer(DecentralizedGossipStrategy(**self.settings), 1, **options)
        loaders = (DataLoader(torch.full((count,), samples)) for count in (self.training_samples, 2))
        trainer.fit(Scored(self.score, lambda seen: self.validations.append(seen)), *loaders, ckpt_path=path)
        return trainer.global_step

    def validate(self, workers):
        """Wait for the next validation with this many workers and for its checkpoints, and return its step."""
        self.validations.clear()
        self.lab.until(lambda: self.validations and self.validations[-1][1] == workers)
        self.lab.wait(0.4)
        return self.validations[-1][0]

    def best_step(self, name):
        (file,) = (self.lab.folder / name / "saved").glob("best*")
        return torch.load(file)["global_step"]


def worse_with_time_and_workers(step, workers):
    return 1000 * workers + step


@pytest.mark.parametrize("data", [None, "own"])
@simulated
def test_the_best_checkpoint_follows_a_new_site_and_waits_for_an_absent_one(lab, data):
    machines = Machines(lab, worse_with_time_and_workers, data=data)
    anna = machines.start("anna", 1.0)
    machines.validate(1)
    ben = machines.start("ben", -5.0, join="anna")
    with_ben = machines.validate(2)
    assert machines.best_step("anna") == with_ben
    ben.kill()
    machines.validate(1)
    ben = machines.start("ben", -5.0, join="anna")
    machines.validate(2)
    assert machines.best_step("anna") == with_ben, "neither a score without Ben nor a worse one with him counts"
    ben.kill()
    machines.start("cleo", 30.0, join="anna")
    assert machines.validate(2) == machines.best_step("anna"), "she has as many samples as Ben, but others"
    assert not anna.said("ModelCheckpoint")


@simulated
def test_a_machine_with_the_same_data_changes_nothing(lab):
    machines = Machines(lab, worse_with_time_and_workers)
    anna = machines.start("anna", 1.0)
    first = machines.validate(1)
    machines.start("twin", 1.0, join="anna")
    machines.validate(2)
    assert machines.best_step("anna") == first
    assert not anna.said("cannot be compared")


@simulated
def test_a_run_that_is_resumed_without_a_site_keeps_the_best_checkpoint_of_both(lab):
    def callbacks():
        return [Best("saved"), ModelCheckpoint("saved", "last", enable_version_counter=False)]

    machines = Machines(lab, worse_with_time_and_workers, callbacks, data="own", min_workers=2)
    machines.start("anna", 1.0, steps=5)
    machines.start("ben", -5.0, join="anna", steps=5)
    lab.finish()
    machines.settings["min_workers"] = 1
    anna = machines.start("anna", 1.0, steps=10, path="saved/last.ckpt")
    lab.finish()
    assert (anna.result, machines.best_step("anna")) == (10, 5)
    assert anna.said("a site is absent, so the scores from step 10 on cannot be compared")


@simulated
def test_early_stopping_starts_anew_with_a_new_site_and_a_plain_checkpoint_is_warned_of(lab):
    def callbacks():
        return [EarlyStopping(SCORE, patience=2), ModelCheckpoint("saved", "best", SCORE)]

    machines = Machines(lab, lambda step, workers: 1000 * workers - step, callbacks, data="own")
    anna = machines.start("anna", 1.0, steps=40)
    machines.validate(1)
    ben = machines.start("ben", -5.0, join="anna", steps=40)
    assert machines.validate(2) < 30
    lab.finish()
    assert (anna.result, ben.result) == (40, 40), "the score has improved all the time"
    for worker in (anna, ben):
        (line,) = worker.said("cannot be compared with those before")
        assert f"ModelCheckpoint(monitor='{SCORE}') starts anew, and leaves" in line


@pytest.mark.parametrize("data", [None, "own"])
@simulated
def test_a_machine_that_resumes_with_other_samples_is_no_new_site(lab, data):
    def callbacks():
        return [EarlyStopping(SCORE, patience=3), ModelCheckpoint("saved", "last", enable_version_counter=False)]

    machines = Machines(lab, lambda step, workers: 1.0, callbacks, data=data)
    machines.start("anna", 1.0, steps=15)
    lab.finish()
    machines.training_samples += 2
    anna = machines.start("anna", 2.0, path="saved/last.ckpt")
    lab.finish()
    assert anna.result <= 20
    assert not anna.said("cannot be compared")
