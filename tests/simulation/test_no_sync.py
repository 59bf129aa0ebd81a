"""Within a group, gradients are averaged when DDP would average them. Worker r has the gradient 2 r."""

import os
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.engine import gradients
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.torchrun import hooks, worker
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated


def in_a_group(lab, program):
    workers = lab.run_several([program] * 2, variables={"DECGAN_OPTIONS": '{"group_devices": true}'})
    lab.finish(60)
    assert all(each.has_succeeded for each in workers)
    return [each.result for each in workers]


def layer():
    network = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(network.weight)
    return network


def loss_of(network):
    return network(torch.tensor([2.0 * int(os.environ["LOCAL_RANK"])])).sum()


def gradient_of(network):
    return next(network.parameters()).grad.item()


@contextmanager
def by_attribute(wrapper):
    wrapper.require_backward_grad_sync = False
    yield
    wrapper.require_backward_grad_sync = True


BLOCKS = {
    "no_sync": lambda trainer: trainer.model.no_sync(),
    "attribute": lambda trainer: by_attribute(trainer.model),
    "block_backward_sync": lambda trainer: trainer.strategy.block_backward_sync(),
}


@pytest.mark.parametrize("block", BLOCKS)
@simulated
def test_a_module_keeps_its_own_gradients_and_inner_steps_within_the_block(lab, block):
    class Adapting(LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = layer(), False

        def training_step(self, batch):
            with BLOCKS[block](self.trainer):
                self.manual_backward(loss_of(self.net))
                torch.optim.SGD(self.parameters(), 1.0).step()
            self.seen = [gradient_of(self), self.net.weight.item()]
            self.net.weight.data.zero_()
            self.manual_backward(loss_of(self.net))
            self.seen.append(gradient_of(self))
            self.optimizers().step()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

    def program():
        make_trainer(DecentralizedGossipStrategy(), 1, max_steps=1).fit(module := Adapting(), DataLoader(range(8)))
        return module.seen

    assert in_a_group(lab, program) == [[0, 0, 2], [2, -2, 2]]


@simulated
def test_the_forward_pass_of_each_wrapper_decides(lab):
    def script():
        hooks.install()
        dist.init_process_group("nccl")
        first, second = DistributedDataParallel(layer()), DistributedDataParallel(layer())
        with first.no_sync():
            loss = loss_of(first) + loss_of(second)
        loss.backward()
        seen = [gradient_of(first), gradient_of(second)]
        loss = loss_of(first)
        with first.no_sync():
            (loss + loss_of(first)).backward()
        worker.current.end()
        return [*seen, gradient_of(first)]

    assert in_a_group(lab, script) == [[0, 1, 3], [2, 1, 3]]


@simulated
def test_fabric_leaves_out_only_the_network_that_is_named(lab):
    def program():
        fabric = Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1)
        fabric.launch()
        first, second = (fabric.setup(each, torch.optim.SGD(each.parameters()))[0] for each in (layer(), layer()))
        FabricStrategy._gossiping = None  # the simulated processes share this class
        with fabric.no_backward_sync(first):
            fabric.backward(loss_of(first) + loss_of(second))
        seen = [gradient_of(second)]
        fabric.backward(loss_of(second))
        seen.append(gradient_of(first))
        fabric.backward(loss_of(first))
        return [*seen, gradient_of(first)]

    assert in_a_group(lab, program) == [[1, 0, 2], [1, 2, 2]]


@pytest.mark.parametrize(("overflow_at", "fall"), [((2, 0), 17), ((4, 1), 15), ((14, 1), 15)], ids=str)
@simulated
def test_an_odd_pass_lets_no_overflow_through_and_costs_no_step(lab, overflow_at, fall):
    """Each step descends by 1, and an overflow leaves one out. Within the odd step, rank 1 descends alone, by 2."""

    def program():
        network, scaler = layer(), torch.amp.GradScaler("cpu")
        optimizer = torch.optim.SGD(network.parameters(), 1.0)
        with Node(network, [optimizer]) as node:
            node.engine._parts.replicas.scaler = scaler  # as a Trainer and Fabric do
            for step in range(16):
                if (step, node.rank) == (2, 0):
                    loss_of(network).backward()
                optimizer.zero_grad()
                overflows = (step, node.rank) == overflow_at
                scaler.scale(loss_of(network) * (torch.inf if overflows else 1)).backward()
                scaler.unscale_(optimizer)
                seen = gradient_of(network)
                node.correct_gradients(optimizer)  # as a Trainer does before it clips
                scaler.step(optimizer)
                scaler.update()
                node.step()
        return seen, network.weight.item()

    found = in_a_group(lab, program)
    assert found == [(1, -fall)] * 2, found


@simulated
def test_a_captured_backward_pass_is_averaged_only_at_the_step(lab):
    capturing = set()
    gradients._is_capturing = lambda: os.environ["LOCAL_RANK"] in capturing

    def program():
        network = layer()
        optimizer = torch.optim.SGD(network.parameters(), 1.0)
        with Node(network, [optimizer]):
            capturing.add(os.environ["LOCAL_RANK"])
            loss_of(network).backward()
            capturing.remove(os.environ["LOCAL_RANK"])
            seen = gradient_of(network)
            optimizer.step()
            return seen, network.weight.item()

    assert in_a_group(lab, program) == [(0, -1), (2, -1)]


@simulated
def test_lbfgs_is_told_that_machines_call_its_closure_unequally_often(lab):
    def program():
        network = layer()
        optimizer = torch.optim.LBFGS(network.parameters())
        with Node(network, [optimizer]):
            optimizer.step(lambda: 0.0)

    first, _ = lab.torchrun(program, [lab.network.add(), lab.network.add()])
    lab.finish()
    assert first.said("Leave such collectives out")
