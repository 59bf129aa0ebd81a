"""SOAP's stacks and graphs, and the second derivatives of penalties, on a GPU. Skipped without one."""

import copy

import pytest
import torch

from lightning_decgan.gan import R3GANDiscriminator, r1
from lightning_decgan.optim.eigenbases import eigenbases
from lightning_decgan.utils.graphs import Graphs
from tests.accelerators import needs_gpu
from tests.unit.soap_runs import EVENTS, eventful_run

pytestmark = needs_gpu


@pytest.mark.parametrize("first_beta", [0.0, 0.5])
def test_soap_takes_the_steps_that_it_takes_on_a_cpu(first_beta):
    found = eventful_run("cuda", torch.float64, first_beta, graphs=Graphs("the step"))
    torch.testing.assert_close(found.cpu(), eventful_run("cpu", torch.float64, first_beta), rtol=0, atol=1e-6)


@pytest.mark.parametrize("event", EVENTS)
def test_replayed_steps_of_soap_equal_ordinary_ones(event):
    graphs = Graphs("the step")
    replayed = eventful_run("cuda", torch.float32, 0.5, event, graphs)
    torch.testing.assert_close(replayed, eventful_run("cuda", torch.float32, 0.5, event))
    assert (graphs.obstacle, graphs.replays >= 10) == ("", True)


@pytest.mark.parametrize("side", [9, 32, 100, 512])
def test_bases_diagonalize_covariances_of_any_rank_and_a_nan_spoils_only_its_own(side):
    generator = torch.Generator().manual_seed(0)
    factors = [torch.randn(side, rank, generator=generator).cuda() for rank in (0, 1, side // 2, 2 * side)]
    covariances = [each @ each.T for each in factors]
    *bases, failed = eigenbases([*covariances, covariances[-1] * torch.nan])
    assert failed is None
    for covariance, basis in zip(covariances * 2, bases + eigenbases(covariances), strict=True):
        values = torch.linalg.eigvalsh(covariance.cpu().double()).to(covariance)
        torch.testing.assert_close(basis.T @ basis, torch.eye(side, device="cuda"), rtol=0, atol=1e-3)
        torch.testing.assert_close(basis.T @ covariance @ basis, values.diag(), rtol=0, atol=1e-3 * float(values[-1]))


def test_a_penalty_has_the_gradients_that_it_has_on_a_cpu():
    torch.manual_seed(0)
    network, images = R3GANDiscriminator(image_size=18, width=16).double(), torch.randn(2, 3, 18, 18).double()
    for weight in network.parameters():
        torch.nn.init.normal_(weight, std=0.1)

    def gradients(network, images):
        found = torch.autograd.grad(r1(network, images), [*network.parameters()], materialize_grads=True)
        return [each.cpu() for each in found]

    torch.testing.assert_close(gradients(copy.deepcopy(network).cuda(), images.cuda()), gradients(network, images))
