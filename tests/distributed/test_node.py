"""`Node` in a hand-written loop with two optimizers, under torchrun's variables; `test_joining.py` has `decgan run`."""

from __future__ import annotations

import io
import os
import time

import pytest
import torch
from torch import nn

from lightning_decgan import Node
from tests.simulation.runners import run_cases


def train(steps, state=None, save_at=None, seconds=(0.0, 0.0), **settings):
    """Each worker sees one input only, so neither could learn the sum alone."""
    rank = int(os.environ["RANK"])
    torch.manual_seed(rank)
    players = nn.ModuleList(nn.Linear(2, 1, bias=False, dtype=torch.float64) for _ in range(2))
    optimizers = [torch.optim.SGD(player.parameters(), lr=0.1, momentum=0.5) for player in players]
    schedule, inputs = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.999), torch.eye(2).double()[rank]
    file, seen = io.BytesIO(), []
    with Node(players, optimizers, [schedule], **settings) as node:
        if state is not None:
            node.load_state_dict(state)
        while node.progress < steps:
            seen.append((node.progress, optimizers[0].param_groups[0]["lr"]))
            for target, player, optimizer in zip((1.0, -2.0), players, optimizers, strict=True):
                optimizer.zero_grad()
                (player(inputs) - target).square().sum().backward()
                optimizer.step()
            schedule.step()
            time.sleep(seconds[rank])
            node.step()
            if node.progress == save_at:
                torch.save(node.state_dict(), file)
    saved = torch.load(io.BytesIO(file.getvalue())) if save_at else None
    return [player.weight.flatten().tolist() for player in players], seen, saved


def resume(settings):
    whole, _, state = train(12, save_at=5, **settings)
    return whole, *train(12, state, **settings)[:2]


def call(settings):
    return train(150, **settings)[:2]


@pytest.fixture(scope="module")
def found():
    cases = {"equal": (call, {}), "own": (call, {"pace": "own", "seconds": (0.01, 0.04)})}
    return run_cases(2, cases | {"resumed": (resume, {}), "resumed int8": (resume, {"compression": "int8"})})


@pytest.mark.parametrize("pace", ["equal", "own"])
def test_workers_learn_what_neither_has_seen_and_end_with_one_model(found, pace):
    (first, _), (second, _) = found[pace]
    assert first == second
    assert first == [pytest.approx([1.0, 1.0], abs=1e-3), pytest.approx([-2.0, -2.0], abs=1e-3)]


def test_a_slow_worker_skips_steps_and_its_schedule_follows(found):
    (_, fast), (_, slow) = found["own"]
    assert len(slow) < 0.6 * len(fast)
    assert [rate for _, rate in slow] == pytest.approx([0.1 * 0.999**step for step, _ in slow])


@pytest.mark.parametrize("case", ["resumed", "resumed int8"])
def test_a_resumed_loop_goes_on_bit_for_bit(found, case):
    for whole, resumed, seen in found[case]:
        assert (resumed, seen[0][0]) == (whole, 5)


def test_one_optimizer_in_the_place_of_a_list_is_refused():
    layer = nn.Linear(1, 1)
    with pytest.raises(TypeError, match=r"optimizers must be a list such as \[optimizer\], found SGD"):
        Node(layer, torch.optim.SGD(layer.parameters()))
