"""What the strategy's plain name gives: the factor on learning rates in each front end."""

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import Node
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes
STEPS, RATE, LIMIT = 5, 0.01, 0.25
RISING = sum(1 + (2**0.5 - 1) * step / 100 for step in range(1, STEPS + 1)) / STEPS  # on its way to the fourth root
CLIPPED = LIMIT * (1 + 2 * (STEPS - 1)) / STEPS  # the limit is doubled from the second step on


class Falling(LightningModule):
    """A weight whose gradient is always 1, so that a step of Adam is its rate."""

    def __init__(self, kind):
        super().__init__()
        self.weight, self.kind = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64)), kind

    def training_step(self, *_):
        return self.weight.sum()

    def configure_optimizers(self):
        return self.kind(self.parameters(), lr=RATE)


def in_a_trainer(kind):
    module = Falling(kind)
    make_trainer("decentralized_gossip", 4, max_steps=STEPS, gradient_clip_val=LIMIT).fit(module, DataLoader(range(40)))
    return -module.weight.item() / STEPS / RATE


def in_a_node(kind):
    module = Falling(kind)
    with Node(module, [optimizer := module.configure_optimizers()]) as node:
        while node.progress < STEPS:
            module.weight.grad = torch.ones_like(module.weight)
            optimizer.step()
            node.step()
    return -module.weight.item() / STEPS / RATE


def in_fabric(kind):
    fabric, module = Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=4), Falling(kind)
    fabric.launch()
    wrapped, optimizer = fabric.setup(module, module.configure_optimizers())
    for _ in range(STEPS):
        module.weight.grad = torch.ones_like(module.weight)
        fabric.clip_gradients(wrapped, optimizer, max_norm=LIMIT)
        optimizer.step()
    return -module.weight.item() / STEPS / RATE


STEP_SIZES = {  # in rates, with four workers
    "Trainer, Adam": (in_a_trainer, torch.optim.Adam, RISING),
    "Trainer, clipped SGD": (in_a_trainer, torch.optim.SGD, CLIPPED),
    "Node, Adam": (in_a_node, torch.optim.Adam, RISING),
    "Node, SGD": (in_a_node, torch.optim.SGD, 1),
    "Fabric, Adam": (in_fabric, torch.optim.Adam, RISING),
    "Fabric, clipped SGD": (in_fabric, torch.optim.SGD, CLIPPED),
}


@pytest.fixture(scope="module")
def step_sizes():
    return run_cases(4, {name: (function, kind) for name, (function, kind, _) in STEP_SIZES.items()})


@pytest.mark.parametrize("case", STEP_SIZES)
def test_four_workers_step_further_where_the_size_of_the_gradient_does_not_count(step_sizes, case):
    assert step_sizes[case] == pytest.approx([STEP_SIZES[case][2]] * 4, rel=1e-5)
