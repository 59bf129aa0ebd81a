"""The features of a GAN's score and the centres of its groups stay on their machine, however alike the data looks."""

import os
import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy
from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.data.groups import Grouping
from tests.distributed.models import make_trainer
from tests.simulation.commands import on_two_machines, results_of, variables
from tests.simulation.runners import simulated

IMAGES = torch.linspace(-1, 1, 40 * 4).view(40, 1, 2, 2).roll(1).square()


class Pixels(torch.nn.Flatten):
    name, num_features = "pixels", 4


class Draws(LightningModule):
    """Draws black images, and calls `on_draw` before."""

    def __init__(self, on_draw):
        super().__init__()
        self.weight, self.on_draw = torch.nn.Parameter(torch.zeros(1)), on_draw

    def training_step(self, batch):
        self.trainer.strategy.min_workers = 1
        time.sleep(0.1)
        return self.weight.sum()

    def validation_step(self, batch):
        pass

    def sample(self, count):
        self.on_draw()
        return -torch.ones(count, 1, 2, 2)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def score(machine, on_draw=bool):
    """Train on the same samples as all machines, and validate on images that are darker with each machine."""
    scores = FidelityCallback(Pixels(), samples=20, kernel_subset_size=10)
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_epochs=1, callbacks=[scores])
    trainer.fit(Draws(on_draw), DataLoader(torch.ones(8)), DataLoader(IMAGES - machine / 2, 8))
    return scores.scores["frechet_distance"]


def distance_from_black(images):
    features = images.flatten(1).double()
    return pytest.approx(float((features.mean(0) + 1).square().sum() + features.T.cov().trace()), rel=1e-4)


@simulated
def test_the_first_worker_of_a_site_scores_all_of_its_own_images_and_gets_no_others(lab):
    assert on_two_machines(lab, score) == [distance_from_black(IMAGES)] * 2


@simulated
def test_with_shared_data_the_workers_gather_their_features(lab):
    pooled = torch.cat([IMAGES[::2], IMAGES[1::2] - 0.5])
    assert on_two_machines(lab, score, data="shared") == [distance_from_black(pooled)] * 2


@simulated
def test_the_next_worker_scores_if_the_first_is_lost_meanwhile(lab):
    first = lab.run(partial(score, 0, lambda: os.kill(os.getpid(), 9)), variables=variables(min_workers=2))
    second = lab.run(partial(score, 1), join=first.machine, variables=variables(min_workers=2))
    assert results_of(lab, [second]) == [distance_from_black(IMAGES - 0.5)]


class MarkedDigits(DigitsDataModule):
    """The same images everywhere, but the centres of their groups hold the machine's number."""

    def setup(self, stage):
        super().setup(stage)
        self.groups, self._grouping = 2, Grouping(torch.rand(8, 1, 8, 8), 2)
        self.state_dict()["_centers"].fill_(self.machine)


@pytest.mark.parametrize(("options", "marks"), [({}, [0, 1]), ({"data": "shared"}, [0, 0])])
@simulated
def test_the_centres_of_groups_stay_unless_the_data_is_declared_shared(lab, options, marks):
    def script(machine):
        data = MarkedDigits()
        data.machine = machine
        generator = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Unflatten(1, (1, 8, 8)))
        discriminator = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 1))
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=2, limit_val_batches=0)
        trainer.fit(DecentralizedGANModule(generator, discriminator, latent_dim=2), data)
        return data.state_dict()["_centers"].unique().item()

    assert on_two_machines(lab, script, **options) == marks
