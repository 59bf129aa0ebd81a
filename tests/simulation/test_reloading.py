"""Programs that load weights: before the first step on some machines only, or in the middle of the training."""

import json
import os
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.gossip.outer import OuterNesterov
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.distributed.models import make_trainer
from tests.simulation import scripts
from tests.simulation.runners import simulated

SIZE = 20_000
BEST = torch.linspace(-1, 1, SIZE)[None]
LOADS = {
    "load_state_dict": lambda layer: layer.load_state_dict({"weight": BEST}),
    "copy_": lambda layer: layer.weight.data.copy_(BEST),
    "data": lambda layer: setattr(layer.weight, "data", BEST.clone()),
    "broadcast": lambda layer: (dist.get_rank() or layer.weight.data.copy_(BEST), dist.broadcast(layer.weight.data, 0)),
}


class Loop:
    """One layer in any front end for hand-written loops."""

    def __init__(self, front_end, before=lambda loop: None, kind=torch.optim.SGD, **settings):
        self.call = self.layer = nn.Linear(SIZE, 1, bias=False)
        self.optimizer, self.node = kind(self.layer.parameters(), lr=1.0), None
        before(self)
        if front_end == "script":
            self.call = DistributedDataParallel(self.layer)
        elif front_end == "fabric":
            fabric = Fabric(strategy=FabricStrategy(**settings), accelerator="cpu", devices=1)
            fabric.launch()
            self.call, self.optimizer = fabric.setup(self.layer, self.optimizer)
        else:
            self.node = Node(self.layer, [self.optimizer], **settings)

    def train(self, steps, noise, seconds=0.05):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.call(noise * torch.randn(SIZE)).backward()
            time.sleep(seconds)
            self.optimizer.step()
            if self.node:
                self.node.step()


def run(lab, front_end, script, workers=2, **options):
    def program(rank):
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(workers))
        os.environ.update(DECGAN_OPTIONS=json.dumps({"min_workers": workers, **options}))
        return script(rank)

    if front_end == "script":
        scripts.start(lab, script, workers, **options)
    elif front_end == "rounds":
        lab.torchrun(lambda: script(int(os.environ["RANK"])), [lab.network.add()] * workers)
    else:
        machines = [lab.network.add(latency_seconds=0.02) for _ in range(workers)]
        for rank, machine in enumerate(machines):
            lab.run(partial(program, rank), machine, join=machines[0])
    lab.finish(100)
    return lab.workers


@pytest.mark.parametrize(
    ("front_end", "load", "options", "settings"),
    [
        *(("script", load, {}, {}) for load in ("load_state_dict", "data")),
        ("script", "copy_", {"max_mbit": 0.3}, {}),
        ("script", "broadcast", {"data": "own"}, {}),
        ("fabric", "copy_", {}, {}),
        ("node", "copy_", {}, {}),
        *(("rounds", "copy_", {}, {"compression": name}) for name in (None, "auto", "int8", "sparse", "power_gossip")),
        ("rounds", "copy_", {}, {"outer": OuterNesterov(), "gossip_every": 4}),
    ],
    ids=str,
)
@simulated
def test_nothing_from_before_is_added_to_weights_that_a_loop_loads(lab, front_end, load, options, settings):
    def script(rank):
        loop, errors = Loop(front_end, **settings), []
        steps = 30 if "max_mbit" in options else 16  # a slow line needs longer to carry the whole model
        # After a collective the workers need not have counted the same steps.
        loop.train(steps + 3 * rank * (load == "broadcast"), noise=10, seconds=0.05 + 0.01 * rank)
        LOADS[load](loop.layer)
        for _ in range(steps):
            loop.train(1, noise=1e-4)
            errors.append((loop.layer.weight - BEST).square().mean().sqrt().item())
        dist.barrier()
        return max(errors)

    assert [each.result for each in run(lab, front_end, script, 3, **options)] == [pytest.approx(0, abs=0.01)] * 3


class Returns(LightningModule):
    def __init__(self, hook):
        super().__init__()
        self.layer, self.hook, self.errors = nn.Linear(SIZE, 1, bias=False), hook, []

    def on_train_epoch_start(self):
        if self.hook == "epoch" and self.current_epoch:
            LOADS["load_state_dict"](self.layer)

    def training_step(self, batch, index):
        if self.hook == "step" and self.current_epoch and not index:
            LOADS["copy_"](self.layer)
        if self.current_epoch:
            self.errors.append((self.layer.weight - BEST).abs().max().item())
        return self.layer(torch.randn(SIZE) * (not self.current_epoch)).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


@pytest.mark.parametrize("hook", ["epoch", "step"])
@simulated
def test_nothing_from_before_is_added_to_weights_that_a_module_loads(lab, hook):
    def script(rank):
        make_trainer(DecentralizedGossipStrategy(), 2, max_epochs=2).fit(module := Returns(hook), DataLoader(range(16)))
        return max(module.errors)

    assert [each.result for each in run(lab, "rounds", script)] == [0, 0]


@pytest.mark.parametrize("front_end", ["script", "rounds"])
@pytest.mark.parametrize("edit", ["clipping", "swap", "one worker loads"])
@simulated
def test_gossip_goes_on_whatever_a_loop_does_to_its_weights(lab, front_end, edit):
    def script(rank):
        loop = Loop(front_end)
        weight = loop.layer.weight
        for step in range(60):
            loop.train(1, noise=1)
            if edit == "clipping":
                weight.data.clamp_(-5, 5)
            elif edit == "swap":
                own, weight.data = weight.data, BEST
                loop.call(torch.ones(SIZE))
                weight.data = own
            elif (rank, step) == (1, 20):
                LOADS["copy_"](loop.layer)
        dist.barrier()
        return weight.data[0]

    assert torch.cosine_similarity(*(each.result for each in run(lab, front_end, script)), dim=0) > 0.7


def resume(loop, steps, with_optimizer=True):
    """Load what a checkpoint of that many steps would hold, if there is one."""
    if steps:
        loop.layer.load_state_dict({"weight": BEST * steps})
    if steps and with_optimizer:
        moments = {"step": torch.tensor(float(steps)), "exp_avg": BEST.clone(), "exp_avg_sq": BEST.square()}
        loop.optimizer.load_state_dict(loop.optimizer.state_dict() | {"state": {0: moments}})


def assert_refused(workers):
    for each in workers:
        assert not each.has_succeeded
        assert "checkpoint to every machine" in f"{each.error} {each.log}"


@pytest.mark.parametrize("front_end", ["script", "fabric", "node", "rounds"])
@pytest.mark.parametrize(
    ("when", "steps"), [("before", (70, 0)), ("after a forward pass", (70, 0)), ("after", (70, 70))], ids=str
)
@simulated
def test_all_machines_or_none_must_resume(lab, front_end, when, steps):
    def script(rank):
        loop = Loop(front_end, lambda loop: when == "before" and resume(loop, steps[rank]), torch.optim.Adam)
        if when == "after a forward pass":
            loop.call(torch.ones(SIZE))
        if when != "before":
            resume(loop, steps[rank], with_optimizer=False)
        loop.train(8, noise=1)
        dist.barrier()

    workers = run(lab, front_end, script)
    if all(steps):
        assert all(each.has_succeeded and not each.said("checkpoint") for each in workers)
    else:
        assert_refused(workers)


@pytest.mark.parametrize("front_end", ["script", "fabric"])
@simulated
def test_an_older_checkpoint_on_one_machine_is_refused(lab, front_end):
    def script(rank):
        Loop(front_end, partial(resume, steps=70 + rank), torch.optim.Adam).train(8, noise=1)

    assert_refused(run(lab, front_end, script))


@pytest.mark.parametrize("front_end", ["node", "rounds"])
@simulated
def test_a_nodes_state_on_one_machine_only_is_refused(lab, front_end):
    def script(rank):
        loop = Loop(front_end)
        if rank:
            loop.node.load_state_dict(loop.node.state_dict() | {"steps": 70})
        loop.train(8, noise=1)

    assert_refused(run(lab, front_end, script))


@pytest.mark.parametrize("pace", ["equal", "own"])
@simulated
def test_the_outer_step_does_not_take_a_resumed_checkpoint_for_an_update(lab, pace):
    def resume():
        layer = nn.Linear(SIZE, 1, bias=False)
        optimizer = torch.optim.SGD(layer.parameters())
        with Node(layer, [optimizer], outer=OuterNesterov(), pace=pace) as node:
            node.load_state_dict(node.state_dict() | {"state_dict": {"weight": BEST}, "steps": 50, "gossip": None})
            while node.progress < 70:
                time.sleep(0.2)
                optimizer.step()
                node.step()
        return layer.weight.detach()

    workers = lab.torchrun(resume, [lab.network.add()] * 2)
    lab.finish()
    for worker in workers:
        torch.testing.assert_close(worker.result, BEST)
