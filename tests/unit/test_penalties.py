"""The penalties against closed forms: linear and quadratic discriminators, whose slopes are known."""

import math

import pytest
import torch
from torch import nn

from lightning_decgan.gan.losses import LOSSES
from lightning_decgan.gan.networks import DCGANDiscriminator
from lightning_decgan.gan.penalties import PENALTIES, LazyPenalty, dragan, r1, r2, wgan_gp
from lightning_decgan.gan.step import Game, simultaneous_step

SHAPES = [(5, 18), (18, 18), (1, 18), (5, 2, 9), (5, 2, 3, 3), (5, 2, 3, 1, 3)]


class Quadratic(nn.Module):
    """D(x) = a / 2 * |x|^2, so the slope at x is a * x."""

    def __init__(self, a):
        super().__init__()
        self.a = nn.Parameter(torch.tensor(a, dtype=torch.float64))

    def forward(self, images):
        return 0.5 * self.a * images.flatten(1).square().sum(1)


@pytest.fixture(params=SHAPES, ids=str)
def images(request):
    torch.manual_seed(0)
    return torch.randn(request.param, dtype=torch.float64), torch.randn(request.param, dtype=torch.float64)


def assert_is(value, expected, discriminator):
    """The same number, and the same gradient in the discriminator's parameters."""
    torch.testing.assert_close(value, expected, rtol=1e-12, atol=1e-12)
    parameters = [parameter for parameter in discriminator.parameters() if parameter.ndim != 1]
    found, wanted = (torch.autograd.grad(each, parameters, retain_graph=True) for each in (value, expected))
    torch.testing.assert_close(found, wanted, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("logits", [(1,), (4,), (1, 4), (1, 1, 1), (1, 2, 2), (1, 2, 1, 2)], ids=str)
def test_of_a_linear_discriminator_the_slope_is_its_weight(images, logits):
    linear = nn.Sequential(nn.Flatten(), nn.Linear(18, math.prod(logits)), nn.Unflatten(1, logits)).double()
    norm = linear[1].weight.sum(0).norm()
    assert_is(r1(linear, *images), 0.5 * norm**2, linear)
    assert_is(r2(linear, *images), 0.5 * norm**2, linear)
    assert_is(wgan_gp(linear, *images), (norm - 1) ** 2, linear)
    assert_is(dragan(linear, *images), (norm - 1) ** 2, linear)


def test_of_a_quadratic_discriminator_the_slope_tells_where_it_was_taken(images):
    real, fake = images
    quadratic = Quadratic(1.5)
    for penalty, there in ((r1, real), (r2, fake)):
        expected = 0.5 * quadratic.a**2 * there.flatten(1).square().sum(1).mean()
        assert_is(penalty(quadratic, real, fake), expected, quadratic)
    for penalty in (wgan_gp, dragan):
        torch.manual_seed(7)
        found = penalty(quadratic, real, fake)
        torch.manual_seed(7)
        share = torch.rand(len(real), dtype=torch.float64).repeat_interleave(18).view_as(real)
        if penalty is wgan_gp:
            point = fake + share * (real - fake)
        else:  # between an image and its neighbour, as the authors draw it
            point = real + share * 0.5 * real.std() * torch.rand(real.shape, dtype=torch.float64)
        assert_is(found, (quadratic.a * point.flatten(1).norm(dim=1) - 1).square().mean(), quadratic)


@pytest.mark.parametrize("penalty", PENALTIES.values())
def test_a_penalty_reaches_no_image_and_can_be_had_without_gradients(penalty, images):
    real, fake = (image.requires_grad_() for image in images)
    penalty(Quadratic(1.0), real, fake.detach()).backward()
    assert real.grad is None
    with torch.no_grad():
        assert not penalty(Quadratic(1.0), real, fake).requires_grad


@pytest.mark.parametrize("slope_weights", [(0.0, 0.0), (2.0, 3.0)], ids=str)
@pytest.mark.parametrize(("logits", "joint"), [((1,), True), ((1, 1, 1, 1), True), ((1, 2, 2), False)], ids=str)
def test_a_step_has_the_gradients_of_its_losses_and_penalties_for_any_shape(images, logits, joint, slope_weights):
    real, latent = images
    game = Game()
    game.generator = nn.Linear(real.shape[-1], real.shape[-1]).double()
    layer = nn.Linear(18, math.prod(logits)).double()
    game.discriminator, game.joint = nn.Sequential(nn.Flatten(), layer, nn.Unflatten(1, logits)), joint
    game.slope_weights, game.penalty = lambda: slope_weights, lambda *both: wgan_gp(game.discriminator, *both)
    for loss in LOSSES.values():
        game.discriminator_loss, game.generator_loss = loss.discriminator, loss.generator
        game.relative = getattr(loss, "relative", False)
        simultaneous_step(game, real, latent, *(torch.optim.SGD([net.weight], 0.0) for net in (layer, game.generator)))
        of_real, of_fake = (layer(batch.flatten(1)).flatten() for batch in (real, game.generator(latent)))
        norm = layer.weight.sum(0).norm()
        d_loss = loss.discriminator(of_real, of_fake) + (norm - 1) ** 2 + sum(slope_weights) / 2 * norm**2
        g_loss = loss.generator(of_fake, *[of_real] * game.relative)
        for value, weight in ((d_loss, layer.weight), (g_loss, game.generator.weight)):
            (expected,) = torch.autograd.grad(value, weight, retain_graph=True)
            torch.testing.assert_close(weight.grad, expected, rtol=1e-12, atol=1e-12)


def users_own(discriminator, real, fake):
    images = fake.detach().requires_grad_()
    return torch.autograd.grad(discriminator(images).sum(), images, create_graph=True)[0].square().sum()


@pytest.mark.parametrize("penalty", [*PENALTIES.values(), LazyPenalty(users_own)])
def test_autocast_does_not_coarsen_a_penalty(penalty):
    torch.manual_seed(0)
    discriminator, real, fake = DCGANDiscriminator(width=4), torch.randn(4, 1, 8, 8), torch.randn(4, 1, 8, 8)
    fake = fake.bfloat16()  # as a generator makes them under autocast
    found = []
    for enabled in (False, True):
        torch.manual_seed(1)
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=enabled):
            found.append(penalty(discriminator, real, fake))
    assert torch.equal(*found)


def test_a_lazy_penalty_is_weighted_by_its_interval_and_names_what_is_wrong(images):
    discriminator = Quadratic(1.5)
    lazy = LazyPenalty("r1", weight=0.5, every_steps=4)
    assert lazy(discriminator, *images).item() == pytest.approx(2 * r1(discriminator, *images).item(), rel=1e-13)
    assert not LazyPenalty(r1, weight=0).is_due(0)
    with pytest.raises(ValueError, match="every_steps must be an integer >= 1, found 0"):
        LazyPenalty("r1", every_steps=0)
    with pytest.raises(ValueError, match=r"penalty must be one of r1, r2, wgan_gp, dragan, .* found 'r3'"):
        LazyPenalty("r3")
