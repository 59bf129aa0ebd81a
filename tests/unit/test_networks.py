"""Every network through the same table: shapes, sizes, classes, gradients. Their layers against closed forms."""

import copy
import functools
import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from lightning_decgan.gan.networks import (
    DCGANDiscriminator,
    DCGANGenerator,
    PatchDiscriminator,
    R3GANDiscriminator,
    R3GANGenerator,
    ResNetDiscriminator,
    ResNetGenerator,
    SAGANDiscriminator,
    SAGANGenerator,
)
from lightning_decgan.gan.networks.layers import (
    ConditionalBatchNorm2d,
    ProjectionHead,
    ResizeConv2d,
    SelfAttention,
    SpectralNorm,
    normalize_spectra,
)
from lightning_decgan.gan.networks.r3gan import Halve
from lightning_decgan.gan.networks.resnet import DownBlock, UpBlock
from lightning_decgan.gan.penalties import wgan_gp
from tests.unit.networks import (
    CHANNELS,
    DISCRIMINATORS,
    GENERATORS,
    LABELS,
    LATENT_DIM,
    make_discriminator,
    make_generator,
    stirred,
)

generators = pytest.mark.parametrize("name", GENERATORS)
discriminators = pytest.mark.parametrize("name", DISCRIMINATORS)
with_and_without_classes = pytest.mark.parametrize("classes", [None, 3])


def assert_learns(network, output):
    (output.float() - 0.3).square().sum().backward()
    for name, parameter in network.named_parameters():
        assert parameter.grad.isfinite().all(), name
        assert parameter.grad.abs().max() > 1e-7, name


@pytest.mark.parametrize("half", [False, True])
@with_and_without_classes
@generators
def test_a_generator_makes_images_and_every_parameter_learns(name, classes, half):
    generator, latents, labels = make_generator(name, classes)
    assert (generator.latent_dim, generator.num_classes) == (LATENT_DIM, classes)
    exact = copy.deepcopy(generator)(latents, *labels)
    with torch.autocast("cpu", torch.bfloat16, enabled=half):
        images = generator(latents, *labels)
    assert images.shape == (4, CHANNELS, generator.image_size, generator.image_size)
    assert images.abs().max() <= 1
    assert images.float().std(0).min() > 0, "every pixel depends on the latent"
    assert (images - exact).square().mean().sqrt() < 0.03 * exact.std() + 0.01
    assert_learns(generator, images)


@pytest.mark.parametrize("half", [False, True])
@with_and_without_classes
@discriminators
def test_a_discriminator_makes_a_logit_of_each_image_alone_and_every_parameter_learns(name, classes, half):
    discriminator, images, labels = make_discriminator(name, classes)
    exact = copy.deepcopy(discriminator)(images, *labels)
    images.requires_grad_()
    with torch.autocast("cpu", torch.bfloat16, enabled=half):
        logits = discriminator(images, *labels)
    assert logits.shape == (4,)
    assert logits.dtype == torch.float32
    torch.testing.assert_close(logits, exact, rtol=0.05, atol=0.05 * exact.abs().max().item())
    (slope,) = torch.autograd.grad(logits[0], images, retain_graph=True)
    assert (slope[0] != 0).float().mean() > 0.95
    assert not slope[1:].any()
    assert_learns(discriminator, logits)


@pytest.mark.parametrize(("size", "shape"), [(8, (2, 16)), (28, (3, 49)), (50, (4, 36)), (128, (4, 16))])
def test_a_discriminator_of_patches_judges_each_image_alone_in_single_precision(size, shape):
    discriminator, images = PatchDiscriminator(1, size, 2, num_classes=3), torch.randn(4, 1, size, size)
    with torch.autocast("cpu", torch.bfloat16):
        logits = discriminator(images.requires_grad_(), LABELS)
    assert (logits.shape, logits.dtype) == ((4, *shape), torch.float32)
    (slope,) = torch.autograd.grad(logits[0].sum(), images, retain_graph=True)
    assert slope[0].any()
    assert not slope[1:].any()
    assert_learns(discriminator, logits)


def test_the_finest_patch_in_a_corner_does_not_see_the_opposite_corner():
    images = torch.randn(1, 3, 64, 64, requires_grad=True)
    (slope,) = torch.autograd.grad(PatchDiscriminator(width=2)(images)[0, -1, 0], images)
    assert slope[..., :16, :16].all()
    assert not slope[..., 32:, 32:].any()


@generators
def test_the_class_changes_the_image(name):
    generator, latents, _ = make_generator(name, 3)
    generator.eval()
    zeros, ones, mixed = (generator(latents, torch.tensor(classes)) for classes in ([0] * 4, [1] * 4, [0, 1, 0, 1]))
    assert ((zeros - ones).abs().amax((1, 2, 3)) > 1e-3).all()
    torch.testing.assert_close(mixed[::2], zeros[::2])
    torch.testing.assert_close(mixed[1::2], ones[1::2])


@discriminators
def test_the_class_changes_the_logit_of_its_own_image(name):
    discriminator, images, _ = make_discriminator(name, 3)
    discriminator.eval()
    before, after = discriminator(images, LABELS), discriminator(images, torch.tensor([0, 1, 2, 2]))
    assert torch.equal(before[:3], after[:3])
    assert before[3] != after[3]


@discriminators
def test_the_gradient_of_a_penalty_is_its_change(name):
    """Every layer can be differentiated twice."""
    discriminator, real, _ = make_discriminator(name)
    discriminator, real = discriminator.double(), real[:2].double()
    converge(discriminator)  # a singular value changes as its vectors say once these are right
    discriminator.eval()

    def value():
        with torch.random.fork_rng():
            torch.manual_seed(1)
            return wgan_gp(discriminator, real, real.flip(0))

    parameters = [parameter for parameter in discriminator.parameters() if parameter.ndim > 1]
    gradients = torch.autograd.grad(value(), parameters)
    directions = [torch.randn_like(parameter) for parameter in parameters]
    expected = sum(float((g * d).sum()) for g, d in zip(gradients, directions, strict=True))
    ends = []
    for step in (1e-7, -2e-7):
        torch._foreach_add_([parameter.data for parameter in parameters], directions, alpha=step)
        ends.append(value().item())
    assert (ends[0] - ends[1]) / 2e-7 == pytest.approx(expected, rel=5e-3)
    assert expected != 0


@pytest.mark.parametrize(
    ("make", "parameters"),
    [
        (lambda: DCGANGenerator(), 98_785),
        (lambda: DCGANDiscriminator(), 34_177),
        (lambda: R3GANGenerator(), 20_732_160),
        (lambda: R3GANGenerator(image_size=256), 23_057_952),
        (lambda: R3GANDiscriminator(image_size=64, num_classes=1000), 23_149_441),
        (lambda: R3GANDiscriminator(image_size=256), 23_009_569),
        (lambda: ResNetGenerator(), 1_203_331),
        (lambda: ResNetGenerator(image_size=48), 4_876_739),
        (lambda: ResNetGenerator(image_size=64), 12_217_795),
        (lambda: SAGANGenerator(), 4_356_356),
        (lambda: SAGANGenerator(image_size=64), 12_238_276),
        (lambda: SAGANGenerator(image_size=128, num_classes=1000), 42_072_900),
        (lambda: ResNetDiscriminator(norm="spectral"), 1_053_825),
        (lambda: ResNetDiscriminator(image_size=48), 10_141_441),
        (lambda: ResNetDiscriminator(image_size=64), 10_141_441),
        (lambda: SAGANDiscriminator(), 1_074_306),
        (lambda: SAGANDiscriminator(image_size=64), 19_547_842),
        (lambda: SAGANDiscriminator(image_size=128, num_classes=1000), 39_463_618),
    ],
)
def test_networks_in_their_published_sizes(make, parameters, monkeypatch):
    """On the meta device, which knows shapes and has no memory."""
    monkeypatch.setattr(SpectralNorm, "_power_method", lambda *_: None)  # takes seconds there and finds nothing
    with torch.device("meta"):
        network = make()
        labels = () if network.num_classes is None else (torch.zeros(2, dtype=torch.int64),)
        images = torch.zeros(2, network.channels, network.image_size, network.image_size)
        if hasattr(network, "latent_dim"):
            assert network(torch.zeros(2, network.latent_dim), *labels).shape == images.shape
        else:
            assert network(images, *labels).shape == (2,)
    assert sum(parameter.numel() for parameter in network.parameters()) == parameters


@pytest.mark.parametrize(
    ("generator", "discriminator", "sizes"),
    [
        (DCGANGenerator, DCGANDiscriminator, (8, 9, 13, 16, 28, 31, 47, 64, 100, 256)),
        (functools.partial(DCGANGenerator, resize=True), DCGANDiscriminator, (8, 9, 28, 31, 64)),
        (R3GANGenerator, R3GANDiscriminator, (8, 28, 32, 64, 128, 256)),
        (ResNetGenerator, ResNetDiscriminator, (32, 48, 64)),
        (SAGANGenerator, SAGANDiscriminator, (32, 64)),
    ],
)
def test_a_generator_of_any_size_makes_what_a_discriminator_reads(generator, discriminator, sizes):
    for size in sizes:
        images = generator(5, 2, size, width=1, num_classes=4)(torch.randn(2, 5), torch.tensor([0, 3]))
        assert images.shape == (2, 2, size, size)
        assert discriminator(2, size, width=1)(images).shape == (2,)


def test_resizing_is_a_convolution_of_repeated_pixels():
    layer, maps = ResizeConv2d(2, 3).double(), torch.randn(2, 2, 5, 5, dtype=torch.float64)
    repeated, weight = maps.repeat_interleave(2, 2).repeat_interleave(2, 3), layer.weight.transpose(0, 1).flip(2, 3)
    torch.testing.assert_close(layer(maps), torch.conv2d(repeated, weight, layer.bias, padding=1))


@pytest.mark.parametrize(("size", "up", "down"), [(None, 2, 1), (8, 1, 2)])
def test_attention_comes_after_the_maps_of_its_size(size, up, down):
    for network, blocks, place in ((SAGANGenerator, UpBlock, up), (SAGANDiscriminator, DownBlock, down)):
        layers = [
            layer for layer in network(width=1, attention_size=size).layers if isinstance(layer, blocks | SelfAttention)
        ]
        assert [type(layer) for layer in layers].index(SelfAttention) == place


def test_weights_start_as_in_the_papers():
    torch.manual_seed(0)
    r3gan = R3GANDiscriminator(image_size=8, width=64, max_width=64).layers  # four blocks
    for weight, inputs in ((r3gan[1].conv1.weight, 64), (r3gan[1].conv2.weight, 9 * 16)):
        assert weight.std().item() == pytest.approx(math.sqrt(2 / 1.04 / 2 / inputs), rel=0.03)
    assert not r3gan[1].conv3.weight.any()
    assert r3gan[0].weight.std().item() == pytest.approx(math.sqrt(1 / 3), rel=0.2)
    dcgan = DCGANDiscriminator(image_size=32).layers[4].weight
    assert dcgan.std().item() == pytest.approx(0.02, rel=0.02)
    resnet, sagan = ResNetGenerator(width=32).layers[2], SAGANGenerator(width=32).layers[2]
    glorot = math.sqrt(6 / (9 * 32 + 9 * 32))
    for weight, bound in (
        (resnet.residual[3].weight, math.sqrt(2) * glorot),
        (resnet.shortcut.weight, math.sqrt(6 / 64)),
        (sagan.residual[3].parametrizations.weight.original, glorot),
    ):
        assert 0.99 * bound < weight.abs().max() <= bound
        assert weight.std().item() == pytest.approx(bound / math.sqrt(3), rel=0.04), "uniform"


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: DCGANGenerator(image_size=7), "image_size must be an integer >= 8, found 7"),
        (lambda: DCGANGenerator(norm=False, num_classes=3), "norm must be True with num_classes"),
        (lambda: DCGANDiscriminator(width=0), "width must be an integer >= 1, found 0"),
        (lambda: R3GANGenerator(image_size=4), "image_size must be an integer >= 8, found 4"),
        (lambda: R3GANDiscriminator(blocks=0), "blocks must be an integer >= 1, found 0"),
        (lambda: ResNetGenerator(image_size=28), "image_size must be one of 32, 48, 64, found 28"),
        (lambda: ResNetDiscriminator(norm="batch"), "norm must be one of None, layer, spectral, found 'batch'"),
        (lambda: SAGANGenerator(image_size=48), "image_size must be one of 32, 64, 128, found 48"),
        (lambda: SAGANDiscriminator(attention_size=32), "attention_size must be one of 16, 8, found 32"),
        (lambda: DCGANGenerator()(torch.zeros(2, 64), torch.zeros(2)), "num_classes=None was called with some labels"),
        (lambda: DCGANGenerator(num_classes=3)(torch.zeros(2, 64)), "num_classes=3 was called with none labels"),
        (lambda: ResNetDiscriminator(width=1)(torch.zeros(2, 3, 64, 64)), r"images must be \(n, 3, 32, 32\), found"),
    ],
)
def test_what_does_not_fit_is_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()


# --- layers ------------------------------------------------------------------------------------------------------


def test_conditional_batch_normalisation_is_its_formula():
    torch.manual_seed(0)
    norm = stirred(ConditionalBatchNorm2d(3, num_classes=4)).double()
    maps, labels = torch.randn(5, 3, 4, 6, dtype=torch.float64) * 2 + 1, torch.tensor([3, 0, 0, 2, 1])
    gain, bias = (1 + norm.gain.weight)[labels][..., None, None], norm.bias.weight[labels][..., None, None]
    mean, variance = maps.mean((0, 2, 3), keepdim=True), maps.var((0, 2, 3), keepdim=True, correction=0)
    expected = gain * (maps - mean) / (variance + 1e-5).sqrt() + bias
    torch.testing.assert_close(norm(maps, labels), expected, rtol=0, atol=1e-12)
    mean, variance = 0.1 * mean, 0.9 + 0.1 * variance * 120 / 119
    expected = gain * (maps - mean) / (variance + 1e-5).sqrt() + bias
    torch.testing.assert_close(norm.eval()(maps, labels), expected, rtol=0, atol=1e-12)


def test_the_projection_is_its_formula():
    torch.manual_seed(0)
    head, features = ProjectionHead(5, 3).double(), torch.randn(4, 5, dtype=torch.float64)
    expected = features @ head.linear.weight[0] + head.linear.bias + (head.embedding.weight[LABELS] * features).sum(1)
    torch.testing.assert_close(head(features, LABELS), expected, rtol=0, atol=1e-13)


def test_self_attention_agrees_with_torchs_own_and_begins_as_the_identity():
    torch.manual_seed(0)
    attention, maps = SelfAttention(16).double(), torch.randn(2, 16, 8, 6, dtype=torch.float64)
    assert torch.equal(attention(maps), maps)
    attention.gamma.data.fill_(0.8)
    query, key, value = attention.query(maps), attention.key(maps), attention.value(maps)
    rows = [each.flatten(2).mT for each in (query, F.max_pool2d(key, 2), F.max_pool2d(value, 2))]
    found = F.scaled_dot_product_attention(*rows, scale=1.0).mT.unflatten(2, (8, 6))
    torch.testing.assert_close(attention(maps), maps + 0.8 * attention.output(found), rtol=0, atol=1e-13)


def test_a_block_of_a_generator_is_what_the_papers_draw():
    torch.manual_seed(0)
    block, maps = UpBlock(4, 3).double().eval(), torch.randn(2, 4, 5, 5, dtype=torch.float64)
    norm1, _, _, conv1, norm2, _, conv2 = block.residual

    def up(x):
        return x.repeat_interleave(2, 2).repeat_interleave(2, 3)

    residual = conv2(norm2(conv1(up(norm1(maps).clamp(min=0)))).clamp(min=0))
    torch.testing.assert_close(block(maps), residual + block.shortcut(up(maps)), rtol=0, atol=1e-13)


@pytest.mark.parametrize("layer_norm", [False, True])
def test_a_block_of_a_discriminator_is_what_the_papers_draw(layer_norm):
    torch.manual_seed(0)
    block = DownBlock(4, 5, 3, halve=True, layer_norm=layer_norm).double()
    maps = torch.randn(2, 4, 6, 6, dtype=torch.float64)

    def down(x):
        return (x[..., ::2, ::2] + x[..., 1::2, ::2] + x[..., ::2, 1::2] + x[..., 1::2, 1::2]) / 4

    def norm(x):
        if not layer_norm:
            return x
        deviation = x - x.mean((1, 2, 3), keepdim=True)
        return deviation / (deviation.square().mean((1, 2, 3), keepdim=True) + 1e-5).sqrt()

    conv1, conv2 = (layer for layer in block.residual if isinstance(layer, nn.Conv2d))
    residual = down(conv2(norm(conv1(norm(maps).clamp(min=0))).clamp(min=0)))
    torch.testing.assert_close(block(maps), residual + down(block.shortcut[-1](maps)), rtol=0, atol=1e-13)


# --- spectral normalisation --------------------------------------------------------------------------------------


def normalized(network):
    kinds = nn.Conv2d | nn.Linear | nn.Embedding
    return [layer for layer in network.modules() if isinstance(layer, kinds) and hasattr(layer, "parametrizations")]


def converge(network):
    """Power iterations, as many as training forwards would do."""
    with torch.no_grad():
        for layer in normalized(network):
            for _ in range(150):
                layer.weight  # noqa: B018


def norms(network):
    return [torch.linalg.matrix_norm(layer.weight.detach().flatten(1), 2).item() for layer in normalized(network)]


@pytest.mark.parametrize(
    ("make", "layers"),
    [
        (lambda: DCGANDiscriminator(image_size=16, width=4, spectral_norm=True), 4),
        (lambda: SAGANGenerator(width=8, num_classes=3), 1 + 3 * 3 + 4 + 1),  # not the gains and biases of classes
        (lambda: SAGANDiscriminator(width=8, num_classes=3), 3 + 3 + 2 + 2 + 4 + 2),
        (lambda: ResNetDiscriminator(width=4, norm="spectral", num_classes=3), 3 + 3 + 2 + 2 + 2),
    ],
)
def test_the_largest_singular_value_of_every_weight_becomes_one(make, layers):
    torch.manual_seed(0)
    network = make().double()
    converge(network)
    assert norms(network.eval()) == pytest.approx([1.0] * layers, abs=5e-3)


def test_spectral_normalisation_trains_as_torchs_and_is_not_coarsened_by_autocast():
    torch.manual_seed(0)
    layer = nn.Conv2d(3, 5, 3)
    theirs = nn.utils.parametrizations.spectral_norm(copy.deepcopy(layer))
    normalize_spectra(layer)
    layer.load_state_dict(theirs.state_dict())
    for _ in range(3):
        with torch.autocast("cpu", torch.bfloat16):
            mine = layer.weight
        assert torch.equal(mine, theirs.weight)


def test_an_average_of_workers_is_normalised_although_its_singular_vectors_are_none():
    """An average of unit vectors is shorter than one."""
    workers = []
    for _ in range(4):
        torch.manual_seed(1)
        layer = nn.Linear(40, 30).double()
        layer.weight.data.add_(0.02)
        normalize_spectra(layer)
        workers.append(layer)
    torch.manual_seed(2)
    for layer in workers:
        layer.parametrizations.weight.original.data.add_(0.04 * torch.randn(30, 40))
        converge(layer)
    consensus = copy.deepcopy(workers[0]).eval()
    mean = {name: sum(worker.state_dict()[name] for worker in workers) / 4 for name in consensus.state_dict()}
    consensus.load_state_dict(mean)
    theirs = nn.utils.parametrizations.spectral_norm(nn.Linear(40, 30).double()).eval()
    theirs.load_state_dict(mean)
    assert norms(theirs)[0] > 1.03
    assert norms(consensus)[0] == norms(consensus)[0] == pytest.approx(1, abs=0.01)
    assert all(torch.equal(value, mean[name]) for name, value in consensus.state_dict().items())


def test_r3gan_halves_each_map_with_the_published_filter():
    maps = torch.zeros(1, 2, 9, 9)
    maps[0, 1, 3, 4] = 64  # rows 1 and 2 of the result weigh it with 3 and 1, columns 1 and 2 with 1 and 3
    expected = torch.zeros(1, 2, 4, 4)
    expected[0, 1, 1:3, 1:3] = torch.tensor([[3.0, 9.0], [1.0, 3.0]])
    assert torch.equal(Halve()(maps), expected)
    assert sum(isinstance(layer, Halve) for layer in R3GANDiscriminator(image_size=32, width=2).layers) == 3
