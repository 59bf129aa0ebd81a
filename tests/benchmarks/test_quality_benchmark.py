"""The quality benchmark trains what it says, and its tables are those of its results."""

import json

import pytest
import torch
from support import harness, quality_report, quality_simulation, quality_tasks, site_tasks
from support.quality_simulation import ALONE, DDP, GOSSIP, TASKS
from torch import nn
from torch.nn import functional


def two_workers(task):
    torch.manual_seed(0)
    return [[(torch.randn(2, *each.shape) / 9).requires_grad_() for each in net] for net in task.initial_weights()]


def stored_results():
    return json.loads((harness.RESULTS / "quality.json").read_text())["results"]


class WithConvolutions:
    def generate(self, weights, latents):
        sites, batch_size, _ = latents.shape
        maps = latents.bmm(weights[0]).transpose(0, 1).reshape(batch_size, -1, 2, 2)
        for kernels in weights[1:]:
            maps = functional.batch_norm(maps, None, None, training=True).relu()
            maps = functional.conv_transpose2d(maps, kernels.flatten(0, 1), stride=2, padding=1, groups=sites)
        return maps.flatten(2).transpose(0, 1).tanh()

    def discriminate(self, weights, pictures):
        sites, batch_size, _ = pictures.shape
        maps = pictures.transpose(0, 1).reshape(batch_size, sites, 8, 8).contiguous()
        for kernels in weights[:2]:
            maps = functional.conv2d(maps, kernels.flatten(0, 1), stride=2, padding=1, groups=sites)
            maps = functional.leaky_relu(maps, 0.2)
        return maps.reshape(batch_size, sites, -1).transpose(0, 1).bmm(weights[2])


def test_the_matrices_of_the_dcgan_are_its_convolutions():
    (critic, generator), latents = two_workers(TASKS["DCGAN"]), torch.randn(2, 5, site_tasks.LATENT)
    both = TASKS["DCGAN"], WithConvolutions()
    torch.testing.assert_close(*(gan.discriminate(critic, gan.generate(generator, latents)) for gan in both))


def test_a_workers_transformer_does_not_see_the_others():
    (weights,), batches = two_workers(TASKS["transformer"]), torch.randint(64, (2, 3, quality_tasks.CONTEXT + 1))
    apart = [quality_tasks.loss([each[[worker]] for each in weights], batches[[worker]]) for worker in range(2)]
    torch.testing.assert_close(quality_tasks.loss(weights, batches), sum(apart) / 2)


@pytest.mark.parametrize(("bits", "steps", "is_bundled"), [(0.05, 11, True), (0.15, 3, True), (0.15, 3, False)])
def test_the_line_carries_what_a_real_one_does_and_keeps_the_mean(bits, steps, is_bundled):
    rows = torch.zeros(2, 51_200)
    line = quality_simulation.Line(nn.ModuleList(nn.ParameterList([row]) for row in rows), [], bits, is_bundled)
    rows += torch.tensor([[1.0], [-1.0]])
    for step in range(1, steps + 2):
        line.end_step(step)
    sent_bits = (rows[0] != 1).float().mean() * (256 + 16) / 256
    assert sent_bits == pytest.approx(0.91 * bits * steps, rel=0.02)
    assert not rows.sum(0).any()


@pytest.mark.parametrize("bits", [0.05, 0.15, 0.3, 0.7, 1.0])
def test_a_message_holds_at_most_half_of_the_model(bits):
    modules = nn.ModuleList(nn.ParameterList([torch.zeros(200 * 256)]) for _ in range(2))
    assert 50 < quality_simulation.Line(modules, [], bits).size.blocks <= 100


def test_simulated_workers_learn_about_what_ddp_does(monkeypatch):
    letters = torch.tensor([*json.__doc__.encode()]) % quality_tasks.LETTERS
    monkeypatch.setattr(quality_tasks, "pieces", lambda is_held_back=False: letters.repeat(9).unfold(0, 9, 1))
    forms = (ALONE, 1, 0), (GOSSIP, 4, 1), (DDP, 4, 0)
    alone, gossip, ddp = (quality_simulation.train("transformer", 3e-3, *form, 200, 0)[-1][1] for form in forms)
    assert abs(gossip - ddp) < (alone - ddp) / 2


def test_the_stored_tables_are_those_of_the_stored_runs():
    assert quality_report.tables(stored_results()) in (harness.RESULTS / "quality.md").read_text()
