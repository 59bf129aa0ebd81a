"""The operations that the package adds to a step do not grow with the number of tensors."""

import sys
import time
from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_decgan import Node
from tests.simulation.runners import simulate

FEW, MANY = 2, 12
FIRST_STEP, LAST_STEP = 14, 18  # so what is done in every 8th or 16th step counts too
PARTS = "engine/", "gossip/correction/", "gossip/model/", "gossip/optimizers/", "peers/group.py"
NO_LAUNCHES = torch.ops.aten._local_scalar_dense.default, torch.ops.aten.empty_like.default


class Operations(TorchDispatchMode):
    """Counts by file what the package calls in all simulated processes, apart from views."""

    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        if not function.is_view and function not in NO_LAUNCHES:
            frame = sys._getframe(1)
            while frame.f_globals["__name__"].startswith("torch."):
                frame = frame.f_back
            self.counts[frame.f_code.co_filename.rpartition("/lightning_decgan/")[2]] += 1
        return function(*arguments, **(keywords or {}))


def count_operations(lab, situation, tensors):
    steps = [0]

    def program():
        weights = nn.ParameterList(torch.randn(3, 100) for _ in range(tensors))
        optimizer = torch.optim.AdamW(weights, foreach=True)
        settings = {"sites": {"data": "own"}, "decgan run": {"min_workers": 2}}.get(situation, {})
        with Node(weights, [optimizer], slow_momentum=situation == "decgan run", **settings) as node:
            for step in range(LAST_STEP + 2):
                steps.append(step)
                optimizer.zero_grad()
                for _ in range(2):  # the second pass adds to a group's means
                    (torch.cat([*weights]) - node.rank).square().sum().backward()
                optimizer.step()
                time.sleep(0.25)
                node.step()

    machines = [lab.network.add(), lab.network.add()]
    if situation == "decgan run":
        lab.run(program, machines[0])
        lab.run(program, machines[1], join=machines[0])
    else:
        lab.torchrun(program, [machines[0], *machines] if situation == "groups" else machines)
    with Operations() as operations:  # a process may wait with torch's thread state saved, so this spans them all
        lab.until(lambda: max(steps) >= FIRST_STEP)
        before = operations.counts.copy()
        lab.until(lambda: max(steps) >= LAST_STEP)
    return operations.counts - before


@pytest.mark.parametrize(
    ("situation", "its_file"),
    [
        ("rounds", "gossip/model/reloads.py"),
        ("decgan run", "gossip/model/reloads.py"),
        ("groups", "engine/gradient_means.py"),
        ("sites", "gossip/correction/correction.py"),
    ],
)
def test_more_tensors_take_no_more_operations(situation, its_file):
    few, many = (simulate(count_operations, situation, tensors) for tensors in (FEW, MANY))
    assert many[its_file] > 0
    # A single operation for each tensor, in only one of these steps, would be too much.
    assert {file: more for file, more in (many - few).items() if file.startswith(PARTS) and more >= MANY - FEW} == {}
