"""A tiny game, and the gradients that a step must give its players."""

import copy
import functools

import torch

from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule
from lightning_decgan.gan.step import alternating_step, simultaneous_step
from tests.unit.networks import CHANNELS, DISCRIMINATORS, GENERATORS, LATENT_DIM, stirred

STEPS = {"simultaneous": simultaneous_step, "alternating": alternating_step}
PLAYERS = ("discriminator", "generator")
LR, N = 0.1, 4


class Plain(DecentralizedGANModule):
    """Without a Trainer: backward is autograd's, with a loss scaler if there is one."""

    scaler = None
    backwards = 0

    def manual_backward(self, loss, **kwargs):
        self.backwards += 1
        (loss if self.scaler is None else self.scaler.scale(loss)).backward(**kwargs)


def make_game(name="tiny", classes=None, device="cpu", **settings):
    """Networks of test_networks.py, or tiny ones with logits far from zero; real images, latents, labels."""
    torch.manual_seed(0)
    if name == "tiny":
        norm = settings.pop("norm", False)
        networks = DCGANGenerator(LATENT_DIM, CHANNELS, width=2), DCGANDiscriminator(CHANNELS, width=2, norm=norm)
        torch._foreach_mul_([p.data for network in networks for p in network.parameters()], 10)
    else:
        networks = stirred(GENERATORS[name.split("_")[0]](classes)), stirred(DISCRIMINATORS[name](classes))
    game = Plain(*networks, **{"joint": False, **settings}).double().to(device)
    size = networks[0].image_size
    real = torch.rand(N, CHANNELS, size, size, dtype=torch.float64) * 2 - 1
    labels = None if classes is None else torch.tensor([0, 1, 2, 1]).to(device)
    return game, real.to(device), torch.randn(N, LATENT_DIM, dtype=torch.float64).to(device), labels


def play(game, real, latent, labels=None, schedule="simultaneous", who=("discriminator", "generator")):
    optimizers = [torch.optim.SGD(getattr(game, p).parameters(), lr=LR) if p in who else None for p in PLAYERS]
    torch.manual_seed(1)  # of the augmentation
    return STEPS[schedule](game, real, latent, *optimizers, labels)


def gradients(game):
    return {name: parameter.grad for name, parameter in game.named_parameters() if parameter.grad is not None}


def expected(game, real, latent, labels=None):
    """The gradients of both players at this point, by autograd alone, and the losses."""
    found = {}
    for player in PLAYERS:
        own = copy.deepcopy(game)
        torch.manual_seed(1)
        fake = own.generate(latent, labels)
        if own.joint:
            both = own.discriminate(torch.cat([real, fake]), None if labels is None else labels.repeat(2))
            real_logits, fake_logits = both.split(N)
        else:
            real_logits, fake_logits = own.discriminate(real, labels), own.discriminate(fake, labels)
        if player == "discriminator":
            loss = found["d_loss"] = own.discriminator_loss(real_logits, fake_logits)
            for penalty in own._penalties:  # each on a graph of its own
                discriminator = functools.partial(own.discriminate, labels=labels)
                torch.manual_seed(1)
                loss = loss + penalty(discriminator, real, fake.detach())
        else:
            loss = found["g_loss"] = own.generator_loss(fake_logits, *([real_logits] if own.relative else []))
        names, parameters = zip(*getattr(own, player).named_parameters(prefix=player), strict=True)
        found |= dict(zip(names, torch.autograd.grad(loss, parameters), strict=True))
    return found


def assert_same(found, wanted, rtol=1e-9):
    for name, value in wanted.items():
        scale = value.abs().max().item()
        torch.testing.assert_close(found[name], value, rtol=rtol, atol=1e-2 * rtol * scale + 1e-15, msg=name)
