"""What the players of a `DecentralizedGANModule` minimise on a batch. Nothing here needs a Trainer."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, override

import torch
from torch import Tensor, nn

from lightning_decgan.gan.augment import DiffAugment
from lightning_decgan.gan.batches import check_inputs, class_labels, real_samples
from lightning_decgan.gan.calls import call_generator
from lightning_decgan.gan.checks import check_classes, check_images, each_of, slots_of
from lightning_decgan.gan.losses import GANLoss
from lightning_decgan.gan.networks.base import ImageGenerator
from lightning_decgan.gan.penalties import LazyPenalty, r1, r2
from lightning_decgan.gan.sampling import Sampling
from lightning_decgan.gan.sigmoid import sigmoids_to_undo, to_logits
from lightning_decgan.gan.step import Game
from lightning_decgan.gan.trial import is_ours


class Objective(Game, Sampling):
    """The methods that a subclass of the module overrides to change its losses, or how it reads a batch."""

    # The module's constructor sets these.
    loss: GANLoss
    batches_seen: int
    discriminator_every_steps: int
    own_slots: Sequence[int]
    _penalties: list[LazyPenalty]

    # For training mode and evaluation mode: the indices of the discriminators whose last sigmoid is undone.
    _sigmoids: Mapping[bool, tuple[int, ...]] = MappingProxyType({})

    # Losses and penalties

    @override
    def discriminator_loss(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        """The scalar that the discriminator minimises, without the penalty; logits are ``(n,)``, float32 or better."""
        return self.loss.discriminator(real_logits, fake_logits)

    @override
    def generator_loss(self, fake_logits: Tensor, *real_logits: Tensor) -> Tensor:
        """The scalar that the generator minimises; the real logits are given if the loss or class is ``relative``."""
        return self.loss.generator(fake_logits, *real_logits)

    @override
    def penalty(self, real: Tensor, fake: Tensor, *labels: Tensor) -> Tensor | None:
        """The weighted scalar added to the discriminator's loss in this step besides R1 and R2, or None.

        Args:
            real: Real images.
            fake: Generated images, without a graph.
            labels: The classes of both, if the GAN is conditional; or the generator's inputs.
        """
        due = self._due_penalties()
        judges: list[Any]
        if self._has_several_discriminators:  # each gets its own R1 and R2 too: in a sum their slopes could cancel
            judges = [
                _Judge(each, functools.partial(self._logits_of, each), labels or (None,))
                for each in each_of(self.discriminator)
            ]
        else:
            plain = self.augment is None and not labels and not self._undone_sigmoids
            judges = [self.discriminator if plain else _Judge(self.discriminator, self.discriminate, labels)]
            due = [penalty for penalty in due if penalty.function not in (r1, r2)]
        terms = [penalty(judge, real, fake) for judge in judges for penalty in due]
        return functools.reduce(torch.add, terms) if terms else None

    @override
    def slope_weights(self) -> tuple[float, float]:
        """The weights of R1 and R2 in this step."""
        due = [] if self._has_several_discriminators else self._due_penalties()
        first, second = (sum(each.factor for each in due if each.function is function) for function in (r1, r2))
        return first, second

    @property
    def _has_several_discriminators(self) -> bool:
        """Whether there is a list of discriminators, which a subclass does not combine in a way of its own."""
        return type(self.discriminator) is nn.ModuleList and type(self).discriminate is Game.discriminate

    def _due_penalties(self) -> list[LazyPenalty]:
        step = self.batches_seen // self.discriminator_every_steps
        return [penalty for penalty in self._penalties if penalty.is_due(step)]

    def _find_sigmoids(self, real: Tensor, labels: Tensor | None, *, warn: bool) -> None:
        """Note which discriminators end in a sigmoid in their present mode."""
        names = ("discriminator_loss", "generator_loss")
        own = [getattr(getattr(self, name), "__func__", None) is not getattr(Objective, name) for name in names]
        found = sigmoids_to_undo(self, real, labels, has_own_losses=own, warn=warn)
        self._sigmoids = {**self._sigmoids, self.discriminator.training: found}

    @property
    def _undone_sigmoids(self) -> tuple[int, ...]:
        """The indices for the discriminator's present mode, or those for training if that mode was not tried."""
        return self._sigmoids.get(self.discriminator.training, self._sigmoids.get(True, ()))

    @override
    def _logits_of(self, network: nn.Module, images: Tensor, labels: Tensor | None) -> Tensor:
        output = super()._logits_of(network, images, labels)
        has_sigmoid = any(each_of(self.discriminator)[index] is network for index in self._undone_sigmoids)
        return to_logits(output) if has_sigmoid else output

    # From a batch to the networks

    def real_images(self, batch: Any) -> Tensor:
        """The real samples ``(n, ...)`` of a batch: the batch itself, its first element, or its images in a dict."""
        must_be_images = isinstance(self.generator, ImageGenerator) or isinstance(self.augment, DiffAugment)
        return real_samples(batch, must_be_images, self._takes_input)

    def generator_input(self, batch: Any) -> Tensor | None:
        """Override this to return the inputs ``(n, ...)`` from which the generator should make a batch's real samples.

        It is then called as ``generator(inputs)``, or as ``generator(latent, inputs)`` if ``latent_dim`` was given.
        """
        return None

    def discriminator_input(self, samples: Tensor, inputs: Tensor) -> Tensor | tuple[Tensor, ...]:
        """What the discriminator sees if the generator has an input: by default only the real or generated samples.

        A tuple gives it several arguments. ``augment`` is applied to the first.
        """
        return samples

    @override
    def generate(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        """Samples by the generator in training; its inputs, if it has any, take the place of ``labels``."""
        samples = call_generator(self.generator, *self._arguments_for(self.generator, latent, labels, cast=False))
        self._latent_axes = self._latent_axes or 0  # these latents fit, even if no trial has succeeded
        return samples

    @override
    def _discriminator_arguments(self, images: Tensor, labels: Tensor | None) -> tuple[Tensor, ...]:
        if not self._takes_input or labels is None:
            return super()._discriminator_arguments(images, labels)
        seen = self.discriminator_input(images, labels)
        first, *others = (seen,) if isinstance(seen, Tensor) else seen
        return *super()._discriminator_arguments(first, None), *others

    def real_labels(self, batch: Any) -> Tensor:
        """The classes ``(n,)`` of the real images: a batch's second element or ``"label"``; for conditional GANs."""
        assert self.num_classes is not None
        if self.class_table is not None:
            return slots_of(class_labels(batch, sys.maxsize), self.own_slots)
        return class_labels(batch, self.num_classes, decode_one_hot=is_ours(self.generator))

    @property
    @override
    def _has_own_labels(self) -> bool:
        return type(self).real_labels is not Objective.real_labels

    def check_data(self, data: Any, with_classes: bool = True) -> None:
        """Raise unless the networks fit a DataModule. A subclass may make other images or labels of a batch."""
        if type(self).real_images is Objective.real_images:
            check_images(self.generator, self.discriminator, data)
        if with_classes and self.class_table is None and not self._has_own_labels:
            check_classes(self.num_classes, data)

    def _conditions(self, batch: Any, count: int) -> Tensor | None:
        """What the networks are conditioned on: the generator's inputs, the classes of a batch, or nothing."""
        if self._takes_input:
            return check_inputs(self.generator_input(batch), count)
        return None if self.num_classes is None else self.real_labels(batch)


class _Judge:
    """The discriminator of augmented images of these classes; all but the call is the network's."""

    def __init__(self, network: nn.Module, call: Callable[..., Tensor], labels: tuple[Tensor | None, ...]) -> None:
        self._network, self._call, self._labels = network, call, labels

    def __call__(self, images: Tensor) -> Tensor:
        return self._call(images, *self._labels)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._network, name)
