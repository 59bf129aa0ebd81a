"""The factor that lowers the learning rates of sites whose weights stay far apart."""

import copy
import math
import time
from functools import partial

import pytest
import torch
from torch import nn

from lightning_decgan import Node
from lightning_decgan.gossip.optimizers.damping import DAMPING_KEY, LEAST, LIMIT, Damping
from tests.simulation.groups import on_machines
from tests.simulation.runners import simulated


def factor_after(distances, closest=0.0, is_unscaled=False):
    damping = Damping(closest=closest, is_unscaled=is_unscaled)
    for distance in distances:
        damping.see_swap(distance, 1.0, their_factor=1.0)
        damping.settle()
    return damping.factor


def test_the_factor_follows_its_closed_form_and_never_rises():
    assert factor_after([0.5] * 1000) == 1
    assert factor_after([0.6] * 250) == pytest.approx(LIMIT / 0.6, rel=1e-12)
    assert factor_after([0.6] * 250 + [0.0] * 100) == factor_after([0.6] * 250 + [0.0] * 1000) < LIMIT / 0.6
    assert factor_after([2.0] * 1000) == LEAST


def test_steps_without_a_factor_are_damped_at_a_smaller_distance():
    assert factor_after([0.3] * 1000, is_unscaled=True) == 1
    assert factor_after([0.5] * 250, is_unscaled=True) == pytest.approx(0.25 / 0.5, rel=1e-12)


def test_sites_that_begin_far_apart_keep_their_rates_until_they_part():
    coming_closer = [1.4 * 0.998**swap for swap in range(500)]  # to 0.5, as weights that begin at zero do
    assert factor_after(coming_closer + [0.7] * 200, closest=math.inf) == 1
    assert factor_after(coming_closer + [1.4] * 200, closest=math.inf) < 0.5


def train(steps, state=None, start=0.0, away=2.0, **settings):
    """The weights begin `away` from `start`, and become noise around it.

    Return the last rate and weights, the state at step 60, and the factor.
    """
    model, rates = nn.ParameterList([torch.full((300,), start + away)]), []
    optimizer = torch.optim.Adam(model.parameters(), 1.0, betas=(0.0, 0.9))
    optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
    with Node(model, [optimizer], **settings) as node:
        if state:
            node.load_state_dict(state)
        while node.progress < steps:
            time.sleep(0.1)
            noise = torch.randn(300, generator=torch.Generator().manual_seed(8 * node.progress + node.rank))
            model[0].grad = model[0].detach() - start + noise
            optimizer.step()
            node.step()
            if node.progress == 60:
                state = copy.deepcopy(node.state_dict())
        return rates[-1], model[0].tolist(), state, optimizer.param_groups[0].get(DAMPING_KEY, 1.0)


@simulated
def test_a_group_lowers_its_rates_as_one_and_resumes_bit_for_bit(lab):
    def program():
        rate, weights, state, factor = train(70, site_correction=True)
        assert train(70, state, site_correction=True)[:2] == (rate, weights)
        return rate, weights, factor

    leader, follower, _ = on_machines(lab, program, (2, 1))
    assert leader == follower
    rate, _, factor = leader
    assert factor < 0.95
    assert rate == pytest.approx(4 / 3 * (1 + 0.7 * (1.5**0.25 * factor - 1)))


@pytest.mark.parametrize("settings", [{"start": 10.0}, {"site_correction": False}, {"lr_scale": 1.0}], ids=str)
@simulated
def test_the_rates_stay_with_close_weights_or_shared_data_or_a_number_as_lr_scale(lab, settings):
    results = on_machines(lab, partial(train, 58, **{"site_correction": True} | settings), (1, 1))
    assert [factor for *_, factor in results] == [1, 1]


@simulated
def test_a_site_that_joins_gets_the_factor(lab):
    program = partial(train, 150, away=4.0, data="own", min_workers=2)
    first = lab.run(program)
    lab.wait(0.1)
    lab.run(program, join=first.machine)
    lab.until(lambda: first.said("learning rates are lowered"))
    lab.wait(2)
    late = lab.run(program, join=first.machine)
    lab.finish()
    assert late.result[-1] == pytest.approx(first.result[-1], rel=0.05)
    assert late.result[-1] < 0.8
