"""On a device, optimistic SOAP waits only when it computes new bases."""

import pytest
import torch

from lightning_decgan.optim import OptimisticSOAP
from tests import standin
from tests.distributed.workers import run_workers

pytestmark = [pytest.mark.processes, standin.needs_compiler]
SHAPES = [(8, 6, 3, 3), (8,), (4, 8)] * 4


def count_waits_and_kernels():
    device, counts = standin.load(), {}
    weights = [torch.nn.Parameter(torch.zeros(shape).to(device)) for shape in SHAPES]
    optimizer = OptimisticSOAP(weights, foreach=True)
    for step in range(1, 43):
        for weight in weights:
            weight.grad = torch.randn(weight.shape).to(device)
        standin.compute(0.05)
        waits, kernels = standin.waits(), standin.kernels()
        optimizer.step()
        counts[step] = standin.waits() - waits, standin.kernels() - kernels
        standin.sleep_until_done()
    return counts


def test_an_ordinary_step_has_no_wait_and_a_few_kernels_for_each_tensor():
    standin.build()
    (counts,) = run_workers(1, count_waits_and_kernels)
    assert [step for step, (waits, _) in counts.items() if waits] == [1, 3, 6, 11, 21, 41]
    assert max(counts[step][1] for step in range(22, 41)) < 10 * len(SHAPES), counts
