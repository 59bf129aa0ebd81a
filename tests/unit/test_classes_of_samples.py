"""Of which classes a conditional GAN draws: all alike for people, as many as there are real ones for scores."""

from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import torch
from torch import nn

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.sample_grid import draw as draw_in_callback
from lightning_decgan.gan_trainer.drawn import draw
from lightning_decgan.metrics import ClassifierFeatures

CLASSES = 300  # more than are drawn at a time


class Telltale(nn.Module):
    """Images that say of which class they are."""

    latent_dim, num_classes = 2, CLASSES

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))

    def forward(self, latent, labels):
        return self.weight * labels.view(-1, 1, 1, 1).float().expand(-1, 1, 8, 8)


class Critic(Telltale):
    def forward(self, images, labels):
        return self.weight * images.mean((1, 2, 3))


@pytest.fixture(scope="module")
def gan():
    return DecentralizedGANModule(Telltale(), Critic())


def counts(images):
    found = torch.bincount(images[:, 0, 0, 0].long(), minlength=CLASSES)
    return int(found.min()), int(found.max())


def test_what_is_drawn_has_every_class_alike(gan):
    assert counts(draw(gan, 1000)) == (3, 4)
    assert counts(draw(gan, 5, labels=7)) == (0, 5)


@pytest.mark.parametrize("workers", [1, 3, 4])
def test_scores_are_of_as_many_images_of_each_class_as_there_are_real_ones(gan, workers):
    real, drawn = torch.cat([torch.zeros(900), torch.arange(1, 101)]).long()[torch.randperm(1000)], []
    for worker in range(workers):
        callback = FidelityCallback(ClassifierFeatures(1, 8, 10), samples=2000, batch_size=64)
        callback.fidelity = Mock(compute=dict, update=lambda images, real: real or drawn.append(images))
        trainer = SimpleNamespace(
            world_size=workers,
            callbacks=[callback],
            val_dataloaders=None,
            global_rank=worker,
            sanity_checking=False,
            global_step=0,
            strategy=Mock(),
            fit_loop=MagicMock(),
        )
        labels = real[worker::workers]
        callback.on_validation_batch_end(trainer, gan, None, (torch.zeros(len(labels), 1, 8, 8), labels), 0)
        callback.on_validation_epoch_end(trainer, gan)
    found = torch.cat(drawn)[:, 0, 0, 0].long().bincount(minlength=CLASSES)
    assert found.sum() == 2000
    assert abs(found[0] - 1800) <= workers
    assert found[1:101].sub(2).abs().max() <= 1
    assert not found[101:].any()


def test_a_module_that_is_no_gan_of_ours_is_asked_as_it_was():
    asked = []
    draw_in_callback(SimpleNamespace(sample=lambda n: asked.append(n), num_classes=3), 5, None)
    assert asked == [5]


def test_scores_are_of_the_real_images_as_the_gan_sees_them():
    class Rescaled(DecentralizedGANModule):
        def real_images(self, batch):
            return batch[0] * 2 - 1

    callback = FidelityCallback(ClassifierFeatures(1, 8, 10))
    callback.fidelity = Mock()
    batch = (torch.zeros(3, 1, 8, 8), torch.arange(3))
    callback.on_validation_batch_end(Mock(sanity_checking=False), Rescaled(Telltale(), Critic()), None, batch, 0)
    assert callback.fidelity.update.call_args.args[0].unique().tolist() == [-1]
