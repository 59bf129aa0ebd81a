"""The work of a step, by counts: the kernels of a penalty, their precision, and the layout of feature maps."""

import pytest
import torch
from lightning.pytorch import Trainer
from torch.nn import functional
from torch.nn.modules.module import register_module_forward_hook
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.gan import (
    DCGANDiscriminator,
    DCGANGenerator,
    PatchDiscriminator,
    R3GANDiscriminator,
    R3GANGenerator,
)
from lightning_decgan.gan.networks.r3gan import Halve, WeightedSum
from lightning_decgan.gan.step import simultaneous_step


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


def dcgan(kind=DecentralizedGANModule, discriminator=DCGANDiscriminator, **settings):
    return kind(DCGANGenerator(4, 3, 16, 4, resize=True), discriminator(3, 16, 4), ema_decay=None, **settings)


def train(gan):
    trainer = Trainer(accelerator="cpu", max_epochs=1, barebones=True)
    trainer.fit(gan, DataLoader(torch.rand(4, 3, 16, 16) * 2 - 1, 2))


def test_a_dcgan_has_its_channels_last_only_in_the_packages_own_step():
    gan = dcgan()
    with Convolutions() as outside:
        gan.discriminator(gan.generator(torch.randn(2, 4)))
    with Convolutions() as within:
        train(gan)
    assert outside.have_channels_last == {False}
    assert True in within.have_channels_last
    assert all(weight.is_contiguous() for weight in gan.parameters())


@pytest.mark.parametrize("discriminator", [DCGANDiscriminator, PatchDiscriminator])
@pytest.mark.parametrize("way", ["penalty", "loss", "augment", "hook", "global hook", "hook on a weight", "layer"])
def test_a_users_code_sees_only_the_usual_layout(way, discriminator, request):
    seen, images = [], torch.rand(2, 3, 16, 16)

    def look(*tensors):
        seen.extend(tensor.is_contiguous() for tensor in tensors)

    def penalty(judge, real, fake):
        real = real.detach().requires_grad_()
        look(*torch.autograd.grad(judge(real).sum(), real, create_graph=True))
        return real.sum() * 0

    def augment(images):
        if images.requires_grad:
            (images := images.clone()).register_hook(look)
        return images

    class WeighsByGradients(DecentralizedGANModule):
        def discriminator_loss(self, real_logits, fake_logits):
            loss = super().discriminator_loss(real_logits, fake_logits)
            look(*torch.autograd.grad(self.discriminator(images).sum(), [*self.discriminator.parameters()]))
            return loss

    class Looks(torch.nn.Module):
        def forward(self, maps):
            look(maps)
            return maps

    kind = WeighsByGradients if way == "loss" else DecentralizedGANModule
    gan = dcgan(kind, discriminator, **{"penalty": {"penalty": penalty}, "augment": {"augment": augment}}.get(way, {}))
    for network in (gan.generator, gan.discriminator):
        convolution = [layer for layer in network.modules() if isinstance(layer, torch.nn.modules.conv._ConvNd)][1]
        if way == "hook":
            convolution.register_forward_hook(lambda layer, inputs, output: look(output))
        elif way == "hook on a weight":
            next(weight for weight in convolution.parameters() if weight.ndim == 4).register_hook(look)
    if way == "layer":
        gan.generator.layers.insert(4, Looks())
    elif way == "global hook":
        request.addfinalizer(register_module_forward_hook(lambda layer, inputs, output: look(*inputs[:1])).remove)
    train(gan)
    assert seen
    assert all(seen)
