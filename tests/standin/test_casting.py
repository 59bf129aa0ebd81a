"""A copy from Apple's GPU to the CPU goes wrong if it also changes the dtype, so the stand-in refuses it."""

import pytest
import torch
import torch.distributed as dist

from lightning_decgan import Node
from lightning_decgan.gossip.workers.roster import Roster
from tests import standin
from tests.distributed.workers import run_workers

pytestmark = [pytest.mark.processes, standin.needs_compiler]


def start_reduce_and_average(dtype):
    device = standin.load()
    with pytest.raises(RuntimeError, match="must keep the dtype"):
        torch.ones(2, device=device).to("cpu", torch.bfloat16)
    Roster.bandwidth_for = lambda *_: 1e4  # on such a line the last mean is rounded
    module = torch.nn.ParameterList([torch.ones(200, 200, dtype=dtype, device=device)])
    with Node(module, [torch.optim.SGD(module.parameters())], compression="auto") as node:
        dist.all_reduce(workers := torch.ones((), dtype=dtype, device=device))
        node.step()
        module[0].data.add_(node.rank)
    return workers.item(), module[0].detach().cpu().float()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16], ids=str)
def test_a_run_begins_reduces_and_ends_without_such_a_copy(dtype):
    standin.build()
    for workers, weight in run_workers(2, start_reduce_and_average, dtype):
        assert workers == 2
        torch.testing.assert_close(weight, torch.full_like(weight, 1.5), rtol=0, atol=0.02)
