"""Networks and batches that were written for other code: they are served, or the error names what to change."""

import copy
import random
import warnings
from collections import UserDict

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan.callbacks import FidelityCallback, SampleGrid
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule, r1
from lightning_decgan.gan_trainer.runs.trained import generator_of
from tests.unit.gans import fit, loader, make, quiet, vector  # noqa: F401

IMAGES = torch.linspace(-1, 1, 8 * 64).view(8, 1, 8, 8)


class Critic(nn.Module):
    """Two outputs an image, and then the given ending."""

    def __init__(self, ending):
        super().__init__()
        self.layers, self.ending = nn.Sequential(nn.Flatten(), nn.Linear(64, 2)), ending

    def forward(self, images):
        return self.ending(self.layers(images))


def gan_with(*endings, kind=DecentralizedGANModule, **settings):
    torch.manual_seed(0)
    return kind(DCGANGenerator(latent_dim=4, width=2), [*map(Critic, endings)], **settings)


def verdict(gan):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gan._find_sigmoids(IMAGES, None, warn=True)
    if not any("ends in a sigmoid" in str(warning.message) for warning in caught):
        return "undone in silence" if gan._undone_sigmoids else "nothing"
    return "undone" if gan._undone_sigmoids else "warned"


def cross_entropy(function):
    def loss(outputs, target=1.0):
        return function(outputs, torch.full_like(outputs, target))

    return lambda real, fake: loss(real) + loss(fake, 0.0), loss


@pytest.mark.parametrize(
    ("ending", "loss", "expected"),
    [
        (nn.Sequential(nn.Sequential(nn.Sigmoid()), nn.Flatten(0)), "non_saturating", "undone"),
        (lambda x: x.sigmoid().mean(1, keepdim=True).squeeze(1), "relativistic_pairing", "undone"),
        (lambda x: torch.sigmoid_(x)[:, 0], "non_saturating", "undone"),
        (lambda x: torch.stack([x[:, 0].sigmoid(), x[:, 1]], 1), "non_saturating", "warned"),
        (lambda x: (x[:, 0].sigmoid() + x[:, 1].sigmoid()) / 2, "non_saturating", "warned"),
        (torch.sigmoid, "hinge", "warned"),
        (torch.sigmoid, cross_entropy(F.binary_cross_entropy_with_logits), "warned"),
        (torch.sigmoid, cross_entropy(F.binary_cross_entropy), "nothing"),
        (torch.sigmoid, "least_squares", "nothing"),
        (lambda x: x * x.sigmoid(), "non_saturating", "nothing"),
        (lambda x: x[:, 0] + x[:, 1].sigmoid(), "non_saturating", "nothing"),
        (nn.Sequential(nn.Sigmoid(), nn.Linear(2, 1)), "non_saturating", "nothing"),
        (nn.SiLU(), "non_saturating", "nothing"),
        (nn.GLU(), "non_saturating", "nothing"),
    ],
)
def test_a_last_sigmoid_is_found_and_a_gate_is_not(ending, loss, expected):
    gan = gan_with(ending, loss=loss)
    assert verdict(gan) == expected
    with torch.autocast("cpu", torch.bfloat16):
        assert verdict(gan) == expected


@pytest.mark.parametrize("others", [[], [nn.Identity()]], ids=["alone", "one of two"])
def test_a_discriminator_with_a_sigmoid_learns_what_it_would_without(others):
    settings = {"penalty": ["r1", "wgan_gp"], "optimizer": "SGD", "generator_lr": 0.01, "discriminator_lr": 0.01}
    plain, squashed = (gan_with(*others, last, **settings) for last in (nn.Identity(), nn.Sigmoid()))
    expected = fit(plain, limit_val_batches=1).callback_metrics
    with pytest.warns(UserWarning, match="ends in a sigmoid.* remove the last nn.Sigmoid"):
        found = fit(squashed, limit_val_batches=1).callback_metrics
    torch.testing.assert_close(vector(squashed), vector(plain))
    torch.testing.assert_close(found["val/d_loss"], expected["val/d_loss"])


def test_looking_for_a_sigmoid_changes_nothing():
    class Noisy(nn.BatchNorm1d):
        calls = 0

        def forward(self, x):
            self.calls += 1
            return F.dropout(super().forward(x) + random.random()).sigmoid()

    gan = gan_with(Noisy(2))
    state, randoms = copy.deepcopy(gan.state_dict()), (torch.get_rng_state().tolist(), random.getstate())
    assert verdict(gan) == "undone"
    torch.testing.assert_close(gan.state_dict(), state, rtol=0, atol=0)
    assert (torch.get_rng_state().tolist(), random.getstate()) == randoms
    assert gan.discriminator.ending.calls == 0


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.* deprecated")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
def test_a_trial_leaves_a_scripted_block_in_training_mode():
    block = torch.jit.script(nn.BatchNorm2d(1))
    generator = nn.Sequential(nn.ConvTranspose2d(4, 1, 8), block, nn.Tanh())
    fit(DecentralizedGANModule(generator, DCGANDiscriminator(width=2), latent_dim=4, ema_decay=None))
    assert block.num_batches_tracked == 2


def test_penalties_take_the_sum_of_a_samples_logits():
    assert r1(lambda rows: rows.expand(-1, 3), torch.zeros(4, 1)) == 3**2 / 2


def test_a_generator_that_begins_with_a_convolution_gets_latents_with_axes():
    generator = nn.Sequential(nn.ConvTranspose2d(4, 1, 8), nn.BatchNorm2d(1), nn.Tanh())
    with pytest.raises(TypeError, match=r"found None: pass .* latent_dim="):
        DecentralizedGANModule(generator, DCGANDiscriminator(width=2))
    gan, latent = DecentralizedGANModule(generator, DCGANDiscriminator(width=2), latent_dim=4), torch.randn(3, 4)
    with pytest.raises(RuntimeError, match=r"called with torch.float32 of shape \(3, 3\).* override sample_latent"):
        gan.render(latent[:, :3])
    fit(gan)
    assert generator[1].num_batches_tracked == 2
    expected = gan.ema_generator.eval()(latent.view(3, 4, 1, 1))
    exported = torch.export.export(generator_of(gan), (latent,)).module()
    for found in (gan.render(latent), gan.render(latent.view(3, 4, 1, 1)), exported(latent)):
        torch.testing.assert_close(found, expected)


def with_classes():
    return DecentralizedGANModule(DCGANGenerator(width=2, num_classes=3), DCGANDiscriminator(width=2, num_classes=3))


def test_images_and_classes_are_taken_from_a_batch_where_they_are_beyond_doubt():
    gan, labels = with_classes(), torch.arange(8) % 3
    for batch in (
        UserDict(mask=-IMAGES, pixel_values=IMAGES, id=labels + 1, labels=labels),
        {"weight": torch.ones(8), "photo": IMAGES, "label": labels.view(8, 1)},
        (IMAGES, F.one_hot(labels).float()),
    ):
        assert gan.real_images(batch) is IMAGES
        assert gan.real_labels(batch).equal(labels)
    with pytest.raises(TypeError, match="found dict with the keys 'A', 'B': override real_images"):
        gan.real_images({"A": IMAGES, "B": IMAGES})
    with pytest.raises(TypeError, match="found dict with the keys 'image', 'id' for labels: override real_labels"):
        gan.real_labels({"image": IMAGES, "id": labels})
    with pytest.raises(ValueError, match=r"one-hot vectors, found \[1.0, 1.0, 1.0\].* override generator_input"):
        gan.real_labels((IMAGES, torch.ones(8, 3)))


class Joined(nn.Sequential):
    """A network of a tensor and a condition of three numbers."""

    def forward(self, tensor, condition):
        return super().forward(torch.cat([tensor.flatten(1), condition], 1))


class WithInput(DecentralizedGANModule):
    def generator_input(self, batch):
        return batch[1]


class WithConditions(WithInput):
    def discriminator_input(self, samples, inputs):
        return samples, inputs


class WithVectors(DecentralizedGANModule):
    def real_labels(self, batch):
        return batch[1]


def conditioned(kind):
    networks = Joined(nn.Linear(4 + 3, 64), nn.Unflatten(1, (1, 8, 8))), Joined(nn.Linear(64 + 3, 1))
    for network in networks if kind is WithVectors else ():
        network.num_classes = 3
    return kind(*networks, latent_dim=4), DataLoader(TensorDataset(IMAGES, torch.rand(8, 3)), 8)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (DecentralizedGANModule, r"must take 1 .* forward\(tensor, condition\).* override generator_input"),
        (WithInput, "discriminator must take 1 .* override discriminator_input"),
    ],
)
def test_a_network_that_lacks_its_condition_is_told_how_to_get_it(kind, message):
    gan, data = conditioned(kind)
    with pytest.raises(TypeError, match=message):
        fit(gan, data=data)


class Corners(nn.Module):
    name, num_features = "corners", 2

    def forward(self, images):
        return images[:, 0, 0, [0, -1]]


@pytest.mark.parametrize("kind", [WithConditions, WithVectors])
def test_callbacks_draw_with_the_conditions_of_real_images(kind, tmp_path):
    (gan, data), seen = conditioned(kind), []
    gan.ema_generator.register_forward_pre_hook(lambda _, arguments: seen.append(arguments[1]))
    callbacks = [FidelityCallback(Corners(), samples=8, kernel_subset_size=8), SampleGrid(1, dirpath=tmp_path)]
    fit(gan, data=data, limit_val_batches=1, num_sanity_val_steps=0, callbacks=callbacks)
    torch.testing.assert_close(seen, [data.dataset.tensors[1]] * 3)


def test_the_average_of_our_generator_measures_its_statistics_on_the_inputs():
    gan = make(WithInput)
    fit(gan, data=loader(1, labels=torch.randn(4, 4)))
    assert gan.ema_generator.layers[2].running_mean.any()


def test_a_mirrored_gan_is_scored_against_both_ways_round():
    def distance(samples):
        scores = FidelityCallback(Corners(), samples=16, kernel_subset_size=8, sample=lambda *_: samples)
        fit(make(mirror=True), data=DataLoader(real, 8), limit_val_batches=1, callbacks=[scores])
        return scores.scores["frechet_distance"]

    real = (IMAGES + 1) / 2 * torch.linspace(-1, 1, 8)
    assert distance(torch.cat([real, real.flip(3)])) < 1e-6 < 0.1 < distance(torch.cat([real, real]))
