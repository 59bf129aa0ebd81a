"""The layers that make a network class-conditional, attentive, smooth or Lipschitz."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import override

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import register_parametrization


class LabelledModule(nn.Module):
    """A layer whose ``forward`` takes classes ``(n,)`` besides its input."""


class LabelledSequential(nn.Sequential):
    """Layers in sequence; classes go to each :class:`LabelledModule` among them."""

    @override
    def forward(self, input: Tensor, labels: Tensor | None = None) -> Tensor:
        features = input
        for layer in self:
            features = layer(features, labels) if isinstance(layer, LabelledModule) else layer(features)
        return features


class ConditionalBatchNorm2d(LabelledModule):
    r"""Batch normalisation whose gain and bias belong to the class of the sample.

    .. math::
        y_i = (1 + g_{c_i}) \, \frac{x_i - \mu}{\sqrt{\sigma^2 + \epsilon}} + b_{c_i}

    Mean and variance are those of the whole batch. :math:`g` and :math:`b` begin at zero.

    Source: Dumoulin, Shlens & Kudlur 2017, "A Learned Representation for Artistic Style" (arXiv:1610.07629); de Vries
    et al. 2017, "Modulating early visual processing by language" (arXiv:1707.00683).
    """

    def __init__(self, features: int, num_classes: int) -> None:
        super().__init__()
        self.normalize = nn.BatchNorm2d(features, affine=False)
        self.gain = nn.Embedding(num_classes, features)
        self.bias = nn.Embedding(num_classes, features)
        nn.init.zeros_(self.gain.weight)
        nn.init.zeros_(self.bias.weight)

    @override
    def forward(self, maps: Tensor, labels: Tensor) -> Tensor:
        normalized = self.normalize(maps)
        # In mixed precision the maps stay in half.
        gain, bias = (table(labels).to(normalized.dtype)[..., None, None] for table in (self.gain, self.bias))
        return torch.addcmul(normalized + bias, normalized, gain)


class Modulation(LabelledModule):
    r"""A gain and a bias for each channel, computed from a style vector, which is passed in the place of labels.

    .. math::
        y_i = (1 + G s_i) \, x_i + B s_i

    :math:`G` and :math:`B` begin at zero.

    Source: Chen, Lucic, Houlsby & Gelly 2019, "On Self Modulation for Generative Adversarial Networks"
    (arXiv:1810.01365).
    """

    def __init__(self, features: int, style_features: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2 * features, style_features))

    @override
    def forward(self, maps: Tensor, styles: Tensor) -> Tensor:
        gain, bias = F.linear(styles, self.weight).to(maps.dtype)[..., None, None].chunk(2, 1)
        return torch.addcmul(bias, maps, 1 + gain)


class Styles(LabelledModule):
    """Latents and classes to the style vectors of :class:`Modulation`."""

    def __init__(self, latent_dim: int, features: int, num_classes: int | None) -> None:
        super().__init__()
        self.linear = nn.Linear(latent_dim, features)
        self.embedding = None if num_classes is None else nn.Embedding(num_classes, features)
        if self.embedding is not None:
            nn.init.normal_(self.embedding.weight, std=0.5)  # about what a latent adds

    @override
    def forward(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        hidden = self.linear(latent)
        return F.relu(hidden if self.embedding is None else hidden + self.embedding(labels))


def batch_norm(features: int, num_classes: int | None) -> nn.Module:
    """A batch normalisation for a :class:`LabelledSequential`: conditional if there are classes."""
    return nn.BatchNorm2d(features) if num_classes is None else ConditionalBatchNorm2d(features, num_classes)


class ProjectionHead(LabelledModule):
    r"""The last layer of a discriminator: a logit of the features, and of the class if there are classes.

    .. math::
        D(x, c) = \psi^\top \phi(x) + \beta + \langle v_c, \phi(x) \rangle

    It computes in single precision also under autocast: logits in half precision have two or three digits.

    Source: Miyato & Koyama 2018, "cGANs with Projection Discriminator" (arXiv:1802.05637), figure 1 (d).
    """

    def __init__(self, features: int, num_classes: int | None = None) -> None:
        super().__init__()
        self.linear = nn.Linear(features, 1)
        self.embedding = None if num_classes is None else nn.Embedding(num_classes, features)

    @override
    def forward(self, features: Tensor, labels: Tensor | None = None) -> Tensor:
        with _without_autocast(features):
            features = features.to(self.linear.bias.dtype)
            logits = self.linear(features).squeeze(1)
            return logits if self.embedding is None else logits + (self.embedding(labels) * features).sum(1)


class ResizeConv2d(nn.ConvTranspose2d):
    """Repeats each pixel 2 x 2 times and then convolves by 3 x 3, so that an even area stays even.

    It is computed as a transposed convolution of 4 x 4, with 4/9 of the multiplications.

    Source: Odena, Dumoulin & Olah 2016, "Deconvolution and Checkerboard Artifacts" (doi:10.23915/distill.00003).
    """

    def __init__(self, before: int, after: int, output_padding: int = 0, bias: bool = True) -> None:
        super().__init__(before, after, 3, 2, 1, output_padding, bias=bias)

    @override
    def forward(self, input: Tensor, output_size: list[int] | None = None) -> Tensor:
        padded = F.pad(self.weight, (1, 1, 1, 1))
        rows = padded[..., 1:, :] + padded[..., :-1, :]
        return F.conv_transpose2d(input, rows[..., 1:] + rows[..., :-1], self.bias, 2, 1, self.output_padding)


class SelfAttention(nn.Module):
    r"""Every place of a feature map looks at all places and adds what it finds there.

    With places as columns, ``X`` of shape (C, h w), and a 2x2 max-pooling ``P``:

    .. math::
        A = \mathrm{softmax}\big((W_q X)^\top P(W_k X)\big), \qquad
        Y = X + \gamma \, W_o \, P(W_v X) \, A^\top

    Queries and keys have C/8 channels, values C/2. :math:`\gamma` begins at zero, so the layer begins as the identity.

    Args:
        features: Channels C of the feature map; height and width must be even.

    Source: Zhang et al. 2019, "Self-Attention Generative Adversarial Networks" (arXiv:1805.08318), section 3; values
    of C/2 channels and the pooling are those of the authors' code.
    """

    def __init__(self, features: int) -> None:
        super().__init__()
        inner, values = max(1, features // 8), max(1, features // 2)
        self.query = nn.Conv2d(features, inner, 1, bias=False)
        self.key = nn.Conv2d(features, inner, 1, bias=False)
        self.value = nn.Conv2d(features, values, 1, bias=False)
        self.output = nn.Conv2d(values, features, 1, bias=False)
        self.gamma = nn.Parameter(torch.zeros(()))

    @override
    def forward(self, maps: Tensor) -> Tensor:
        queries = self.query(maps).flatten(2)
        keys = F.max_pool2d(self.key(maps), 2).flatten(2)
        values = F.max_pool2d(self.value(maps), 2).flatten(2)
        # Not scaled_dot_product_attention: its fused kernels cannot be differentiated twice, as penalties need.
        weights = torch.softmax(queries.mT @ keys, dim=-1)
        found = (values @ weights.mT).unflatten(2, maps.shape[2:])
        return maps + self.gamma * self.output(found)


class SpectralNorm(_SpectralNorm):
    r"""A weight over its largest singular value, estimated by one power iteration per training forward.

    .. math::
        v \leftarrow \frac{W^\top u}{\|W^\top u\|}, \quad u \leftarrow \frac{W v}{\|W v\|}, \quad
        \bar W = \frac{W}{u^\top W v}

    This is :func:`torch.nn.utils.parametrizations.spectral_norm` with two changes. It computes in the weight's
    precision also under autocast. And in evaluation it iterates three times from the stored vectors, without changing
    them: an averaged generator or the consensus of several workers has other weights than the vectors belong to.

    Source: Miyato et al. 2018, "Spectral Normalization for Generative Adversarial Networks" (arXiv:1802.05957),
    algorithm 1.

    Example:
        >>> weight = torch.diag(torch.tensor([4.0, 1.0]))
        >>> SpectralNorm(weight)(weight)
        tensor([[1.0000, 0.0000],
                [0.0000, 0.2500]])
    """

    _u: Tensor
    _v: Tensor

    @override
    def forward(self, weight: Tensor) -> Tensor:
        with _without_autocast(weight):
            if self.training:
                return super().forward(weight)
            matrix = self._reshape_weight_to_matrix(weight)
            with torch.no_grad():
                u, v = self._u, self._v
                for _ in range(3):
                    v = F.normalize(matrix.mT @ u, dim=0, eps=self.eps)
                    u = F.normalize(matrix @ v, dim=0, eps=self.eps)
            return weight / torch.dot(u, matrix @ v)


def normalize_spectra(network: nn.Module) -> None:
    """Divide every weight of the network by its largest singular value: convolutions, linear layers, projections.

    To be called once, after the weights have been initialised.
    """
    for layer in list(network.modules()):
        if isinstance(layer, nn.Conv2d | nn.Linear | nn.ConvTranspose2d):
            dim = 1 if isinstance(layer, nn.ConvTranspose2d) else 0
            register_parametrization(layer, "weight", SpectralNorm(layer.weight, dim=dim))
        elif isinstance(layer, ProjectionHead) and layer.embedding is not None:
            register_parametrization(layer.embedding, "weight", SpectralNorm(layer.embedding.weight))


def _without_autocast(tensor: Tensor) -> AbstractContextManager[object]:
    device = tensor.device.type
    return nullcontext() if device == "meta" else torch.autocast(device, enabled=False)
