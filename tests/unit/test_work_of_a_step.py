"""The work of a step, by counts: the kernels of a penalty, their precision, and the layout of feature maps."""

import pytest
import torch
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.gan import (
    DCGANDiscriminator,
    DCGANGenerator,
    PatchDiscriminator,
    R3GANDiscriminator,
    R3GANGenerator,
    simultaneous_step,
)
from lightning_decgan.gan.networks.r3gan import Halve, WeightedSum


class Convolutions(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.dtypes, self.have_channels_last = [], set()

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        if "convolution" in str(function):
            self.dtypes.append(arguments[0].dtype)
            self.have_channels_last.add(arguments[0].stride(1) == 1)
        return function(*arguments, **(keywords or {}))


def step_with_penalties(width=8, autocast=None):
    """Return the dtypes of the step's convolutions, and the discriminator's gradient."""
    torch.manual_seed(0)
    size = {"image_size": 8, "width": width, "max_width": width, "blocks": 1}
    networks = R3GANGenerator(**size), R3GANDiscriminator(**size)
    gan = DecentralizedGANModule(*networks, loss="relativistic_pairing", penalty=["r1", "r2"], joint=True)
    gan.manual_backward = torch.Tensor.backward
    batch = torch.rand(4, 3, 8, 8), gan.sample_latent(4)
    with torch.autocast("cpu", autocast, enabled=bool(autocast)), Convolutions() as seen:
        simultaneous_step(gan, *batch, *gan.configure_optimizers())
    return seen.dtypes, torch.cat([weight.grad.flatten() for weight in gan.discriminator.parameters()])


def test_the_convolutions_of_a_penalty_do_not_grow_with_the_channels():
    assert len(step_with_penalties(width=4)[0]) == len(step_with_penalties(width=8)[0])  # a block has one group in both


def test_the_layers_without_groups_compute_depthwise_convolutions():
    maps, halve, last = torch.randn(2, 5, 7, 7).double(), Halve().double(), WeightedSum(5, 7).double()
    expected = functional.conv2d(maps, halve.kernel.repeat(5, 1, 1, 1), stride=2, padding=1, groups=5)
    torch.testing.assert_close(halve(maps), expected)
    torch.testing.assert_close(last(maps), functional.conv2d(maps, last.weight, groups=5))


@pytest.mark.parametrize(
    ("autocast", "expected"), [(torch.bfloat16, {torch.bfloat16}), (torch.float16, {torch.float16, torch.float32})]
)
def test_r1_and_r2_run_in_bfloat16_but_not_in_float16(autocast, expected):
    dtypes, gradient = step_with_penalties(autocast=autocast)
    _, exact = step_with_penalties()
    assert {*dtypes} == expected
    assert (gradient - exact).norm() < 0.03 * exact.norm()


@pytest.mark.parametrize("is_training", [True, False])
def test_a_dcgan_has_its_channels_last_only_in_training_and_draws_plain_images(is_training):
    size = {"channels": 3, "image_size": 16, "width": 4, "num_classes": 2}
    networks = torch.nn.ModuleList([DCGANGenerator(4, **size, resize=True), DCGANDiscriminator(**size)])
    labels = torch.tensor([0, 1])
    networks.train(is_training)
    with Convolutions() as seen:
        images = networks[0](torch.randn(2, 4), labels)
        logits = networks[1](images, labels)
    logits.sum().backward()
    assert seen.have_channels_last == {is_training}
    assert images.is_contiguous()
    assert all(weight.is_contiguous() and weight.grad.is_contiguous() for weight in networks.parameters())


@pytest.mark.parametrize("kind", [DCGANDiscriminator, PatchDiscriminator])
def test_the_slopes_of_a_users_penalty_have_the_usual_layout(kind):
    images = torch.randn(2, 3, 16, 16, requires_grad=True)
    (slopes,) = torch.autograd.grad(kind(3, 16, 4)(images).sum(), images, create_graph=True)
    assert slopes.is_contiguous()


class Views(torch.nn.Module):
    def forward(self, maps):
        return maps.view(len(maps), -1).view_as(maps)


@pytest.mark.parametrize("way", ["hook", "global hook", "layer", "some layers"])
def test_a_users_code_inside_a_dcgan_gets_the_usual_layout(way, request):
    generator, discriminator, seen = DCGANGenerator(4, 3, 16, 4), DCGANDiscriminator(3, 16, 4), []

    def look(layer, inputs, output):
        seen.append(output.is_contiguous())

    for layers in (generator.layers, discriminator.layers):
        if way == "hook":
            layers[3].register_forward_hook(look)
        elif way == "layer":
            layers.insert(3, Views())
    if way == "global hook":
        request.addfinalizer(torch.nn.modules.module.register_module_forward_hook(look).remove)
    discriminator(generator(torch.randn(2, 4)))
    look(None, None, generator.layers[:5](torch.randn(2, 4)))
    assert all(seen)
