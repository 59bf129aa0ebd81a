"""A device cancels the increments from before a reload itself, so the host does not wait for it."""

import pytest
import torch

from lightning_decgan import Node
from lightning_decgan.gossip.model.reloads import Reloads
from lightning_decgan.utils.checksum import checksum, checksums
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
    check_several_dtypes(device)
    return found


def check_several_dtypes(device):
    """Tensors are read by dtype, but samples keep their order, as checkpoints have it, and checksums their values."""
    tensors = [torch.randn(5).to(dtype) for dtype in (torch.bfloat16, torch.float32, torch.bfloat16, torch.float32)]
    weights = [torch.nn.Parameter(tensor.to(device)) for tensor in tensors]
    reloads = Reloads(lambda: weights)
    reloads.begin_update()
    assert reloads.state_dict()["samples"][0].equal(torch.cat(tensors))
    assert [*checksums(dict(zip("abcd", weights, strict=True))).values()] == [*map(checksum, tensors)]


def test_nothing_is_added_to_reloaded_weights_and_the_host_does_not_wait():
    standin.build()
    assert run_workers(2, reload_on_the_device) == [[(0, 0)] * 2] * 2
