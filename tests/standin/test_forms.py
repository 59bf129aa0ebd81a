"""Every form of training runs on a device that refuses what a GPU refuses, and gives what the CPU gives."""

import os
import time

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from support import harness
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy, Node, OuterNesterov, PowerGossip
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.optim import OptimisticAdam
from tests import standin
from tests.distributed.models import make_trainer
from tests.distributed.quantizers import AsParameters, points, state_of
from tests.distributed.workers import run_cases
from tests.standin import skipping
from tests.unit.networks import CHANNELS, DISCRIMINATORS, GENERATORS

pytestmark = [pytest.mark.processes, standin.needs_compiler]

REPEATABLE = {
    "exact": {"compression": "exact"},
    "exact order": {"overlap": False},
    "bfloat16": {"compression": "bfloat16"},
    "int8": {"compression": "int8"},
    "sparse": {"compression": "sparse"},
    "PowerGossip": {"compression": PowerGossip(1)},
    "outer step": {"outer": OuterNesterov(), "gossip_every": 2},
}
BY_THE_CLOCK = {
    "the defaults": {},
    "late": {"max_delay": None},
    "auto": {"compression": "auto"},
    "auto in few bits": {"max_mbit": 0.5},
    "auto with an outer step": {"compression": "auto", "outer": OuterNesterov()},
    "own pace": {"pace": "own"},
    "own pace in few bits": {"pace": "own", "max_mbit": 0.5},
}


class Pulled(LightningModule):
    """Each worker is pulled to its own number, so only gossip keeps the two together."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(-1, 1, 64 * 96).view(64, 96))

    def training_step(self, batch, batch_idx):
        time.sleep(0.005)
        self.log("loss", loss := (self.weight - self.global_rank).square().sum())
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("mean", self.weight.mean(), sync_dist=True, batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def fit(accelerator, settings, folder=None, checkpoint=None, steps=60):
    standin.load()
    module, strategy = Pulled(), DecentralizedGossipStrategy(**settings)
    savers = [ModelCheckpoint(folder, "{step}", every_n_train_steps=25, save_top_k=-1)] if folder else []
    more = {"callbacks": savers, "enable_checkpointing": bool(folder), "accelerator": accelerator}
    trainer = make_trainer(strategy, 2, max_steps=steps, **more)
    trainer.fit(module, DataLoader(range(40)), DataLoader(range(2)), ckpt_path=checkpoint)
    assert strategy.root_device.type == accelerator
    return module.weight.detach().cpu(), strategy.consensus_distance


def resume(folder, settings):
    whole = fit("standin", settings, folder)
    return whole, fit("standin", settings, checkpoint=folder / "step=25.ckpt")


def fit_gan(accelerator, settings):
    standin.load()
    seed_everything(0, verbose=False)
    gan = DecentralizedGANModule(GENERATORS["dcgan"](3), DISCRIMINATORS["dcgan_spectral"](3), loss="hinge")
    size, before = gan.discriminator.image_size, nn.utils.parameters_to_vector(gan.parameters()).detach().clone()
    images = TensorDataset(torch.rand(32, CHANNELS, size, size) * 2 - 1, torch.arange(32) % 3)
    trainer = make_trainer(DecentralizedGossipStrategy(**settings), 2, max_epochs=2, accelerator=accelerator)
    trainer.fit(gan, DataLoader(images, 4))
    return nn.utils.parameters_to_vector(gan.parameters()).detach().cpu() - before


def fit_with_fabric(accelerator):
    standin.load()
    fabric = Fabric(accelerator=accelerator, devices=2, strategy=FabricStrategy(compression="exact"))
    fabric.launch()
    torch.manual_seed(0)
    layer = nn.Linear(3, 2).to(fabric.device)  # first: unlike CUDA, this device replaces the parameters that it gets
    model, optimizer = fabric.setup(layer, torch.optim.Adam(layer.parameters(), lr=0.1))
    for _ in range(10):
        optimizer.zero_grad()
        fabric.backward((model(torch.ones(1, 3, device=fabric.device)) - fabric.global_rank).square().sum())
        optimizer.step()
    fabric.strategy.average()
    assert layer.weight.device.type == accelerator
    return layer.weight.detach().cpu()


def train_codebook(device):
    standin.load()
    torch.manual_seed(int(os.environ["RANK"]))
    module = nn.ModuleList([nn.Linear(1, 1), layer := AsParameters()]).to(device)
    with Node(module, [OptimisticAdam(module[0].parameters())], compression="exact") as node:
        while node.progress < 10:
            layer(points(64)[None].to(device))
            node.step()
    return state_of(layer.cpu())


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    standin.build()
    cases = {}
    for where in ("cpu", "standin"):
        # 25 steps are an epoch, a validation and the beginning of the next epoch.
        cases |= {f"{name}, {where}": (fit, where, settings, None, None, 25) for name, settings in REPEATABLE.items()}
        cases |= {f"GAN, {where}": (fit_gan, where, REPEATABLE["exact"]), f"codebook, {where}": (train_codebook, where)}
    cases |= {name: (fit, "standin", settings) for name, settings in BY_THE_CLOCK.items()}
    cases |= {"GAN, own pace": (fit_gan, "standin", {"pace": "own", "compression": "auto"})}
    for name in ("exact", "auto in few bits"):
        cases[f"resumed, {name}"] = resume, tmp_path_factory.mktemp("saved"), (REPEATABLE | BY_THE_CLOCK)[name]
    return run_cases(2, cases)


@pytest.mark.parametrize("form", [*REPEATABLE, "GAN", "codebook"])
def test_a_form_that_is_repeatable_gives_the_cpus_result(found, form):
    torch.testing.assert_close(found[f"{form}, standin"], found[f"{form}, cpu"], rtol=1e-3, atol=1e-4)


def test_fabric_gives_the_cpus_result():
    standin.build()
    on_cpu, on_device = (run_cases(2, {"": (fit_with_fabric, where)})[""] for where in ("cpu", "standin"))
    torch.testing.assert_close(on_device, on_cpu)


@pytest.mark.parametrize("form", BY_THE_CLOCK)
def test_a_form_that_goes_by_the_clock_keeps_workers_together(found, form):
    (weight, distance), (others, _) = found[form]
    without_gossip = 0.5 * (1 - 0.98**60) * weight.numel() ** 0.5
    assert torch.equal(weight, others)
    assert distance < without_gossip / 2


def test_a_gan_trains_at_its_own_pace(found):
    change, others = found["GAN, own pace"]
    assert torch.equal(change, others)
    assert 0 < change.norm() < float("inf")


def test_a_run_is_resumed(found):
    for (whole, _), (resumed, _) in found["resumed, exact"]:
        assert torch.equal(whole, resumed)
    for (whole, _), (resumed, _) in found["resumed, auto in few bits"]:
        torch.testing.assert_close(whole, resumed, rtol=0, atol=0.02)  # other swaps are late


def join(devices):
    standin.load()
    worker, layer = harness.own_number(), nn.Linear(80, 80)
    optimizer = torch.optim.Adam(layer.to(devices[worker]).parameters(), lr=0.01)
    skipping.count_newcomer_as_slower()
    with Node(layer, [optimizer], min_workers=2, max_mbit=1, pace="own") as node:
        for _ in skipping.steps(node, 130):
            optimizer.zero_grad()
            (layer.weight - 0.1).square().sum().backward()
            optimizer.step()
            time.sleep(0.01)
            node.step()
    return layer.weight.cpu().tolist(), node.engine.measurements.totals.swaps


@pytest.mark.parametrize("devices", [("cpu", "standin"), ("standin", "cpu")])
def test_a_device_and_a_cpu_train_together_whichever_joins(devices):
    standin.build()
    (weight, swaps), (others, _) = harness.run_workers(2, join, devices, is_open=True, seconds=300).values()
    assert weight == others
    assert swaps > 0
    torch.testing.assert_close(torch.tensor(weight), torch.full((80, 80), 0.1), rtol=0, atol=0.02)
