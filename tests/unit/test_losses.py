"""The losses against their equations, written out in NumPy."""

import numpy as np
import pytest
import torch

from lightning_decgan.gan.losses import LOSSES, Hinge, NonSaturating, get_loss

REAL = np.array([-1.7, 0.2, 3.1, 0.9, -0.4, 1.0])
FAKE = np.array([2.3, -0.6, 0.05, -4.0, 1.2, -1.0])

EQUATIONS = {
    "non_saturating": (
        lambda r, f: np.mean(np.log1p(np.exp(-r))) + np.mean(np.log1p(np.exp(f))),
        lambda f: -np.mean(np.log(1 / (1 + np.exp(-f)))),
    ),
    "hinge": (
        lambda r, f: np.mean(np.maximum(0, 1 - r)) + np.mean(np.maximum(0, 1 + f)),
        lambda f: -np.mean(f),
    ),
    "wasserstein": (lambda r, f: np.mean(f) - np.mean(r), lambda f: -np.mean(f)),
    "least_squares": (
        lambda r, f: 0.5 * np.mean((r - 1) ** 2) + 0.5 * np.mean(f**2),
        lambda f: 0.5 * np.mean((f - 1) ** 2),
    ),
    "relativistic_pairing": (
        lambda r, f: np.mean(np.log1p(np.exp(f - r))),
        lambda f, r: np.mean(np.log1p(np.exp(r - f))),
    ),
}


def others(loss, real):
    """What a relative loss's generator is given besides."""
    return [real] if getattr(loss, "relative", False) else []


def test_every_loss_has_an_equation_here():
    assert set(EQUATIONS) == set(LOSSES)


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("shape", [(6,), (6, 1), (2, 3), (3, 1, 2), (6, 1, 1, 1), (2, 1, 3, 1, 1)], ids=str)
def test_a_loss_is_its_equation(name, shape):
    discriminator, generator = EQUATIONS[name]
    loss, real, fake = get_loss(name), torch.from_numpy(REAL).view(shape), torch.from_numpy(FAKE).view(shape)
    assert loss.discriminator(real, fake).item() == pytest.approx(discriminator(REAL, FAKE), abs=1e-14)
    assert loss.generator(fake, *others(loss, real)).item() == pytest.approx(
        generator(FAKE, *others(loss, REAL)), abs=1e-14
    )
    assert loss.discriminator(real, fake).ndim == loss.generator(fake, *others(loss, real)).ndim == 0


@pytest.mark.parametrize("name", LOSSES)
def test_a_discriminator_that_is_right_by_more_never_loses_more_and_a_generator_that_fools_gains(name):
    loss = get_loss(name)
    zero, half = torch.zeros(3, dtype=torch.float64), torch.full((3,), 0.5, dtype=torch.float64)
    assert loss.discriminator(half, zero) < loss.discriminator(zero, zero) < loss.discriminator(zero, half)
    assert loss.generator(half, *others(loss, zero)) < loss.generator(zero, *others(loss, zero))


def test_the_non_saturating_loss_is_finite_at_logits_whose_exponential_is_not():
    far = torch.tensor([1e4, -1e4], dtype=torch.float64)
    assert NonSaturating().discriminator(far, far).item() == 1e4
    assert NonSaturating().generator(far).item() == 5e3


def test_a_pair_of_functions_and_an_object_are_losses():
    pair = get_loss((lambda real, fake: fake.sum() - real.sum(), torch.neg))
    assert pair.discriminator(torch.ones(2), torch.zeros(2)).item() == -2
    mine = Hinge()
    assert get_loss(mine) is mine


@pytest.mark.parametrize("wrong", ["hing", 3, (len,), Hinge, len])
def test_what_is_no_loss_is_refused_with_what_would_be_one(wrong):
    with pytest.raises(ValueError, match=r"loss must be one of .*hinge, .* or a pair of such functions"):
        get_loss(wrong)
