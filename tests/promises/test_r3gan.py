"""R3GAN's discriminator computes with the weights of eadcbcb what it computed there."""

import pytest
import torch

from lightning_decgan.gan import R3GANDiscriminator

IMAGES = torch.arange(1800.0).double().sqrt().cos().view(2, 1, 30, 30)
LOGITS_OF_EADCBCB = [0.2920412191574135, 0.2749284067693847]


def discriminator():
    return R3GANDiscriminator(1, 30, width=2, max_width=4, blocks=1).double()


def test_old_weights_give_the_old_logits_also_when_they_are_saved_again():
    old = {
        name: torch.arange(value.numel()).double().add(number).sin().view_as(value) / 2
        for number, (name, value) in enumerate(discriminator().named_parameters())
    }
    new, first, second = discriminator(), discriminator(), discriminator()
    first.load_state_dict(old)
    second.load_state_dict(first.state_dict())
    assert first(IMAGES).tolist() == second(IMAGES).tolist() == pytest.approx(LOGITS_OF_EADCBCB, rel=1e-12)
    second.load_state_dict(new.state_dict())
    second.load_state_dict({}, strict=False)
    assert torch.equal(second(IMAGES), new(IMAGES))
