"""A backward pass sees the weights of its forward pass, also if an exchange falls between the two."""

import time
from functools import partial

import pytest
import torch
from lightning.fabric import Fabric
from torch import nn

from lightning_decgan.fabric import DecentralizedGossipStrategy
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.simulation.commands import on_two_machines, results_of, separate_fabrics
from tests.simulation.runners import simulated
from tests.simulation.scripts import start

BATCHES = 24
ORDERS = {  # the batches in which generator and discriminator step
    "late generator": (range(12, BATCHES), range(BATCHES)),
    "late discriminator": (range(BATCHES), range(12, BATCHES)),
    "rare discriminator": (range(BATCHES), range(0, BATCHES, 2)),
}


def with_fabric():
    fabric = Fabric(strategy=DecentralizedGossipStrategy(), accelerator="cpu", devices=1)
    fabric.launch()
    return fabric.setup


def with_wrappers():
    return lambda network, optimizer: (DistributedDataParallel(network), optimizer)


def train(connect, order, retains_graph, rank):
    """Return the largest error of the generator's gradient, and the generator's weights."""
    set_up = connect()
    networks = [nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)).double() for _ in range(2)]
    (generator, its), (critic, own) = (set_up(each, torch.optim.SGD(each.parameters(), 0.02)) for each in networks)
    first, second = networks[0]
    errors = []
    for batch in range(BATCHES):
        time.sleep(0.1)
        fake = generator(torch.full((2,), rank - 0.5, dtype=torch.float64))
        expected = second.weight.detach().sum(0)
        if batch in ORDERS[order][1]:
            own.zero_grad()
            critic(fake if retains_graph else fake.detach()).square().sum().backward(retain_graph=retains_graph)
            own.step()
        if batch in ORDERS[order][0]:
            its.zero_grad()
            before = second.weight.detach().clone()
            fake.sum().backward()
            assert second.weight.equal(before), "the pass must leave what gossip has added"
            errors.append((first.bias.grad - expected).abs().max().item())
            its.step()
    return max(errors), second.weight.flatten().tolist()


@pytest.mark.parametrize("retains_graph", [False, True])
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("front_end", ["Fabric", "torchrun"])
@simulated
def test_a_generators_gradient_is_that_of_its_forward_pass(lab, front_end, order, retains_graph):
    if front_end == "Fabric":
        separate_fabrics(lab)
        results = on_two_machines(lab, partial(train, with_fabric, order, retains_graph))
    else:
        results = results_of(lab, start(lab, partial(train, with_wrappers, order, retains_graph)))
    errors, (one, other) = zip(*results, strict=True)
    assert max(errors) < 1e-12
    assert one == pytest.approx(other, abs=0.1)
