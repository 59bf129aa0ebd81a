"""On a device, slow momentum takes shortcuts. They give the CPU's result, with no wait and in few launches."""

from contextlib import closing, nullcontext

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.slow_momentum import SlowMomentum
from lightning_decgan.gossip.step import Step
from tests import standin
from tests.distributed.workers import run_workers

pytestmark = [pytest.mark.processes, standin.needs_compiler]


def train(device, has_hook=False):
    """Train weights of all layouts at a falling rate. One is pruned, and one often has no gradient."""
    torch.manual_seed(0)
    values = [torch.randn(shape).double().to(device) for shape in [(5,), (7,), (4, 3, 2, 2), (6, 4)]]
    weights = nn.ParameterList([*values[:2], values[2].to(memory_format=torch.channels_last), values[3][:, ::2]])
    optimizer = torch.optim.AdamW(weights, lr=0.01)
    hook = nullcontext()
    if has_hook:
        hook = register_optimizer_step_post_hook(lambda *_: weights[0].data[2].mul_(step < 19))
    with closing(Optimizers(weights, lambda: [optimizer], None, slow_momentum=True)) as watch, hook:
        for step in range(20):
            watch.begin_batch(Step(number=step, workers=16))
            assert len(watch.slow_momentum.leads) == len(weights)
            for weight in weights:
                weight.grad = torch.randn(weight.shape).double().to(device)
            if step % 2:
                weights[1].grad = None
            if step == 10:
                weights[0].data[:2].zero_()
                optimizer.state[weights[0]]["exp_avg"][:2].zero_()
            if step >= 10:
                weights[0].grad[:2].zero_()
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.95
    return torch.cat([weight.detach().cpu().flatten() for weight in weights]).tolist()


def count(device, tensors):
    """Return the waits and the launches of a step. Every second tensor has its channels last."""
    formats = [torch.contiguous_format, torch.channels_last] * (tensors // 2)
    weights = [nn.Parameter(torch.ones(4, 3, 2, 2).to(device, memory_format=each)) for each in formats]
    for weight in weights:
        weight.grad = torch.ones_like(weight)
    optimizer, slow_momentum = torch.optim.Adam(weights), SlowMomentum()
    for _ in range(2):
        waits, kernels = standin.waits(), standin.kernels()
        standin.compute(0.01)
        slow_momentum.begin_batch(optimizer.param_groups, 1)
        slow_momentum.begin_step(optimizer, optimizer.param_groups[0], 0.01, 2.0)()
    return standin.waits() - waits, standin.kernels() - kernels


def train_and_count():
    device = standin.load()
    return train(device), train("cpu"), train(device, has_hook=True), count(device, 2), count(device, 40)


def test_a_device_gets_the_cpus_result_in_few_launches():
    standin.build()
    ((on_device, on_cpu, pruned_by_hook, few, many),) = run_workers(1, train_and_count)
    assert on_device == pytest.approx(on_cpu, abs=1e-12)
    assert on_device[:2] == [0, 0]
    assert pruned_by_hook[:3] == [0, 0, 0]
    assert few == many == (0, 10)
