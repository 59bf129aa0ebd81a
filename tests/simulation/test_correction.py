"""Sites with unlike quadratic losses reach the pooled optimum, and their corrections add up to zero."""

import copy
import os
import time
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import pytest
import torch
from lightning.fabric import Fabric
from lightning.fabric.plugins import MixedPrecision
from lightning.pytorch import LightningModule, plugins
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.data.partition import ShardSampler
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.optim import ExtraSGD, OptimisticAdam, OptimisticSOAP
from tests.distributed.models import make_trainer
from tests.simulation.lab import Lab
from tests.simulation.runners import run_workers, simulate, simulated

SGD = partial(torch.optim.SGD, lr=0.25)


class Bowl(LightningModule):
    def __init__(self, site):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(site.size, dtype=site.dtype))
        self.site = lambda: site  # hidden in a function, as it is no state of the program

    def forward(self):
        site = self.site()
        time.sleep(site.seconds * site.lab.random.uniform(0.97, 1.03))
        return (site.curvature * (self.weight - site.centre).square()).sum() / 2

    def training_step(self, batch):
        return self()

    def configure_optimizers(self):
        return self.site().optimizer(self.parameters())


@dataclass(eq=False)
class Site:
    """A machine whose loss has a centre and a curvature of its own."""

    lab: Lab
    steps: int = 120
    weight: float = 1.0
    seconds: float = 0.02
    size: int | tuple = 300
    dtype: torch.dtype = torch.float64
    optimizer: object = SGD
    rate_falls: bool = False
    settings: dict = field(default_factory=dict)
    checkpoint: dict | None = None
    node: Node | None = None

    def prepare(self, number):
        random = torch.Generator().manual_seed(number)
        self.centre = torch.randn(self.size, generator=random, dtype=self.dtype)
        self.curvature = 0.5 + torch.rand(self.size, generator=random, dtype=self.dtype)
        self.settings = {"data": "own", "site_weight": self.weight} | self.settings
        self.module = Bowl(self)

    def start(self, first=None, program="plain_loop", mbit=1000, number=None):
        self.prepare(len(self.lab.workers) if number is None else number)
        self.machine = self.lab.network.add(mbit=mbit, latency_seconds=0.001)
        self.worker = self.lab.run(getattr(self, program), self.machine, first and first.machine)
        return self

    def plain_loop(self):
        optimizer = self.module.configure_optimizers()
        falling = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - 1.1 * step / self.steps, 0))
        with Node(self.module, [optimizer], [falling] * self.rate_falls, **self.settings) as self.node:
            if self.checkpoint:
                self.node.load_state_dict(self.checkpoint)
            while self.node.progress < self.steps:
                optimizer.zero_grad()
                (self.module() * (-1 if optimizer.defaults["maximize"] else 1)).backward()
                if isinstance(optimizer, ExtraSGD):
                    optimizer.extrapolate()
                    optimizer.zero_grad()
                    self.module().backward()
                optimizer.step()
                if self.rate_falls:
                    falling.step()
                self.node.step()
            self.node.average()  # ends the open swaps
            self.correction = self.node.engine._parts.correction.values

    def trainer(self, **options):
        options |= {"max_steps": self.steps, "accumulate_grad_batches": 2, "gradient_clip_val": 6.0}
        trainer = make_trainer(DecentralizedGossipStrategy(**self.settings), 1, **options)
        trainer.fit(self.module, DataLoader(torch.zeros(1000)))

    def scaled_trainer(self):
        self.trainer(plugins=plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=20)))

    def fabric(self):
        precision = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=20))
        strategy = FabricStrategy(**self.settings)
        fabric = Fabric(accelerator="cpu", strategy=strategy, devices=1, plugins=precision)
        fabric.launch()
        module, optimizer = fabric.setup(self.module, self.module.configure_optimizers())
        while strategy.progress < self.steps:
            optimizer.zero_grad()
            fabric.backward(module())
            if not optimizer.defaults["fused"]:
                fabric.clip_gradients(module, optimizer, max_norm=6.0)
            optimizer.step()
        strategy.average()  # a simulated process does not end its training when it exits


def start(lab, *sites, **how):
    for site in sites:
        site.start(sites[0], **how)
        lab.wait(0.1)
    return sites


def error(sites):
    """Wait for the end, and return the largest distance of a weight from the optimum of all sites' losses."""
    sites[0].lab.finish()
    assert all(site.worker.has_succeeded for site in sites)
    optimum = sum(s.weight * s.curvature * s.centre for s in sites) / sum(s.weight * s.curvature for s in sites)
    largest = max(float((site.module.weight.detach() - optimum).abs().max()) for site in sites)
    sites[0].lab.note(f"the largest error is {largest:.2g}")
    return largest


def assert_sum_is_zero(sites):
    assert all(site.correction.abs().max() > 0.1 for site in sites)
    assert sum(site.correction for site in sites).abs().max() < 1e-12


@simulated
def test_sites_of_unequal_weight_and_pace_reach_the_pooled_optimum(lab):
    sites = start(lab, Site(lab, 480), Site(lab, 480, weight=3), Site(lab, 480, weight=2, seconds=0.05))
    assert error(sites) < 1e-10
    assert [site.correction.numel() for site in sites] == [512] * 3, "one model in whole blocks, for all neighbours"
    assert_sum_is_zero(sites)


@pytest.mark.parametrize("settings", [{"site_correction": False}, {"overlap": False}, {"data": "shared"}], ids=str)
@simulated
def test_nothing_is_corrected_if_turned_off_or_in_the_exact_order_or_on_shared_data(lab, settings):
    sites = start(lab, *(Site(lab, 40, settings=settings | {"min_workers": 2}) for _ in range(2)))
    lab.finish()
    assert [site.correction for site in sites] == [None, None]


@simulated
def test_without_the_correction_sites_miss_the_pooled_optimum(lab):
    assert error(start(lab, *(Site(lab, settings={"site_correction": False}) for _ in range(2)))) > 0.02


@simulated
def test_extragradient_steps_reach_the_pooled_optimum_at_a_constant_rate(lab):
    program = {"optimizer": partial(ExtraSGD, lr=0.25), "settings": {"min_workers": 2}}
    assert error(start(lab, Site(lab, 160, **program), Site(lab, 160, weight=2, **program))) < 1e-6


OPTIMIZERS = {
    "momentum, maximize": partial(torch.optim.SGD, lr=0.03, momentum=0.8, maximize=True),
    "optimistic adam": partial(OptimisticAdam, lr=0.1, betas=(0.5, 0.999)),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
@simulated
def test_optimizers_reach_the_pooled_optimum_with_a_rate_that_falls_to_zero(lab, name):
    program = {"optimizer": OPTIMIZERS[name], "rate_falls": True, "settings": {"min_workers": 2}}
    steps = 400 if "adam" in name else 240
    sites = start(lab, Site(lab, steps, **program), Site(lab, steps, weight=2, **program))
    assert error(sites) < 1e-3
    assert_sum_is_zero(sites)


@simulated
def test_soap_reaches_the_pooled_optimum_although_each_site_has_bases_of_its_own(lab):
    soap = partial(OptimisticSOAP, lr=0.2, betas=(0.0, 0.9))
    program = {"optimizer": soap, "size": (8, 6), "rate_falls": True, "settings": {"min_workers": 2}}
    sites = start(lab, Site(lab, 300, **program), Site(lab, 300, weight=2, **program))
    assert error(sites) < 1e-3
    assert_sum_is_zero(sites)


@pytest.mark.parametrize(("program", "is_fused"), [("scaled_trainer", False), ("fabric", False), ("fabric", True)])
@simulated
def test_accumulation_clipping_and_loss_scaling_keep_the_pooled_optimum(lab, program, is_fused):
    """At the optimum each site's own gradient is longer than the limit, so it must be corrected before it is cut."""
    options = {"dtype": torch.float32, "optimizer": partial(SGD, fused=is_fused), "settings": {"min_workers": 2}}
    assert error(start(lab, Site(lab, 100, **options), Site(lab, 100, weight=2, **options), program=program)) < 1e-4


@pytest.mark.parametrize("settings", [{}, {"compression": "int8"}, {"gossip_every": 4}], ids=str)
@simulated
def test_fragments_and_other_messages_keep_the_sum_at_zero(lab, settings):
    # On the slow line the error that rounded fragments leave grows with the learning rate.
    program = {"steps": 200} if settings else {"steps": 300, "size": 30_000, "optimizer": partial(SGD, lr=0.15)}
    sites = [Site(lab, weight=each, seconds=0.05, settings=settings | {"min_workers": 2}, **program) for each in (1, 2)]
    start(lab, *sites, mbit=100 if settings else 0.4)
    lab.until(lambda: all(site.node and site.node.engine.steps > 20 for site in sites))  # both know each other's speed
    generation = sites[0].node.engine._parts.correction.ledger.generation
    assert error(sites) < 0.02
    assert_sum_is_zero(sites)
    assert [site.node.engine._parts.correction.ledger.generation for site in sites] == [
        generation + 1
    ] * 2  # the end resets it


def _come_and_go(lab):
    sites = [*start(lab, *(Site(lab, 10**6, weight, 0.1) for weight in (1, 2, 3)))]
    faults = [
        lambda: sites.pop(lab.random.randrange(len(sites))).worker.kill(),
        lambda: sites.append(Site(lab, 10**6, 2, 0.1).start(sites[0])),
        lambda: lab.network.reset(lab.random.choice(sites).machine),
        lambda: lab.suspend(lab.random.choice(sites).machine, lab.random.choice([3, 12])),
    ]
    for fault in lab.random.sample(faults, len(faults)):
        lab.wait(lab.random.uniform(2, 4))
        fault()
    lab.wait(15)
    last_step = max(site.node.engine.steps for site in sites) + 130
    for site in sites:
        site.steps = last_step
    assert error(sites) < 1e-8
    assert_sum_is_zero(sites)


@pytest.mark.parametrize("seed", [0, 1])
def test_the_sum_is_zero_after_sites_have_left_joined_slept_and_lost_connections(seed):
    simulate(_come_and_go, seed=seed)


@simulated
def test_a_checkpoint_holds_no_correction_and_the_resumed_run_reaches_the_pooled_optimum(lab):
    first, second = start(lab, Site(lab), Site(lab))
    lab.until(
        lambda: first.node and first.node.engine._parts.correction.values is not None and first.node.engine.steps > 40
    )
    checkpoint = copy.deepcopy(first.node.state_dict())
    assert checkpoint["gossip"] is None
    first.worker.kill()
    second.worker.kill()
    first = Site(lab, 230, checkpoint=checkpoint).start(number=0)
    lab.wait(0.1)
    sites = first, Site(lab, 230).start(first, number=1)
    assert error(sites) < 1e-10
    assert_sum_is_zero(sites)


@pytest.mark.parametrize("compression", ["int8", "auto"])
@simulated
def test_weights_that_no_site_trains_are_not_corrected(lab, compression):
    """A third of the weights is trained at both sites, a third at one, and a third nowhere."""
    adamw, settings = partial(torch.optim.AdamW, lr=0.05), {"min_workers": 2, "compression": compression}
    sites = [Site(lab, 60, seconds=seconds, size=6000, optimizer=adamw, settings=settings) for seconds in (0.02, 0.05)]
    for number, site in enumerate(sites):
        site.start(sites[0], mbit=1 if compression == "auto" else 100)
        site.curvature[0::3] = site.curvature[number::3] = 0
        lab.wait(0.1)
    lab.finish()
    assert_sum_is_zero(sites)
    corrections = sites[0].correction.flatten()[:6000].view(-1, 3)
    assert corrections.any(0).tolist() == [False, True, True]
    assert (sites[0].module.weight[0::3] - (1 - 0.05 * 0.01) ** 60).abs().max() < 0.01, "only the weight decay"


def on_one_machine(lab, *sites):
    for number, site in enumerate(sites):
        site.prepare(number)
    workers = lab.torchrun(lambda: sites[int(os.environ["RANK"])].plain_loop(), [lab.network.add()] * len(sites))
    for site, worker in zip(sites, workers, strict=True):
        site.worker = worker
    return sites


@simulated
def test_workers_of_one_machine_can_be_declared_sites(lab):
    sites = on_one_machine(lab, *(Site(lab, 120, weight, settings={"site_per_worker": True}) for weight in (1, 1, 3)))
    assert error(sites) < 1e-4
    assert not sites[0].worker.said("only one site")


@simulated
def test_a_run_with_own_data_and_one_site_says_so(lab):
    sites = on_one_machine(lab, Site(lab, 10), Site(lab, 10))
    lab.finish()
    assert [site.correction for site in sites] == [None, None]
    assert [len(site.worker.said("site_per_worker=True")) for site in sites] == [1, 0]


FORMS = (
    {"topology": "ring", "rounds": 2},
    {"overlap": False},
    {"compression": "auto"},
    {"data": "own"},
)


@pytest.mark.parametrize("form", [{}, *FORMS], ids=str)
@simulated
def test_the_correction_can_be_turned_on_without_sites(lab, form):
    settings = {"data": None, "site_correction": True} | form
    sites = on_one_machine(lab, *(Site(lab, 80, settings=settings) for _ in range(4)))
    assert error(sites) < (0.02 if settings["data"] else 1e-4)  # at their own pace, workers count by their speed
    assert_sum_is_zero(sites)


class TwoPlayers(LightningModule):
    """Two weights follow the data. The second one steps in every third batch, as a generator may."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.weights = torch.nn.ParameterList(torch.zeros(3) for _ in range(2))

    def training_step(self, batch, index):
        for weight, optimizer, every in zip(self.weights, self.optimizers(), (1, 3), strict=True):
            if index % every == 0:
                optimizer.zero_grad()
                self.manual_backward((weight[:2] - batch).square().sum())
                optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam([weight], 0.1) for weight in self.weights]


def _train_on_partition():
    def fit(epochs, ckpt_path=None, **settings):
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
        options = {"callbacks": saver, "enable_checkpointing": True, "max_epochs": epochs}
        trainer, module = make_trainer(DecentralizedGossipStrategy(**settings), 2, **options), TwoPlayers()
        sampler = ShardSampler([*np.arange(16).reshape(2, 8)], int(os.environ["RANK"]))
        trainer.fit(module, DataLoader(torch.arange(16.0), sampler=sampler), ckpt_path=ckpt_path)
        trainer.save_checkpoint(f"after {epochs}.ckpt")
        return torch.cat([*module.weights]).tolist()

    fit(1)
    return fit(2), fit(2, "saved/epoch=0.ckpt"), fit(2, "after 1.ckpt"), fit(2, site_correction=False)


def test_a_partition_is_corrected_by_default_and_resumes_bit_for_bit():
    (whole, resumed, resumed_after_fit, uncorrected), _ = run_workers(2, _train_on_partition)
    assert whole == resumed == resumed_after_fit != uncorrected
