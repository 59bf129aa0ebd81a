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
    get_loss,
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
from lightning_decgan.gan.step import Game, alternating_step, extragradient_step, simultaneous_step

__all__ = [
    "AUGMENTATIONS",
    "LOSSES",
    "PENALTIES",
    "DCGANDiscriminator",
    "DCGANGenerator",
    "DecentralizedGANModule",
    "DiffAugment",
    "GANLoss",
    "Game",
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
    "alternating_step",
    "dragan",
    "extragradient_step",
    "get_loss",
    "r1",
    "r2",
    "simultaneous_step",
    "wgan_gp",
]
