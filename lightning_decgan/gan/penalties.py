"""Gradient penalties: terms of the discriminator's loss that limit its slope.

A penalty is a function ``(discriminator, real, fake) -> scalar`` of batches ``(n, ...)``: rows, sequences, images or
volumes. If the discriminator gives a sample several logits, as for patches, :math:`D` is their sum. To add a penalty,
write it like these and put it into :data:`PENALTIES`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_decgan.gan.sampling import full_precision
from lightning_decgan.gan.slopes import slopes_of
from lightning_decgan.utils.checks import check_integer, check_number

type Discriminator = Callable[[Tensor], Tensor]
type Penalty = Callable[[Discriminator, Tensor, Tensor], Tensor]


def r1(discriminator: Discriminator, real: Tensor, fake: Tensor | None = None) -> Tensor:
    r"""The R1 penalty: the squared slope at the real images.

    .. math::
        R_1 = \tfrac12 \, E_x \, \|\nabla_x D(x)\|^2

    Source: Mescheder et al. 2018, arXiv:1801.04406, equation 9.

    Example:
        >>> r1(lambda images: 2 * images.sum((1, 2, 3)), torch.zeros(3, 1, 2, 2)).item()
        8.0
    """
    return mean_square(_slopes(discriminator, real))


def r2(discriminator: Discriminator, real: Tensor, fake: Tensor) -> Tensor:
    r"""The R2 penalty: the same at the generated images.

    .. math::
        R_2 = \tfrac12 \, E_z \, \|\nabla_x D(G(z))\|^2

    Source: Mescheder et al. 2018, arXiv:1801.04406, equation 10.
    """
    return mean_square(_slopes(discriminator, fake.to(real.dtype)))


def wgan_gp(discriminator: Discriminator, real: Tensor, fake: Tensor) -> Tensor:
    r"""The gradient penalty of WGAN-GP: a slope of 1 between real and generated images.

    .. math::
        P = E_{\hat x} \, (\|\nabla_{\hat x} D(\hat x)\|_2 - 1)^2, \qquad
        \hat x = \epsilon x + (1 - \epsilon) G(z), \quad \epsilon \sim U[0, 1] \text{ per sample}

    Source: Gulrajani et al. 2017, arXiv:1704.00028, equation 3.
    """
    epsilon = _uniform_per_sample(real)
    between = epsilon * real + (1 - epsilon) * fake.to(real.dtype)
    return (_slopes(discriminator, between).norm(dim=1) - 1).square().mean()


def dragan(discriminator: Discriminator, real: Tensor, fake: Tensor | None = None) -> Tensor:
    r"""The DRAGAN penalty: a slope of 1 around the real images.

    .. math::
        P = E_{x, \delta} \, (\|\nabla D(x + \delta)\|_2 - 1)^2, \qquad
        \delta = \tfrac12 \, \alpha \, \mathrm{std}(x) \, \epsilon, \quad
        \alpha \sim U[0, 1] \text{ per sample}, \quad \epsilon \sim U[0, 1] \text{ per pixel}

    Source: Kodali et al. 2017, arXiv:1705.07215, section 2.3. The noise is that of the authors' program, with the
    standard deviation of the whole batch.
    """
    alpha = _uniform_per_sample(real)
    around = real + 0.5 * alpha * real.std() * torch.rand_like(real)
    return (_slopes(discriminator, around).norm(dim=1) - 1).square().mean()


def _uniform_per_sample(batch: Tensor) -> Tensor:
    """Draw one number from [0, 1) for each sample, in a shape that broadcasts over that sample."""
    return torch.rand(len(batch), *[1] * (batch.ndim - 1), device=batch.device, dtype=batch.dtype)


def mean_square(slopes: Tensor) -> Tensor:
    """Half the mean over images of their slope's squared norm."""
    return 0.5 * full_precision(slopes).flatten(1).square().sum(1).mean()


@torch.compiler.disable
def _slopes(discriminator: Discriminator, images: Tensor) -> Tensor:
    """The gradient of each logit with respect to its image, ``(n, pixels)``; it can be differentiated again."""
    images = images.detach().requires_grad_()
    with twice_differentiable(images):
        (gradient,) = slopes_of([discriminator(images).sum()], [images])
    return full_precision(gradient).flatten(1)


@contextmanager
def twice_differentiable(images: Tensor) -> Iterator[None]:
    """Within the block networks can be differentiated twice, which compiled ones cannot, in full precision.

    In half precision slopes would underflow.
    """
    no_autocast = torch.autocast(images.device.type, enabled=False)
    with torch.enable_grad(), no_autocast, torch.compiler.set_stance("force_eager"):
        yield


PENALTIES: dict[str, Penalty] = {"r1": r1, "r2": r2, "wgan_gp": wgan_gp, "dragan": dragan}


@dataclass(frozen=True)
class LazyPenalty:
    """A penalty that is computed only on every n-th step of the discriminator, with n times the weight.

    Args:
        penalty: A name of :data:`PENALTIES`, or a callable ``(discriminator, real, fake) -> scalar``.
        weight: The papers' gamma or lambda.
        every_steps: n.

    Source: Karras et al. 2020, arXiv:1912.04958, appendix B.

    Example:
        >>> lazy = LazyPenalty("r1", weight=0.1, every_steps=16)
        >>> [step for step in range(40) if lazy.is_due(step)]
        [0, 16, 32]
    """

    penalty: str | Penalty
    weight: float = 10.0
    every_steps: int = 1

    def __post_init__(self) -> None:
        if not callable(self.penalty) and self.penalty not in PENALTIES:
            raise ValueError(
                f"penalty must be one of {', '.join(PENALTIES)}, or a callable (discriminator, real, fake) -> scalar,"
                f" found {self.penalty!r}"
            )
        check_number("penalty_weight", self.weight)
        check_integer("penalty_every_steps", self.every_steps, 1)

    def is_due(self, step: int) -> bool:
        """Whether it is computed in the discriminator's step of this number, from 0."""
        return self.weight > 0 and step % self.every_steps == 0

    @property
    def factor(self) -> float:
        """What the penalty is multiplied by when it is due."""
        return self.weight * self.every_steps

    @property
    def function(self) -> Penalty:
        """The penalty itself."""
        return PENALTIES[self.penalty] if isinstance(self.penalty, str) else self.penalty

    def __call__(self, discriminator: Discriminator, real: Tensor, fake: Tensor) -> Tensor:
        """The weighted penalty."""
        with twice_differentiable(real):
            return self.factor * self.function(discriminator, real, fake.to(real.dtype))
