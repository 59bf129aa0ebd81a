"""Networks, penalties and the GAN module under `torch.compile`."""

import copy
import shutil
import sysconfig
from pathlib import Path

import pytest
import torch

from lightning_decgan.gan import DCGANDiscriminator, DecentralizedGANModule
from lightning_decgan.gan.networks.resnet import UpBlock
from lightning_decgan.gan.penalties import r1
from tests.unit.gans import fit, make, quiet, vector  # noqa: F401
from tests.unit.networks import make_discriminator, make_generator


@pytest.mark.parametrize(
    ("make", "name", "backend"),
    [
        (make_discriminator, "dcgan_spectral", "aot_eager"),
        (make_discriminator, "sagan", "eager"),
        (make_generator, "resnet", "aot_eager"),
        (make_generator, "r3gan", "aot_eager"),
        (make_discriminator, "r3gan", "aot_eager"),
    ],
)
def test_a_compiled_network_is_one_graph_that_computes_and_learns_the_same(make, name, backend):
    """Twice, so that what is kept from step to step (running statistics, singular vectors) counts too."""
    torch._dynamo.reset()
    network, inputs, labels = make(name, 3)
    plain = copy.deepcopy(network)
    compiled = torch.compile(network, backend=backend, fullgraph=True)
    for _ in range(2):
        found, expected = compiled(inputs, *labels), plain(inputs, *labels)
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)
        found.square().sum().backward()
        expected.square().sum().backward()
    for (where, parameter), other in zip(network.named_parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, other.grad, rtol=1e-3, atol=1e-5, msg=f"gradient of {where}")
    torch.testing.assert_close(dict(network.named_buffers()), dict(plain.named_buffers()))
    compiled.eval()  # other code
    torch.testing.assert_close(compiled(inputs, *labels), plain.eval()(inputs, *labels), rtol=1e-4, atol=1e-5)


@pytest.mark.timeout(600)
@pytest.mark.skipif(
    shutil.which("g++") is None or not Path(sysconfig.get_path("include"), "Python.h").exists(),
    reason="torch.compile needs g++ and Python's headers on a CPU",
)
def test_code_that_is_compiled_for_half_precision_loses_no_gradient():
    """Torch's own compiler: the others above run torch's ordinary kernels, which lose none."""
    torch._dynamo.reset()
    torch.manual_seed(0)
    block, maps = UpBlock(4, 4), torch.randn(2, 4, 8, 8)
    plain = copy.deepcopy(block)
    for each in (torch.compile(block), plain):
        with torch.autocast("cpu", torch.bfloat16):
            found = each(maps).float()
        (found * torch.linspace(-1, 1, found.numel()).view_as(found)).sum().backward()
    for (where, parameter), other in zip(block.named_parameters(), plain.parameters(), strict=True):
        assert (parameter.grad - other.grad).norm() < 0.5 * other.grad.norm(), f"gradient of {where}"


@pytest.mark.parametrize(
    ("settings", "in_place"), [({"penalty": "r1"}, False), ({"schedule": "alternating"}, True), ({"norm": True}, True)]
)
def test_compiled_networks_train_to_the_same_parameters(settings, in_place):
    torch._dynamo.reset()
    plain, compiled = make(**settings), make(**settings)
    fit(plain)
    if in_place:
        compiled.generator.compile(backend="aot_eager")
        compiled.discriminator.compile(backend="aot_eager")
    else:
        networks = (torch.compile(net, backend="aot_eager") for net in (compiled.generator, compiled.discriminator))
        compiled = DecentralizedGANModule(*networks, **settings)
    fit(compiled)
    torch.testing.assert_close(vector(compiled), vector(plain), rtol=1e-4, atol=1e-5)
    assert compiled.sample(2).shape == (2, 1, 8, 8)


@pytest.mark.parametrize("in_place", [True, False])
def test_a_compiled_discriminator_is_penalised_all_the_same(in_place):
    torch.manual_seed(0)
    discriminator, real = DCGANDiscriminator(width=4), torch.randn(4, 1, 8, 8)
    expected = r1(discriminator, real)
    if in_place:
        discriminator.compile(backend="aot_eager")
    compiled = discriminator if in_place else torch.compile(discriminator, backend="aot_eager")
    compiled(real).sum().backward()  # compiled by now
    value = r1(compiled, real)
    value.backward()  # a compiled graph could not be differentiated twice
    torch.testing.assert_close(value, expected)
