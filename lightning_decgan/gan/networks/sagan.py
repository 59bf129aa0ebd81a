"""The Self-Attention GAN, for 32, 64 and 128 pixels: a residual GAN with attention and spectral normalisation.

At 128 pixels it is the authors' network; at 64 and 32 pixels the attention is put into the residual GAN of these sizes.

Source: Zhang, Goodfellow, Metaxas & Odena 2019, "Self-Attention Generative Adversarial Networks" (arXiv:1805.08318);
widths and initialisation are those of its code.
"""

from __future__ import annotations

from lightning_decgan.gan.networks.base import ImageDiscriminator, ImageGenerator
from lightning_decgan.gan.networks.layers import normalize_spectra
from lightning_decgan.gan.networks.resnet import discriminator_layers, generator_layers, initialize
from lightning_decgan.utils.checks import check_choice

GENERATOR_WIDTHS = {32: 256, 64: 64, 128: 64}
DISCRIMINATOR_WIDTHS = {32: 128, 64: 64, 128: 64}
ATTENTION_SIZES = {32: 16, 64: 32, 128: 32}


class SAGANGenerator(ImageGenerator):
    """Latents to images of 32, 64 or 128 pixels, by residual blocks with batch normalisation and self-attention.

    Args:
        latent_dim, channels, num_classes: As for ``DCGANGenerator``.
        width: Channels at full size. None: 256 at 32 pixels, otherwise 64.
        attention_size: Size of the feature maps with self-attention, one of 8, 16, ... ``image_size``. None: 16 at 32
            pixels, otherwise 32.

    Example:
        >>> import torch
        >>> SAGANGenerator(width=2, num_classes=10)(torch.randn(2, 128), torch.tensor([3, 7])).shape
        torch.Size([2, 3, 32, 32])
    """

    def __init__(
        self,
        latent_dim: int = 128,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        num_classes: int | None = None,
        attention_size: int | None = None,
    ) -> None:
        check_choice("image_size", image_size, GENERATOR_WIDTHS)
        super().__init__(latent_dim, channels, image_size, num_classes)
        width = GENERATOR_WIDTHS[image_size] if width is None else width
        attention_size = ATTENTION_SIZES[image_size] if attention_size is None else attention_size
        self.layers = generator_layers(self, width, attention_size)
        initialize(self, 1.0)
        normalize_spectra(self)


class SAGANDiscriminator(ImageDiscriminator):
    """Images of 32, 64 or 128 pixels to logits, by residual blocks with self-attention.

    Args:
        channels, num_classes: As for ``DCGANGenerator``.
        width: Channels of the first feature maps. None: 128 at 32 pixels, otherwise 64.
        attention_size: As for :class:`SAGANGenerator`, but below ``image_size``.

    Example:
        >>> import torch
        >>> SAGANDiscriminator(width=2, num_classes=10)(torch.randn(2, 3, 32, 32), torch.tensor([3, 7])).shape
        torch.Size([2])
    """

    def __init__(
        self,
        channels: int = 3,
        image_size: int = 32,
        width: int | None = None,
        num_classes: int | None = None,
        attention_size: int | None = None,
    ) -> None:
        check_choice("image_size", image_size, DISCRIMINATOR_WIDTHS)
        super().__init__(channels, image_size, num_classes)
        width = DISCRIMINATOR_WIDTHS[image_size] if width is None else width
        attention_size = ATTENTION_SIZES[image_size] if attention_size is None else attention_size
        self.layers, self.head = discriminator_layers(self, width, wide=True, attention_size=attention_size)
        initialize(self, 1.0)
        normalize_spectra(self)
