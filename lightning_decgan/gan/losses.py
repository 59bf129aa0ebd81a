"""The losses: what both players minimise, given the discriminator's raw logits.

To add one, write a class like these and put it into :data:`LOSSES`.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from types import SimpleNamespace
from typing import Protocol

import torch.nn.functional as F
from torch import Tensor


class GANLoss(Protocol):
    """What a loss has: ``discriminator(real_logits, fake_logits)`` and ``generator(fake_logits)`` return scalars.

    With the attribute ``relative = True``, ``generator`` gets the real logits as well.
    """

    @property
    def discriminator(self) -> Callable[[Tensor, Tensor], Tensor]:
        """``(real_logits, fake_logits) -> scalar``, minimised by the discriminator."""
        ...

    @property
    def generator(self) -> Callable[..., Tensor]:
        """``(fake_logits) -> scalar``, minimised by the generator."""
        ...


class NonSaturating:
    r"""The original game, with the generator's non-saturating loss.

    .. math::
        L_D = E[\log(1 + e^{-D(x)})] + E[\log(1 + e^{D(G(z))})], \qquad L_G = E[\log(1 + e^{-D(G(z))})]

    Source: Goodfellow et al. 2014, arXiv:1406.2661, section 3.
    """

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return F.softplus(-real_logits).mean() + F.softplus(fake_logits).mean()

    def generator(self, fake_logits: Tensor) -> Tensor:
        return F.softplus(-fake_logits).mean()


class Hinge:
    r"""The hinge loss, with a margin of 1.

    .. math::
        L_D = E[\max(0, 1 - D(x))] + E[\max(0, 1 + D(G(z)))], \qquad L_G = -E[D(G(z))]

    Source: Lim & Ye 2017, arXiv:1705.02894; Zhang et al. 2019, arXiv:1805.08318, equation 4.
    """

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return F.relu(1 - real_logits).mean() + F.relu(1 + fake_logits).mean()

    def generator(self, fake_logits: Tensor) -> Tensor:
        return -fake_logits.mean()


class Wasserstein:
    r"""The Wasserstein loss. It needs a Lipschitz critic, by a penalty or spectral normalization.

    .. math::
        L_D = E[D(G(z))] - E[D(x)], \qquad L_G = -E[D(G(z))]

    Source: Arjovsky et al. 2017, arXiv:1701.07875, algorithm 1.
    """

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return fake_logits.mean() - real_logits.mean()

    def generator(self, fake_logits: Tensor) -> Tensor:
        return -fake_logits.mean()


class LeastSquares:
    r"""Regression of the logits to 1 (real) and 0 (fake).

    .. math::
        L_D = \tfrac12 E[(D(x) - 1)^2] + \tfrac12 E[D(G(z))^2], \qquad L_G = \tfrac12 E[(D(G(z)) - 1)^2]

    Source: Mao et al. 2017, arXiv:1611.04076, equation 9.
    """

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return 0.5 * (real_logits - 1).square().mean() + 0.5 * fake_logits.square().mean()

    def generator(self, fake_logits: Tensor) -> Tensor:
        return 0.5 * (fake_logits - 1).square().mean()


class RelativisticPairing:
    r"""Compares each real image with one generated image. Without the penalties R1 and R2, it need not converge.

    .. math::
        L_D = E[\log(1 + e^{D(G(z)) - D(x)})], \qquad L_G = E[\log(1 + e^{D(x) - D(G(z))})]

    Source: Jolicoeur-Martineau 2019, arXiv:1807.00734, section 4.1; Huang et al. 2024, arXiv:2501.05441, equation 2.
    """

    relative = True

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        return F.softplus(fake_logits - real_logits).mean()

    def generator(self, fake_logits: Tensor, real_logits: Tensor) -> Tensor:
        return self.discriminator(fake_logits, real_logits)


LOSSES: dict[str, GANLoss] = {
    "non_saturating": NonSaturating(),
    "hinge": Hinge(),
    "wasserstein": Wasserstein(),
    "least_squares": LeastSquares(),
    "relativistic_pairing": RelativisticPairing(),
}

type LossSpec = str | GANLoss | tuple[Callable[[Tensor, Tensor], Tensor], Callable[[Tensor], Tensor]]


def get_loss(loss: LossSpec) -> GANLoss:
    """The loss that a name of :data:`LOSSES`, an object like :class:`GANLoss` or a pair of functions stands for.

    Raises:
        ValueError: It is none of them.

    Example:
        >>> import torch
        >>> get_loss("hinge").discriminator(torch.tensor([2.0, 0.0]), torch.tensor([-3.0, 1.0])).item()
        1.5
    """
    if isinstance(loss, str) and loss in LOSSES:
        return LOSSES[loss]
    if loss in ("relativistic_average", "relativistic_average_hinge"):  # `load_from_checkpoint` passes a stored name
        warnings.warn(f"the loss {loss} is gone: relativistic_pairing takes its place", stacklevel=2)
        return LOSSES["relativistic_pairing"]
    if isinstance(loss, tuple | list) and len(loss) == 2 and all(map(callable, loss)):
        return SimpleNamespace(discriminator=loss[0], generator=loss[1])
    if isinstance(loss, type) or not (hasattr(loss, "discriminator") and hasattr(loss, "generator")):
        raise ValueError(
            f"loss must be one of {', '.join(LOSSES)}, an object with the methods discriminator(real_logits,"
            f" fake_logits) and generator(fake_logits), or a pair of such functions, found {loss!r}"
        )
    return loss  # type: ignore[return-value]
