"""The correction for sites on unusual parameters, and its ledger when messages are lost."""

import itertools
import random
from collections import deque

import pytest
import torch
from support.simulated_sites import gossiping

from lightning_decgan.gossip.correction.ledger import Ledger


def train(initial, loss, steps=150, lr_scale=1):
    """Return the mean of two sites' parameters after they have minimized `loss(site, step, parameters)`."""
    modules = [torch.nn.ParameterList(tensor.clone() for tensor in initial) for _ in range(2)]
    optimizers = [[torch.optim.SGD(module.parameters(), lr=0.05 / lr_scale)] for module in modules]
    with gossiping(modules, optimizers, bits=1000, is_corrected=True, lr_scale=lr_scale) as gossip:
        for step in range(steps):
            for site, (optimizer,) in enumerate(optimizers):
                optimizer.zero_grad()
                loss(site, step, modules[site]).backward()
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
def test_a_parameter_that_one_site_does_not_use_is_learnt_from_the_other(steps_in_use, caplog):
    def loss(site, step, parameters):
        used = parameters if site or step < steps_in_use else parameters[:1]
        return sum((each - site).square().sum() for each in used)

    found = train([torch.zeros(1), torch.zeros(1)], loss)
    assert [*map(float, found)] == pytest.approx([0.5, 1.0], abs=0.02)
    assert caplog.text.count("such as 1, are not corrected") == 1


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
