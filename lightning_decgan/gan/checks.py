"""Checks of the networks and the data that a GAN is given."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from lightning_decgan.gan.networks.base import ImageDiscriminator, ImageGenerator
from lightning_decgan.gan.sampling import evaluating, seeded

if TYPE_CHECKING:
    from lightning_decgan.gan.step import Game

RESHAPING = ("View", "UnsafeView", "Reshape", "Squeeze", "Unsqueeze", "Permute", "Transpose", "Clone", "ToCopy")
"""Autograd's names of the operations that change no value."""


def each_of(discriminator: nn.Module) -> list[nn.Module]:
    """The discriminators in a plain ``nn.ModuleList``, or the only one."""
    return [*discriminator] if type(discriminator) is nn.ModuleList else [discriminator]


def check_networks(generator: nn.Module, discriminator: nn.Module, with_classes: bool = True) -> None:
    """Refuse networks that know of different classes or share parameters."""
    classes = getattr(generator, "num_classes", None)
    if not each_of(discriminator):
        raise ValueError("discriminator must be a network or a list of networks, found an empty list")
    for network in each_of(discriminator) if with_classes else ():
        others = getattr(discriminator, "num_classes", getattr(network, "num_classes", None))
        if classes != others and (classes is not None or isinstance(network, ImageDiscriminator)):
            raise ValueError(
                f"generator and discriminator must have the same num_classes, found {classes} and {others}: give"
                " both this attribute, or for conditions that are no classes override generator_input"
            )
    held = set(generator.parameters())
    shared = [name for name, parameter in discriminator.named_parameters() if parameter in held]
    if shared:
        raise ValueError(f"generator and discriminator must not share parameters, found {', '.join(shared)} in both")


def check_images(generator: nn.Module, discriminator: nn.Module, data: object) -> None:
    """Refuse networks whose ``image_size`` or ``channels`` are not those of a DataModule, where both have them.

    In networks of one's own, which the first batch tries, these names may mean anything.
    """
    for network, name in ((generator, "generator"), (discriminator, "discriminator")):
        for attribute in ("image_size", "channels"):
            found, wanted = getattr(network, attribute, None), getattr(data, attribute, None)
            is_ours = isinstance(network, ImageGenerator | ImageDiscriminator)
            if is_ours and isinstance(wanted, int) and found != wanted:
                raise ValueError(
                    f"the {name}'s {attribute} must be {wanted}, that of the images of {type(data).__name__},"
                    f" found {found}"
                )


def check_classes(num_classes: int | None, data: object) -> None:
    """Refuse conditional networks whose classes are not those of a DataModule that has been set up."""
    if num_classes is None or not hasattr(data, "num_classes"):
        return
    classes = getattr(data, "groups", None) or data.num_classes
    if classes == num_classes:
        return
    if classes is None:
        raise ValueError(
            f"the networks have {num_classes} classes, but the images of {type(data).__name__} have no labels: leave"
            " num_classes out, bring labels, or let the DataModule find groups (groups=16)"
        )
    raise ValueError(f"num_classes must be {classes}, the classes of {type(data).__name__}, found {num_classes}")


def slots_of(labels: Tensor, slots: Sequence[int]) -> Tensor:
    """The slot of each label, in turn if there are fewer slots than labels: a site may be a single class."""
    return torch.tensor(slots, device="cpu").to(labels.device, non_blocking=True)[labels % len(slots)]


def _ends_in_tanh(game: Game, latent: Tensor, labels: Tensor | None) -> bool:
    """Whether the last operation of the generator, apart from reshaping, is a tanh."""
    with evaluating(game.generator), torch.enable_grad(), torch.compiler.set_stance("force_eager"):
        operation = game.generate(latent, labels).grad_fn
    while operation is not None and operation.name().startswith(RESHAPING):
        operation = operation.next_functions[0][0]
    return operation is not None and operation.name().startswith("Tanh")


@torch.compiler.disable
def check_range(game: Game, images: Tensor, labels: Tensor | None, sample_latent: Callable[[int], Tensor]) -> None:
    """If the generator ends in a tanh, refuse samples outside [-1, 1], and warn of samples in [0, 1]."""
    low, high = (float(value) for value in images.aminmax())
    is_outside = low < -1.01 or high > 1.01  # interpolation and half precision may leave the range a little
    if not is_outside and not (low >= 0 and high > 0):
        return
    with seeded(0, images.device):
        if not isinstance(game.generator, ImageGenerator) and not _ends_in_tanh(
            game, sample_latent(len(images)), labels
        ):
            return
    if is_outside:
        raise ValueError(
            f"images must have values in [-1, 1], as the generator ends in a tanh, found {low:.4g} to {high:.4g}:"
            " scale them where they are loaded, or in a subclass's real_images"
        )
    warnings.warn(
        f"the images of the first batch have values from {low:.4g} to {high:.4g}; a generator draws from -1 to 1,"
        " so a discriminator could tell the two apart by their range",
        stacklevel=2,
    )


@torch.compiler.disable
def treats_samples_independently(game: Game, images: Tensor, labels: Tensor | None = None) -> bool:
    """Whether a logit depends on its own image alone, found out by trying with noise.

    The gradient of one logit with respect to other images must be zero, and the logit must stay when they change. Batch
    normalisation in training and the standard deviation of a batch as a feature are recognised so. The discriminator's
    buffers and the random state are left as they were. Of ``images`` only shape, type and device count.
    """
    count = 4
    labels = None if labels is None else labels[:1].repeat_interleave(count, 0)
    buffers = [(buffer, buffer.clone()) for buffer in game.discriminator.buffers()]
    noise = torch.arange(count * images[0].numel(), device=images.device).sin().view(count, *images.shape[1:])
    noise = noise.to(images.dtype).requires_grad_()
    others_changed = torch.cat([noise[:1], 0.5 * noise[1:].roll(1, 0)])

    def restore() -> None:
        for buffer, before in buffers:
            buffer.data.copy_(before)

    try:
        with torch.enable_grad(), torch.compiler.set_stance("force_eager"):  # not compiled for this batch size
            with seeded(0, images.device):
                logits = game.discriminate(noise, labels)
            if logits.ndim == 0 or logits.numel() != count:
                return False
            (slope,) = torch.autograd.grad(logits.flatten()[0], noise)
            restore()  # spectral normalization has moved its estimate
            with seeded(0, images.device):
                change = game.discriminate(others_changed, labels).flatten()[0] - logits.flatten()[0]
    finally:
        restore()
    moved = change.abs() > 1e-3 * logits.abs().max()  # more than rounding
    return bool(slope[0].any()) and not bool(slope[1:].any()) and not bool(moved)
