"""Each of the package's networks in a tiny size."""

import torch

from lightning_decgan.gan.networks import (
    DCGANDiscriminator,
    DCGANGenerator,
    R3GANDiscriminator,
    R3GANGenerator,
    ResNetDiscriminator,
    ResNetGenerator,
    SAGANDiscriminator,
    SAGANGenerator,
)
from lightning_decgan.gan.networks.layers import ConditionalBatchNorm2d, Modulation, SelfAttention
from lightning_decgan.gan.networks.r3gan import ResidualBlock

LATENT_DIM, CHANNELS = 6, 2
GENERATORS = {
    "dcgan": lambda classes: DCGANGenerator(LATENT_DIM, CHANNELS, 16, 4, num_classes=classes),
    "dcgan_resize": lambda classes: DCGANGenerator(LATENT_DIM, CHANNELS, 16, 4, num_classes=classes, resize=True),
    "dcgan_modulated": lambda classes: DCGANGenerator(LATENT_DIM, CHANNELS, 16, 4, num_classes=classes, modulate=True),
    "r3gan": lambda classes: R3GANGenerator(LATENT_DIM, CHANNELS, 16, 4, num_classes=classes),
    "resnet": lambda classes: ResNetGenerator(LATENT_DIM, CHANNELS, 32, 4, classes),
    "sagan": lambda classes: SAGANGenerator(LATENT_DIM, CHANNELS, 32, 8, classes),
}
DISCRIMINATORS = {
    "dcgan": lambda classes: DCGANDiscriminator(CHANNELS, 16, 4, num_classes=classes),
    "dcgan_spectral": lambda classes: DCGANDiscriminator(CHANNELS, 16, 4, spectral_norm=True, num_classes=classes),
    "r3gan": lambda classes: R3GANDiscriminator(CHANNELS, 16, 4, num_classes=classes),
    "resnet": lambda classes: ResNetDiscriminator(CHANNELS, 32, 4, pooling="mean", num_classes=classes),
    "resnet_layer": lambda classes: ResNetDiscriminator(CHANNELS, 32, 4, "layer", num_classes=classes),
    "resnet_spectral": lambda classes: ResNetDiscriminator(CHANNELS, 32, 4, "spectral", num_classes=classes),
    "sagan": lambda classes: SAGANDiscriminator(CHANNELS, 32, 8, classes),
}
LABELS = torch.tensor([0, 1, 2, 1])


def stirred(network):
    """A network as after some training: what begins at zero, and hides a part of it, is not zero any more."""
    with torch.no_grad():
        for module in network.modules():
            if isinstance(module, SelfAttention):
                module.gamma.fill_(0.7)
            elif isinstance(module, ConditionalBatchNorm2d):
                module.gain.weight.normal_(0, 0.5)
                module.bias.weight.normal_(0, 0.5)
            elif isinstance(module, Modulation):
                module.weight.normal_(0, 0.1)
            elif isinstance(module, ResidualBlock):
                module.conv3.weight.normal_(0, 0.2)
    return network


def make_generator(name, classes=None):
    torch.manual_seed(0)
    return stirred(GENERATORS[name](classes)), torch.randn(4, LATENT_DIM), () if classes is None else (LABELS,)


def make_discriminator(name, classes=None):
    torch.manual_seed(0)
    discriminator = stirred(DISCRIMINATORS[name](classes))
    images = torch.rand(4, CHANNELS, discriminator.image_size, discriminator.image_size) * 2 - 1
    return discriminator, images, () if classes is None else (LABELS,)
