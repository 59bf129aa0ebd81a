"""On a device, what chooses the factor neither waits nor launches more for more tensors."""

from contextlib import closing

import pytest
import torch
from torch import nn

from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.step import Step
from tests import standin
from tests.distributed.workers import run_workers

pytestmark = [pytest.mark.processes, standin.needs_compiler]
STEPS_TAKEN = []


class Counting(torch.optim.AdamW):
    def step(self, closure=None):
        super().step(closure)
        STEPS_TAKEN.append(1)


def count(device, kind, tensors):
    """Return the waits and the launches that the package adds to sixteen steps."""
    counts = []
    for setting in (1.0, None):
        weights = nn.ParameterList(torch.ones(40, 2).to(device) for _ in range(tensors))
        optimizer = kind(weights, foreach=True)
        with closing(Optimizers(weights, [optimizer].copy, setting)) as watch:
            for step in range(24):
                watch.begin_batch(Step(number=step, workers=4))
                if step == 8:
                    waits, kernels = standin.waits(), standin.kernels()
                standin.compute(0.001)
                torch.cat([*weights]).sum().backward()
                optimizer.step()
        counts.append((standin.waits() - waits, standin.kernels() - kernels))
    return [with_factor - without for without, with_factor in zip(*counts, strict=True)]


def count_and_try():
    device = standin.load()
    counts = [[count(device, kind, tensors) for tensors in (2, 20)] for kind in (torch.optim.Adam, torch.optim.SGD)]
    (found,) = profiles(Counting([torch.ones(3, 3).to(device)]))
    return counts, (found.step, bool(found.decay_names), found.failure, len(STEPS_TAKEN))


def test_measuring_gradients_costs_no_wait_and_a_trial_runs_in_a_fork():
    standin.build()
    ((counts, tried),) = run_workers(1, count_and_try)
    for few, many in counts:
        assert few == many
        assert few[0] == 0 < few[1]
    assert tried == ("normalized", True, "", 0)
