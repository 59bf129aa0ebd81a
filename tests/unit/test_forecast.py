"""On a slow line, messages hold the weights as Adam's momentum will have moved them."""

from contextlib import closing
from functools import partial

import pytest
import torch
from support.simulated_sites import gossiping
from torch import nn
from torch.optim import Adam, AdamW

from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.exchange.forecast import Forecast
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.tensors.fragments import BLOCK, Fragments, Span
from lightning_decgan.optim import OptimisticAdam

BLOCKS, BETA = 12, 0.8


class Link:
    def __init__(self, blocks):
        self.next_span = Span(0, blocks)


def forecast_in_updates(make=Adam, links=1, blocks=2, has_gradient=lambda step: True, beta=BETA):
    """Train with links that take turns, and return the last message's lead as a multiple of the last update."""
    torch.manual_seed(0)
    weight = nn.Parameter(torch.zeros(BLOCKS * BLOCK, dtype=torch.float64))
    optimizer = make([weight], betas=(beta, 0.999), eps=1e-20, weight_decay=0)
    snapshot, turns = Fragments(FlatVector([("weight", weight)])), [Link(blocks) for _ in range(links)]
    with closing(Optimizers(nn.ParameterList([weight]), lambda: [optimizer], 2.0)) as hooks:
        hooks.begin_batch(Step())
        forecast = Forecast(hooks.momentum)
        for step in range(120):
            before = weight.detach().clone()
            weight.grad = 1 + torch.rand_like(weight) if has_gradient(step) else None
            optimizer.step()
            if has_gradient(step):
                update = weight.detach() - before
            forecast.take(snapshot, [turns[step % links]])
            hooks.momentum.end_batch()
    (sent,) = snapshot.sections
    return (sent - weight.detach()[: len(sent)]) / update[: len(sent)]


@pytest.mark.parametrize(
    "make", [Adam, partial(AdamW, fused=True), partial(Adam, amsgrad=True, maximize=True, lr=torch.tensor(0.125))]
)
@pytest.mark.parametrize(("links", "steps"), [(1, 3), (2, 6), (4, 6)])
def test_a_message_looks_halfway_to_its_links_next_swap_and_never_past_that_of_another_link(make, links, steps):
    found = forecast_in_updates(make, links)  # each weight is swapped in every sixth step
    expected = sum(BETA**power for power in range(1, steps + 1))
    tolerance = 1e-10 if make is Adam else 1e-6  # the other two keep a step count or a rate in float32
    torch.testing.assert_close(found, torch.full_like(found, expected), rtol=tolerance, atol=0)


class OwnAdam(Adam):
    """A subclass may take any step."""


WITHOUT_FORECAST = {
    "whole model": {"blocks": BLOCKS},
    "a GAN's momentum": {"beta": 0.5},
    "frozen layer": {"has_gradient": lambda step: step < 100},
    "a step in every fifth batch": {"has_gradient": lambda step: step % 5 == 4},
    "subclass": {"make": OwnAdam},
    "optimistic": {"make": OptimisticAdam},
}


@pytest.mark.parametrize("case", WITHOUT_FORECAST)
def test_other_messages_hold_the_present_weights(case):
    assert not forecast_in_updates(**WITHOUT_FORECAST[case]).any()


def test_on_noisy_gradients_workers_stay_closer_and_their_mean_is_the_same(monkeypatch):
    def train(has_forecast):
        if not has_forecast:
            monkeypatch.setattr(Momentum, "has_steps", False)
        torch.manual_seed(0)
        rows = torch.zeros(2, 15 * BLOCK, dtype=torch.float64)
        modules = [nn.ParameterList([row]) for row in rows]
        optimizers = [[Adam(module.parameters())] for module in modules]
        with gossiping(modules, optimizers, 0.15, is_corrected=False) as gossip:
            for _ in range(100):
                for module, (optimizer,) in zip(modules, optimizers, strict=True):
                    module[0].grad = torch.randn_like(module[0])
                    optimizer.step()
                gossip()
        return rows

    ahead, plain = train(True), train(False)
    torch.testing.assert_close(ahead.mean(0), plain.mean(0), rtol=0, atol=1e-15)
    assert ahead.var(0).mean() < 0.9 * plain.var(0).mean()
