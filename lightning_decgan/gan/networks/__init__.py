"""Networks to start with; any ``torch.nn.Module`` will do instead."""

from lightning_decgan.gan.networks.dcgan import DCGANDiscriminator, DCGANGenerator
from lightning_decgan.gan.networks.patches import PatchDiscriminator
from lightning_decgan.gan.networks.projected import ProjectedDiscriminator
from lightning_decgan.gan.networks.r3gan import R3GANDiscriminator, R3GANGenerator
from lightning_decgan.gan.networks.resnet import ResNetDiscriminator, ResNetGenerator
from lightning_decgan.gan.networks.sagan import SAGANDiscriminator, SAGANGenerator

__all__ = [
    "DCGANDiscriminator",
    "DCGANGenerator",
    "PatchDiscriminator",
    "ProjectedDiscriminator",
    "R3GANDiscriminator",
    "R3GANGenerator",
    "ResNetDiscriminator",
    "ResNetGenerator",
    "SAGANDiscriminator",
    "SAGANGenerator",
]
