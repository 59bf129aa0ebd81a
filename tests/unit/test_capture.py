"""A GAN whose passes are replayed trains as an ordinary one. The CPU replays here; tests/gpu has real graphs."""

import copy
import pickle

import pytest
import torch
from lightning.pytorch import Callback
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan.data import on_device
from lightning_decgan.gan import DCGANGenerator, DecentralizedGANModule
from lightning_decgan.gan.capture import MOST_CHANGES
from tests.captured_runs import (
    CASES,
    CHANNELS,
    LATENT_DIM,
    Noise,
    assert_replayed,
    assert_same_run,
    compare,
    compare_resumed,
    fit,
    make_gan,
)
from tests.unit.gans import quiet  # noqa: F401


@pytest.mark.parametrize("name", ["everything", "ExtraAdam", "the discriminator rests"])
def test_a_replayed_run_has_the_bits_of_an_ordinary_one(name):
    compare(CASES[name], "cpu", steps=12)


def test_a_replayed_run_is_resumed_as_an_ordinary_one(tmp_path):
    compare_resumed({}, "cpu", tmp_path)


def both_runs(steps, *callbacks, cuda_graphs=None, prepare=lambda gan: None, **settings):
    """Return the GAN that was allowed graphs, after checking that it has trained as one that was not."""
    runs = []
    for each in (False, cuda_graphs):
        gan = make_gan(**settings, cuda_graphs=each)
        prepare(gan)
        runs.append(fit(gan, "cpu", steps, *copy.deepcopy(callbacks))[1])
    assert_same_run(runs[1], runs[0], "cpu")
    return gan


def test_an_old_average_measures_its_statistics_from_a_graph():
    gan = both_runs(1016, prepare=lambda gan: setattr(gan, "batches_seen", 1000))
    assert gan._capture.graphs.replays == 2 * (16 - 2) + (4 - 2)  # passes and averages, and statistics


class Changing(Callback):
    def __init__(self, change):
        self.change = change

    def on_train_batch_start(self, trainer, gan, batch, batch_idx):
        if gan.batches_seen == 4:
            self.change(gan)


def _move(gan):
    for parameter in gan.parameters():
        parameter.data = parameter.data.clone()


CHANGES = {
    "mode": lambda gan: gan.generator.eval(),
    "frozen": lambda gan: gan.discriminator.head.requires_grad_(False),
    "addresses": _move,
    "momentum": lambda gan: [setattr(layer, "momentum", 0.5) for layer in gan.generator.modules()],
    "policy": lambda gan: setattr(gan.augment, "policy", "cutout"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_during_the_fit_is_captured_anew(name):
    gan = both_runs(8, Changing(CHANGES[name]), augment="color")
    assert gan._capture.graphs.replays == 2 * (2 + 2)


def test_a_hook_that_is_added_later_is_called(caplog):
    def double(layer, inputs, output):
        return 2 * output

    both_runs(6, Changing(lambda gan: gan.discriminator.register_forward_hook(double)))
    assert "double is not this package's" in caplog.text


class Own(DCGANGenerator):
    def __init__(self, classes):
        super().__init__(LATENT_DIM, CHANNELS, 16, 4, num_classes=classes)
        self.dropout = nn.Dropout()

    def forward(self, latent, labels):
        return self.dropout(super().forward(latent, labels))


class Counting(Own):
    calls = 0

    def forward(self, latent, labels):
        self.calls += 1
        return super().forward(latent / self.calls, labels)


class Looking(Own):
    def forward(self, latent, labels):
        return super().forward(latent / latent.max().item(), labels)


class AfterBackward(Callback):
    def on_after_backward(self, trainer, gan):
        next(gan.generator.parameters()).grad.zero_()


class KeepGradients(Callback):
    def __init__(self):
        self.kept = []

    def on_before_optimizer_step(self, trainer, gan, optimizer):
        self.kept.append(optimizer.param_groups[0]["params"][0].grad)


def test_a_gradient_that_a_callback_keeps_is_not_overwritten():
    ordinary, replayed = KeepGradients(), KeepGradients()
    fit(make_gan(cuda_graphs=False), "cpu", 5, ordinary)
    fit(gan := make_gan(cuda_graphs=True), "cpu", 5, replayed)
    assert_replayed(gan, 6)
    torch.testing.assert_close(replayed.kept, ordinary.kept, rtol=0, atol=0)


def test_a_users_network_is_replayed_when_asked():
    assert_replayed(both_runs(4, networks=(Own, "dcgan"), cuda_graphs=True), 4)


@pytest.mark.parametrize(
    ("reason", "callbacks", "settings"),
    [
        ("Own is not this package's", [], {"networks": (Own, "dcgan")}),
        ("its capture failed", [], {"networks": (Looking, "dcgan"), "cuda_graphs": True}),
        ("schedule='alternating'", [], {"schedule": "alternating"}),
        ("AfterBackward.on_after_backward must be called", [AfterBackward()], {"cuda_graphs": True}),
    ],
)
def test_what_cannot_be_captured_runs_as_ever_and_one_line_says_why(reason, callbacks, settings, caplog):
    gan = both_runs(4, *callbacks, **settings)
    (line,) = [message for message in caplog.messages if "CUDA graph" in message]
    assert line.startswith(f"the GAN's step runs without a CUDA graph, because {reason}")
    assert gan._capture.graphs.replays == 0


def test_a_network_that_counts_its_calls_is_never_frozen():
    gan = both_runs(MOST_CHANGES + 1, networks=(Counting, "dcgan"), cuda_graphs=True)
    assert "keep changing" in gan._capture.graphs.obstacle


def test_a_copy_that_is_made_during_the_fit_has_no_graphs():
    copies = []
    gan = make_gan(cuda_graphs=None)
    fit(gan, "cpu", 6, Changing(lambda gan: copies.append(pickle.loads(pickle.dumps(gan._capture)))))
    assert_replayed(gan, 8)
    assert not copies[0].is_active
    assert not gan._capture.is_active


def test_the_option_is_checked():
    with pytest.raises(TypeError, match="cuda_graphs must be None, True or False, found 'yes'"):
        DecentralizedGANModule(Own(None), nn.Linear(1, 1), cuda_graphs="yes")


@pytest.mark.parametrize("groups", [None, 2])
def test_gathered_batches_are_those_of_an_ordinary_loader(groups):
    data = Noise(image_size=16, groups=groups)
    data.setup()
    part, ordinary = data.train_dataset, data.train_dataloader().collate_fn
    lazy = on_device.LazySubset(part.dataset, part.indices)
    gather = on_device.DeviceBatches(part.dataset, torch.device("cpu"), data._grouping)
    for _ in range(2):
        expected = [*DataLoader(part, 4, collate_fn=ordinary)]
        for images, collate in (lazy, gather), (lazy, ordinary), (part, gather):
            torch.testing.assert_close([*DataLoader(images, 4, collate_fn=collate)], expected, rtol=0, atol=0)
        data.load_state_dict({name: tensor.flip(0) for name, tensor in data.state_dict().items()})  # other groups
