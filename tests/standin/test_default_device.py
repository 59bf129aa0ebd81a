"""A program that makes its GPU the default device trains as one that does not."""

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import CatMetric

from lightning_decgan import DecentralizedGossipStrategy, PowerGossip
from lightning_decgan.callbacks import FidelityCallback, GossipMonitor, SampleGrid
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan.networks import DCGANDiscriminator, DCGANGenerator
from lightning_decgan.metrics import ClassifierFeatures
from tests import standin
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases

pytestmark = [pytest.mark.processes, standin.needs_compiler]

REPEATABLE = {
    "exact": {},
    "int8": {"compression": "int8"},
    "sparse": {"compression": "sparse"},
    "PowerGossip": {"compression": PowerGossip(1)},
}
BY_THE_CLOCK = {"few bits": {"max_mbit": 0.5}, "own pace": {"pace": "own"}, "sites": {"data": "own"}}


def with_default(device, program, *arguments):
    standin.load()
    torch.set_default_device(device)
    seed_everything(0, verbose=False)
    try:
        return nn.utils.parameters_to_vector(program(*arguments).parameters()).detach().cpu()
    finally:
        torch.set_default_device(None)


def shuffled_points():
    return DataLoader(TensorDataset(torch.randn(48, 64, device="cpu")), 4, shuffle=True)


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.errors = nn.Linear(64, 64), CatMetric()

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := (self.layer(*batch) - 1).square().mean(), sync_dist=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.errors.update((self.layer(*batch) - 1).square().mean(1))

    def on_validation_epoch_end(self):
        self.log("error", self.errors.compute().mean(), sync_dist=True)
        self.errors.reset()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


def fit_and_resume(settings, folder):
    for epochs, checkpoint in ((1, None), (2, "last")):
        saving = {"callbacks": [ModelCheckpoint(folder, monitor="error", save_last=True)], "enable_checkpointing": True}
        trainer = make_trainer(
            DecentralizedGossipStrategy(**settings), 2, max_epochs=epochs, accelerator="standin", **saving
        )
        trainer.fit(module := Regression(), shuffled_points(), shuffled_points(), ckpt_path=checkpoint)
    return module


def fit_with_fabric():
    fabric = Fabric(accelerator="standin", devices=2, strategy="decentralized_gossip")
    fabric.launch()
    layer = nn.Linear(64, 2).to(fabric.device)
    model, optimizer = fabric.setup(layer, torch.optim.Adam(layer.parameters(), 0.01))
    for (points,) in fabric.setup_dataloaders(shuffled_points()):
        optimizer.zero_grad()
        fabric.backward(model(points).square().mean())
        optimizer.step()
    fabric.strategy.average()
    return layer


def fit_gan(folder):
    shape = {"channels": 1, "image_size": 8, "num_classes": 10, "width": 8}
    gan = DecentralizedGANModule(DCGANGenerator(**shape), DCGANDiscriminator(**shape))
    scores = FidelityCallback(ClassifierFeatures(1, 8, 10), samples=100, min_real_images=400)
    callbacks = [scores, GossipMonitor(), SampleGrid()]
    trainer = make_trainer(
        "decentralized_gossip", 2, max_epochs=1, limit_train_batches=4, accelerator="standin", callbacks=callbacks,
        default_root_dir=folder,
    )  # fmt: skip
    trainer.fit(gan, datamodule=DigitsDataModule())
    assert scores.scores
    return gan


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    standin.build()
    cases = {}
    for default, forms in (("cpu", REPEATABLE), ("standin", REPEATABLE | BY_THE_CLOCK)):
        for name, settings in forms.items():
            cases[f"{name}, {default}"] = with_default, default, fit_and_resume, settings, tmp_path_factory.mktemp("a")
        cases[f"Fabric, {default}"] = with_default, default, fit_with_fabric
    cases["GAN, standin"] = with_default, "standin", fit_gan, tmp_path_factory.mktemp("gan")
    return run_cases(2, cases)


@pytest.mark.parametrize("form", [*REPEATABLE, "Fabric"])
def test_the_default_device_does_not_change_the_result(found, form):
    torch.testing.assert_close(found[f"{form}, standin"], found[f"{form}, cpu"])


@pytest.mark.parametrize("form", [*BY_THE_CLOCK, "GAN"])
def test_workers_end_with_the_same_weights(found, form):
    weights, others = found[f"{form}, standin"]
    assert weights.isfinite().all()
    assert torch.equal(weights, others)


def test_a_data_module_shuffles_in_the_same_order_on_one_device():
    def first_rows(default_device):
        data = DigitsDataModule()
        data.setup("fit")
        torch.manual_seed(0)
        with torch.device(default_device):
            return [*data.train_dataloader().sampler][:20]

    assert first_rows("meta") == first_rows("cpu") != [*range(20)]
