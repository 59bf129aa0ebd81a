"""The work of a step, by counts: the kernels of a penalty, their precision, and the layout of feature maps."""

import pytest
import torch
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.gan import (
    DCGANDiscriminator,
    DCGANGenerator,
    R3GANDiscriminator,
    R3GANGenerator,
    simultaneous_step,
)
from lightning_decgan.gan.networks.r3gan import Halve, WeightedSum


class Convolutions(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.dtypes = []

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        if "convolution" in str(function):
            self.dtypes.append(arguments[0].dtype)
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
    layouts, labels = set(), torch.tensor([0, 1])
    for layer in networks.train(is_training).modules():
        if isinstance(layer, torch.nn.Conv2d | torch.nn.ConvTranspose2d):
            layer.register_forward_pre_hook(lambda _, maps: layouts.add(maps[0].stride(1) == 1))
    images = networks[0](torch.randn(2, 4), labels)
    networks[1](images, labels).sum().backward()
    assert layouts == {is_training}
    assert images.is_contiguous()
    assert all(weight.is_contiguous() and weight.grad.is_contiguous() for weight in networks.parameters())
