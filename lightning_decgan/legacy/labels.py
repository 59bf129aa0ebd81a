"""`generated_labels="uniform"`: generated images have classes of their own, and not those of the real images."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gan.module import SCHEDULES, DecentralizedGANModule
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.checks import check_choice

_KEY = "generated_labels"
_SUCCESSOR = "the default: the classes of the real images"


class _WithOwnLabels:
    """A game in one step, in which the generated images have these classes."""

    def __init__(self, game: Any, real: Tensor, generated: Tensor) -> None:
        self._game, self._real, self._generated = game, real, generated

    def generate(self, latent: Tensor, labels: Tensor) -> Tensor:
        return self._game.generate(latent, self._generated)

    def discriminate(self, images: Tensor, labels: Tensor) -> Tensor:
        count = len(self._real)
        if len(images) == 2 * count:  # the real images, then the generated ones
            labels = torch.cat([labels[:count], self._generated])
        elif images.data_ptr() != self._real.data_ptr():
            labels = self._generated
        return self._game.discriminate(images, labels)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._game, name)


def step_with_pair(
    step: Function,
    game: Any,
    real: Tensor,
    latent: Tensor,
    discriminator_optimizer: Any,
    generator_optimizer: Any,
    labels: Any = None,
) -> dict[str, Tensor]:
    """Make a step whose labels may be a pair: those of the real images, and those of the generated ones."""
    if isinstance(labels, tuple | list):
        restore.warn("a pair of labels", "the labels of the real images")
        game, labels = _WithOwnLabels(game, real, labels[1]), labels[0]
    return step(game, real, latent, discriminator_optimizer, generator_optimizer, labels)


def choose(module: Any, choice: str | None) -> None:
    """Note what a GAN was made with. A subclass with its own `sample_labels` wants them drawn."""
    if choice is not None:
        check_choice(_KEY, choice, ("uniform", "batch"))
        restore.warn("DecentralizedGANModule(generated_labels=...)", _SUCCESSOR)
    elif restore.overrides(type(module), "sample_labels"):
        restore.warn(f"{type(module).__name__}.sample_labels", _SUCCESSOR)
        choice = "uniform"
    if choice is not None:
        module.generated_labels = choice


def save(module: Any, checkpoint: dict[str, Any]) -> None:
    """Keep the choice, if there was one."""
    if _KEY in vars(module):
        checkpoint[_KEY] = module.generated_labels


def load(module: Any, checkpoint: dict[str, Any]) -> None:
    """Go on as the checkpoint's run did, unless the module was told otherwise."""
    settings = checkpoint.get("hyper_parameters")
    choice = settings[_KEY] if isinstance(settings, dict) and _KEY in settings else checkpoint.get(_KEY)
    if choice is not None and module.num_classes is not None:
        vars(module).setdefault(_KEY, choice)


@restore.method(DecentralizedGANModule, "torch.randint")
def sample_labels(self: Any, n: int) -> Tensor:
    """Classes `(n,)`, drawn uniformly."""
    return torch.randint(self.num_classes, (n,), device=next(self.generator.parameters()).device)


@restore.around(DecentralizedGANModule, "_labels")
def _draw(find: Function, self: Any, batch: Any) -> Tensor | None:
    """Before the latents, so that a seed gives the same run as it did."""
    real = find(self, batch)
    if real is not None and vars(self).get(_KEY) == "uniform":
        is_own = restore.overrides(type(self), "sample_labels")
        self._drawn_labels = self.sample_labels(len(real)) if is_own else sample_labels(self, len(real))
    return real


def _step(step: Function, game: Any, real: Tensor, *args: Any) -> dict[str, Tensor]:
    drawn = vars(game).pop("_drawn_labels", None)
    return step(game if drawn is None else _WithOwnLabels(game, real, drawn), real, *args)


SCHEDULES.update({name: partial(_step, step) for name, step in SCHEDULES.items()})
restore.attribute(DecentralizedGANModule, _KEY, _SUCCESSOR, lambda self: "batch")
