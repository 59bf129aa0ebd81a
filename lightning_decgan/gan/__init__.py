"""Generative adversarial networks: losses, penalties, the training step, the LightningModule, networks."""

from lightning_decgan.gan.augment import AUGMENTATIONS, DiffAugment
from lightning_decgan.gan.losses import (
    LOSSES,
    GANLoss,
    Hinge,
    LeastSquares,
    NonSaturating,
    RelativisticPairing,
    Wasserstein,
)
from lightning_decgan.gan.module import DecentralizedGANModule
from lightning_decgan.gan.networks import (
    DCGANDiscriminator,
    DCGANGenerator,
    PatchDiscriminator,
    ProjectedDiscriminator,
    R3GANDiscriminator,
    R3GANGenerator,
    ResNetDiscriminator,
    ResNetGenerator,
    SAGANDiscriminator,
    SAGANGenerator,
)
from lightning_decgan.gan.penalties import PENALTIES, LazyPenalty, dragan, r1, r2, wgan_gp

__all__ = [
    "AUGMENTATIONS",
    "LOSSES",
    "PENALTIES",
    "DCGANDiscriminator",
    "DCGANGenerator",
    "DecentralizedGANModule",
    "DiffAugment",
    "GANLoss",
    "Hinge",
    "LazyPenalty",
    "LeastSquares",
    "NonSaturating",
    "PatchDiscriminator",
    "ProjectedDiscriminator",
    "R3GANDiscriminator",
    "R3GANGenerator",
    "RelativisticPairing",
    "ResNetDiscriminator",
    "ResNetGenerator",
    "SAGANDiscriminator",
    "SAGANGenerator",
    "Wasserstein",
    "dragan",
    "r1",
    "r2",
    "wgan_gp",
]
