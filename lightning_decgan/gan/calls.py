"""How a user's networks are called: latents in the shape that the generator takes, and errors that name a cure."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from lightning_decgan.gan.batches import described
from lightning_decgan.gan.trial import can_try, is_ours, trial

_CONDITIONS = (
    "For classes, give both networks an attribute num_classes. For any other condition, such as a one-hot vector,"
    " attributes or an embedding, override generator_input(self, batch) to return it. Then pass latent_dim=... if the"
    " generator takes a latent as well, and override discriminator_input(self, samples, inputs) to return"
    " (samples, inputs) if the discriminator takes the condition"
)


def call_generator(generator: nn.Module, *arguments: Tensor) -> Tensor:
    """Call a generator. If it fails, the error says what it was given and how to give it something else."""
    try:
        return generator(*arguments)
    except (TypeError, ValueError, IndexError, RuntimeError) as error:
        _check_signature("generator", generator, arguments)
        if not isinstance(error, torch.OutOfMemoryError):
            error.add_note(
                f"The generator was called with {_described(arguments)}. If it needs latents of another shape, reshape"
                " them in its forward, or override sample_latent(self, n). If its labels are no class numbers, pass"
                " them as sample(n, labels=...)."
            )
        raise


def call_discriminator(discriminator: nn.Module, *arguments: Tensor) -> Any:
    """Call a discriminator. If it takes other arguments, the error says how to give it those."""
    try:
        return discriminator(*arguments)
    except TypeError:
        _check_signature("discriminator", discriminator, arguments)
        raise


def _check_signature(player: str, network: nn.Module, arguments: Sequence[Tensor]) -> None:
    try:
        signature = inspect.signature(getattr(network, "_orig_mod", network).forward)
        signature.bind(*arguments)
    except ValueError:  # a scripted network has no signature
        return
    except TypeError:
        raise TypeError(
            f"{player} must take {len(arguments)} argument(s), {_described(arguments)}, found"
            f" forward({', '.join(signature.parameters)}). {_CONDITIONS}"
        ) from None


def _described(arguments: Sequence[Tensor]) -> str:
    return " and ".join(map(described, arguments))


@torch.compiler.disable
@torch.no_grad()
def missing_axes(generator: nn.Module, latent: Tensor, *others: Tensor) -> int | None:
    """How many axes of length 1 a generator needs after latents ``(n, z)``: 2 if it takes ``(n, z, 1, 1)``.

    Only a generator that may begin with a convolution is tried. The answer is None if no shape fits.

    Example:
        >>> missing_axes(nn.ConvTranspose2d(5, 1, 4), torch.zeros(3, 5))
        2
    """
    layers, size = [*generator.modules()], latent.shape[1]
    candidates = sorted({len(layer.kernel_size) for layer in layers if isinstance(layer, _ConvNd)})
    takes_vectors = any(isinstance(layer, nn.Linear) and layer.in_features == size for layer in layers)
    if is_ours(generator) or takes_vectors or not candidates or not can_try(generator):
        return 0
    count = 3 if size == 2 else 2  # a 1D convolution would take a square batch for one sample
    rows = torch.arange(count, device=latent.device) % len(latent)
    for axes in (0, *candidates):
        with suppress(Exception), trial(latent.device, generator):  # a user's network may raise anything
            generator.eval()
            if len(generator(with_axes(latent[rows], axes), *(each[rows] for each in others))) == count:
                return axes
    return None


def with_axes(latent: Tensor, axes: int | None) -> Tensor:
    """Append axes of length 1 to latents ``(n, z)``. Latents of any other shape stay as they are."""
    return latent[(..., *[None] * axes)] if axes and latent.ndim == 2 else latent


def accept_flat_latents(generator: Any) -> None:
    """Let a generator with ``latent_dim`` and ``num_classes`` take latents ``(n, latent_dim)`` as well as its own."""
    latent = next(generator.parameters()).new_zeros(1, generator.latent_dim)
    labels = [latent.new_zeros(1, dtype=torch.int64)] if generator.num_classes else []
    if axes := missing_axes(generator, latent, *labels):
        generator.register_forward_pre_hook(functools.partial(_reshape_first, axes))


def _reshape_first(axes: int, _: nn.Module, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return (with_axes(arguments[0], axes), *arguments[1:]) if arguments else arguments
