"""The correction for sites on unusual parameters, and its ledger when messages are lost."""

import itertools
import random
from collections import deque
from functools import partial

import pytest
import torch
from support.simulated_sites import gossiping
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from lightning_decgan.gossip.correction.ledger import Ledger


def train(initial, loss, steps=150, lr_scale=1, kind=torch.optim.SGD, lr=0.05, clip=lambda parameters: None):
    """Return the mean of two sites' parameters after they have minimized `loss(site, step, parameters)`."""
    modules = [torch.nn.ParameterList(tensor.clone() for tensor in initial) for _ in range(2)]
    optimizers = [[kind([*module], lr=lr / lr_scale)] for module in modules]
    with gossiping(modules, optimizers, bits=1000, is_corrected=True, lr_scale=lr_scale) as gossip:
        for step in range(steps):
            for site, (optimizer,) in enumerate(optimizers):
                optimizer.zero_grad()
                loss(site, step, modules[site]).backward()
                clip(modules[site].parameters())
                optimizer.step()
            gossip()
    return [(one + other).detach() / 2 for one, other in zip(*modules, strict=True)]


def test_parameters_of_any_dtype_and_memory_format_reach_the_pooled_optimum():
    ramp = torch.linspace(0, 1, 24).view(2, 3, 2, 2)
    optima = [ramp.to(memory_format=torch.channels_last), ramp.bfloat16(), ramp * 1j, torch.tensor(0.5)]

    def loss(site, step, parameters):
        pairs = zip(parameters, optima, strict=True)
        return (1, 3)[site] * sum((each - (4, 0)[site] * optimum).abs().square().sum() for each, optimum in pairs)

    torch.testing.assert_close(train([*map(torch.zeros_like, optima)], loss), optima, rtol=0, atol=0.03)


def test_the_correction_follows_the_factor_on_the_learning_rate():
    def loss(site, step, parameters):
        return (1, 3)[site] * (parameters[0] - site).square().sum()

    torch.testing.assert_close(*(train([torch.zeros(1)], loss, 15, lr_scale) for lr_scale in (1, 8)))


@pytest.mark.parametrize("steps_in_use", [0, 10])
def test_a_parameter_that_one_site_does_not_use_is_learnt_from_the_other(steps_in_use):
    def loss(site, step, parameters):
        used = parameters if site or step < steps_in_use else parameters[:1]
        return sum((each - site).square().sum() for each in used)

    found = train([torch.zeros(1), torch.zeros(1)], loss, steps=150 + 64)  # a pause is noticed after 64 steps
    assert [*map(float, found)] == pytest.approx([0.5, 1.0], abs=0.02)


def unequal_pulls(site, weights):
    """The pooled optimum is 0.25. Sites whose steps are normalized, or clipped, balance at 0.5 or anywhere."""
    return (1, 3)[site] * (weights - (1, 0)[site] + 0.1 * torch.randn_like(weights)).square().sum()


def test_a_parameter_that_has_a_gradient_only_in_some_steps_reaches_the_pooled_optimum():
    def loss(site, step, parameters):
        used = parameters if (step + site) % 3 == 0 else parameters[:1]
        return sum(unequal_pulls(site, each) for each in used)

    torch.manual_seed(0)
    _, found = train([torch.ones(1), torch.ones(64)], loss, 400, kind=torch.optim.Adam, lr=0.02)
    assert float(found.mean()) == pytest.approx(0.25, abs=0.03)


class SignOfMomentum(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "momentum": 0.8})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for each in group["params"]:
                mean = self.state[each].setdefault("mean", torch.zeros_like(each))
                each -= group["lr"] * mean.lerp_(each.grad, 1 - group["momentum"]).sign()


def test_an_optimizer_without_a_known_divisor_reaches_the_pooled_optimum():
    torch.manual_seed(0)
    (found,) = train([torch.ones(64)], lambda site, _, each: unequal_pulls(site, each[0]), 400, 1, SignOfMomentum, 0.01)
    assert float(found.mean()) == pytest.approx(0.25, abs=0.03)


def test_sparse_gradients_reach_the_pooled_optimum_and_leave_unused_rows_alone():
    def loss(site, step, parameters):
        return unequal_pulls(site, torch.nn.functional.embedding(torch.arange(2), parameters[0], sparse=True))

    torch.manual_seed(0)
    (found,) = train([torch.ones(4, 32)], loss, 300, kind=torch.optim.SparseAdam, lr=0.02)
    assert float(found[:2].mean()) == pytest.approx(0.25, abs=0.03)
    assert found[2:].eq(1).all()


@pytest.mark.parametrize("clip", [partial(clip_grad_norm_, max_norm=4.0), partial(clip_grad_value_, clip_value=0.5)])
def test_sites_that_clip_with_torchs_functions_reach_the_pooled_optimum(clip):
    torch.manual_seed(0)
    (found,) = train([torch.ones(64)], lambda site, _, each: unequal_pulls(site, each[0]), clip=clip)
    assert float(found.mean()) == pytest.approx(0.25, abs=0.03)


@pytest.mark.parametrize("open_swaps", [1, 2])
def test_the_sum_returns_to_zero_after_one_end_has_missed_a_swap(open_swaps):
    for chance in map(random.Random, range(100)):
        ledgers, amounts = [Ledger() for _ in range(3)], []
        links = {pair: deque() for pair in itertools.pairwise(range(3))}
        for step in range(120):
            pair = chance.choice([*links])
            ends, swaps = (pair, pair[::-1]), links[pair]
            swaps.append({own: ledgers[own].stamp(other, is_ahead=bool(swaps)) for own, other in ends})
            if len(swaps) < open_swaps:
                continue
            stamps, amount = swaps.popleft(), chance.getrandbits(40)
            for own, other in ends:
                is_lost = step < 60 and chance.random() < 0.1
                if not is_lost and ledgers[own].compare(other, stamps[own], stamps[other]):
                    ledgers[own].count(other, stamps[own], stamps[other], step)
                    amounts.append((ledgers[own].generation, amount * (own - other)))
        (last,) = {ledger.generation for ledger in ledgers}
        kept = [amount for generation, amount in amounts if generation == last]
        assert len(kept) > 40
        assert sum(kept) == 0
