"""Each setting by itself, on two machines of two devices. The line carries 1 bit for each weight and step.

`pytest -rP` prints the table.
"""

import dataclasses
import os
import time
from datetime import timedelta

import pytest
import torch
from torch import nn

from lightning_decgan import Node
from lightning_decgan.gossip import OuterNesterov
from lightning_decgan.gossip.settings import Settings
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulate, simulated

STEPS, STEP_SECONDS, WEIGHTS, MBIT = 6, 0.4, 200_000, 0.5
OTHER_VALUES = {
    "topology": ["ring"],
    "rounds": [2],
    "overlap": [False],
    "max_delay": [1, None],
    "compression": ["exact", "auto", "bfloat16", "int8", "sparse", "power_gossip"],
    "gossip_every": [2],
    "outer": [OuterNesterov()],
    "buffers": ["average"],
    "seed": [1],
    "timeout": [timedelta(seconds=60)],
    "on_failure": ["raise"],
    "min_workers": [4],
    "world_timeout": [timedelta(minutes=5)],
    "pace": ["own"],
    "max_mbit": [0.2],
    "lr_scale": [1],
    "slow_momentum": [True],
    "data": ["own"],
    "site_weight": [2],
    "shared_attributes": [["1.running_mean"]],
    "own_attributes": [["1.running_mean"]],
    "site_correction": [True],
    "site_per_worker": [True],
    "group_devices": [False],
}
# A new setting raises a KeyError here, until it has a value above.
CASES = [{field.name: value} for field in dataclasses.fields(Settings) for value in OTHER_VALUES[field.name]]


def train(lab, settings):
    """Return how many times as long a step takes, and the warnings. A run that has warned need not go on."""

    def program():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(WEIGHTS // 100, 100), nn.BatchNorm1d(100))
        with Node(model, [torch.optim.SGD(model.parameters())], **settings) as node:
            while True:
                if node.rank == 0:
                    times.append(lab.kernel.now)
                time.sleep(STEP_SECONDS)
                node.step()

    times = []
    first, *_ = lab.torchrun(program, [home for _ in range(2) for home in [lab.network.add(mbit=MBIT)] * 2])
    lab.until(lambda: len(times) > STEPS or first.said("stalled"))
    return (times[-1] - times[0]) / (len(times) - 1) / STEP_SECONDS, first.said("stalled")


@pytest.mark.parametrize("settings", CASES, ids=str)
def test_a_setting_keeps_the_steps_short_or_says_what_to_set(settings):
    ratio, warnings = simulate(train, settings)
    print(f"{settings}: {warnings or f'{ratio:.2f} times the step'}")
    if warnings:
        assert "compression='auto'" in warnings[0]
        assert settings.keys() <= {"overlap", "compression", "gossip_every", "outer"}
    else:
        assert ratio < 1.5


@pytest.mark.parametrize("settings", [{"gossip_every": 2}, {"outer": OuterNesterov()}], ids=str)
def test_the_advice_ends_the_waiting(settings):
    ratio, _ = simulate(train, settings | {"compression": "auto"})
    assert ratio < 1.5


@simulated
def test_a_slower_neighbour_is_not_blamed_on_the_line(lab):
    climbers = [Climber(lab, steps=8, seconds=seconds, settings={"compression": "exact"}) for seconds in (0.2, 1.0)]
    first, _ = lab.torchrun(lambda: climbers[int(os.environ["RANK"])].train(), [lab.network.add(), lab.network.add()])
    lab.finish()
    assert first.has_succeeded
    assert not first.said("stalled")


@pytest.mark.parametrize(("devices", "is_replaced"), [((2, 2), False), ((2, 1, 1), True)], ids=str)
@simulated
def test_a_topology_that_does_not_fit_the_groups_is_not_replaced_in_silence(lab, devices, is_replaced):
    def program():
        Climber(lab, steps=3, settings={"topology": "hypercube", "group_devices": True}).train()

    workers = lab.torchrun(program, [home for count in devices for home in [lab.network.add()] * count])
    lab.finish()
    assert all(each.has_succeeded for each in workers)
    assert sum(len(each.said("hypercube does not exist")) for each in workers) == is_replaced
