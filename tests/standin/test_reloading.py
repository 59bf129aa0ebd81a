"""A device cancels the increments from before a reload itself, so the host does not wait for it."""

import pytest
import torch

from lightning_decgan import Node
from tests import standin
from tests.distributed.workers import run_workers

pytestmark = [pytest.mark.processes, standin.needs_compiler]


def reload_on_the_device():
    device, found = standin.load(), []
    for compression in ("exact", "auto"):
        layer = torch.nn.Linear(50, 50, bias=False).to(device)
        optimizer = torch.optim.SGD(layer.parameters(), lr=1.0)
        with Node(layer, [optimizer], compression=compression) as node:
            layer.weight.grad = torch.randn(50, 50).to(device)
            worst = torch.zeros(()).to(device)
            for step in range(20):
                if step == 10:
                    waits = standin.waits()
                    layer.weight.data.fill_(1)
                    layer.weight.grad.zero_()
                standin.compute(0.02)
                optimizer.step()
                node.step()
                if step >= 10:
                    worst = worst.maximum((layer.weight.data - 1).abs().max())
            found.append((standin.waits() - waits, worst.item()))
    return found


def test_nothing_is_added_to_reloaded_weights_and_the_host_does_not_wait():
    standin.build()
    assert run_workers(2, reload_on_the_device) == [[(0, 0)] * 2] * 2
