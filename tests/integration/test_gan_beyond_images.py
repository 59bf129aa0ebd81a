"""The GAN module with other data than images, a generator that has an input, and several discriminators."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan.gan import DecentralizedGANModule, LeastSquares, r1
from lightning_decgan.optim import OptimisticSGD
from tests.unit.gans import fit, quiet, vector  # noqa: F401


def from_noise(shape, *last, **settings):
    torch.manual_seed(0)
    size = torch.Size(shape).numel()
    generator = nn.Sequential(nn.Linear(4, size), *last, nn.Unflatten(1, shape))
    discriminator = nn.Sequential(nn.Flatten(), nn.Linear(size, 16), nn.Softplus(), nn.Linear(16, 1))
    return DecentralizedGANModule(generator, discriminator, latent_dim=4, **settings)


@pytest.mark.parametrize("shape", [(2,), (1, 2)], ids=["table", "waveform"])
def test_samples_of_any_shape_and_range_are_learnt(shape):
    gan = from_noise(shape, generator_lr=0.04, discriminator_lr=0.04, penalty="r1", penalty_weight=1.0)
    mean = torch.tensor([3.0, -2.0]).view(shape)
    fit(gan, data=DataLoader(mean + 0.5 * torch.randn(6400, *shape), 32))
    torch.testing.assert_close(gan.sample(500, seed=0).mean(0), mean, atol=0.3, rtol=0)


def test_data_that_a_tanh_cannot_reach_are_refused():
    with pytest.raises(ValueError, match="as the generator ends in a tanh, found 3 to 3"):
        fit(from_noise((1, 2), nn.Tanh()), data=DataLoader(torch.full((4, 1, 2), 3.0), 4))


class Paired(DecentralizedGANModule):
    def generator_input(self, batch):
        return batch[1]

    def discriminator_input(self, samples, inputs):
        return torch.cat([samples, inputs], 1)

    def paired_loss(self, real, fake, inputs):
        features = next(layer for layer in self.discriminator.modules() if isinstance(layer, nn.Linear))
        matching = features(torch.cat([fake, inputs], 1)) - features(torch.cat([real, inputs], 1))
        return 3 * (fake - real).abs().mean() + matching.square().mean()


def critic(logits):
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, logits)).double()


def pairs():
    torch.manual_seed(0)
    return DataLoader(TensorDataset(*(2 * torch.randn(8, 5).double()).split([3, 2], 1)), 8)


@pytest.mark.parametrize("penalty", [None, "r1"])
@pytest.mark.parametrize("logits", [[1], [4], [1, 4, 2]], ids=["joint", "patches", "three"])
def test_both_players_take_an_optimistic_step_on_their_own_losses_at_the_same_point(logits, penalty):
    data, generator, critics = pairs(), nn.Linear(2, 3).double(), [critic(each) for each in logits]
    gan = Paired(generator, critics, loss="least_squares", penalty=penalty, optimizer=OptimisticSGD)
    real, inputs = data.dataset.tensors
    fake, loss = generator(inputs), LeastSquares()
    judges = [lambda samples, each=each: each(torch.cat([samples, inputs], 1)) for each in critics]
    d_loss = sum(loss.discriminator(d(real), d(fake.detach())) + 10 * bool(penalty) * r1(d, real) for d in judges)
    g_loss = sum(loss.generator(d(fake)) for d in judges) + gan.paired_loss(real, fake, inputs)
    expected = {
        network: vector(network)
        - 2 * 2e-4 * torch.cat([g.flatten() for g in torch.autograd.grad(its, [*network.parameters()])])
        for network, its in ((gan.discriminator, d_loss), (generator, g_loss))
    }
    trainer = fit(gan, data=data, precision="64-true", limit_val_batches=1)
    assert gan.joint == (logits == [1])
    for network, weights in expected.items():
        torch.testing.assert_close(vector(network), weights, atol=1e-12, rtol=0)
    after = gan.paired_loss(real, gan.translate(inputs, ema=False), inputs)
    assert trainer.callback_metrics["val/paired_loss"].item() == pytest.approx(after.item())


@pytest.mark.parametrize("settings", [{"schedule": "alternating"}, {"generator_every_steps": 2, "penalty": "wgan_gp"}])
def test_a_generator_may_take_noise_beside_its_input(settings):
    data, gan = pairs(), Paired(nn.Bilinear(4, 2, 3), [critic(1), critic(2)], latent_dim=4, **settings).double()
    before, inputs = copy.deepcopy(gan), data.dataset.tensors[1]
    fit(gan, data=data, precision="64-true", max_epochs=2)
    assert not vector(gan.generator).equal(vector(before.generator))
    assert gan.translate(inputs, seed=1).equal(gan.translate(inputs, seed=1))
    assert not gan.translate(inputs, seed=1).equal(gan.translate(inputs, seed=2))


def test_mistakes_are_named():
    gan = Paired(nn.Linear(2, 3), critic(1))
    with pytest.raises(ValueError, match=r"needs an input: call translate\(inputs\)"):
        gan.sample(2)
    with pytest.raises(TypeError, match=r"generator_input must return a tensor \(2, ...\), found dict"):
        fit(gan, data=DataLoader([(torch.zeros(3), {"mel": 1.0})] * 2, 2))
    with pytest.raises(ValueError, match="translate needs a subclass that overrides generator_input"):
        from_noise((2,)).translate(torch.zeros(1, 4))
    with pytest.raises(ValueError, match="found an empty list"):
        Paired(nn.Linear(2, 3), [])
    with pytest.raises(TypeError, match="must return one tensor of logits, found tuple"):
        Paired(nn.Linear(2, 3), nn.GRU(3, 1)).discriminate(torch.zeros(2, 3))
    with pytest.raises(TypeError, match=r"must be floating-point images .* of shape \(4, 2\)"):
        from_noise((2,), augment="color").real_images(torch.zeros(4, 2))
