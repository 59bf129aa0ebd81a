"""The package's own callbacks and module on a machine that joins late."""

import json
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy
from lightning_decgan.callbacks import ClassHistogram, RunSummary
from lightning_decgan.data import DigitsDataModule
from tests.distributed.models import make_trainer
from tests.simulation.climbers import Climber, Slope
from tests.simulation.runners import simulated


class Summarized(Climber):
    def train(self):
        self.summary = Path(f"{self.machine.address}.json")
        callbacks = [ClassHistogram(), RunSummary(self.summary)]
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=self.steps, callbacks=callbacks)
        self.module = Slope(self)
        trainer.fit(self.module, datamodule=DigitsDataModule())


@simulated
def test_the_summaries_of_both_machines_count_both(lab):
    first = Summarized(lab, steps=40).start()
    lab.wait(2)
    second = Summarized(lab, steps=40).start(first)
    lab.finish()
    for climber in (first, second):
        assert climber.worker.error is None
        summary = json.loads(climber.summary.read_text())
        assert (summary["workers"], summary["members"], len(summary["machines"])) == (2, [0, 1], 2)
        assert sum(machine["samples"] for machine in summary["machines"]) == summary["images_seen"]


class TrainsGAN(Climber):
    def train(self):
        gan = DecentralizedGANModule(nn.Linear(2, 2), nn.Linear(2, 1), latent_dim=2, keep_memory=False)
        gan.generator.register_forward_hook(lambda *_: self.batches.append(time.sleep(self.seconds)))
        trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 1, max_steps=2 * self.steps)
        trainer.fit(gan, DataLoader(-torch.ones(1000, 2), 2))


@simulated
def test_a_slower_worker_is_not_warned_of_the_gan_modules_moving_average(lab):
    first = TrainsGAN(lab, steps=60, seconds=0.25).start()
    lab.wait(1)
    second = TrainsGAN(lab, steps=60, seconds=0.75).start(first)
    lab.finish()
    assert second.worker.has_succeeded
    assert 10 < len(second.batches) < 30, "it has skipped"
    assert not second.worker.said("moving average")
