"""Tells whose code runs in a step of the GAN. What the user has written may do anything, so it rules out shortcuts."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

from torch import nn

from lightning_decgan.gan.checks import each_of
from lightning_decgan.gan.trial import is_ours

HOOKS_OF_LAYERS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")

_OURS = ("lightning_decgan", "lightning", "pytorch_lightning")
_LIBRARIES = (*_OURS, "torch", "lightning_fabric", "builtins", "abc", "typing")
_OUTSIDE_STEPS = re.compile(r"__|setup|configure_|\w+_dataloader|(on_)?(validation|test|predict|fit|train_epoch)_")
_OF_THE_OBJECTIVE = (
    *("generate", "discriminate", "discriminator_loss", "generator_loss", "paired_loss", "penalty"),
    *("manual_backward", "backward", "on_before_backward"),
)


def has_only_our_objective(gan: Any) -> bool:
    """Whether the losses, the penalties and the calls of the networks are all this package's."""
    return all(_package(part) in _OURS for part in _objective(gan))


def runs_only_our_code(gan: Any) -> bool:
    """Whether no code of the user's runs anywhere in a step."""
    own_classes = [cls for cls in type(gan).__mro__ if not is_of_libraries(cls)]
    methods = [each for cls in own_classes for name, each in vars(cls).items() if not _OUTSIDE_STEPS.match(name)]
    has_own_methods = any(callable(each) or isinstance(each, property) for each in methods)
    optimizers = gan.trainer.optimizers if gan._trainer else []
    parts = [*_layers_and_hooks(gan), *optimizers]
    return has_only_our_objective(gan) and not has_own_methods and all(map(is_of_libraries, parts))


def foreign_part_of_passes(gan: Any) -> str:
    """Name a part of the forward and backward passes that is not this package's; return "" if there is none."""
    networks = [gan.generator, *each_of(gan.discriminator)]
    methods = [*_objective(gan), gan.discriminator_input, gan.slope_weights]
    replaced = [vars(layer)["forward"] for layer in gan.modules() if "forward" in vars(layer)]
    foreign = [
        *(network for network in networks if not is_ours(network)),
        *(method for method in methods if _package(method) not in _OURS),
        *(part for part in _layers_and_hooks(gan) if not is_of_libraries(part)),
        *replaced,
        *foreign_hooks(gan.parameters(), "_backward_hooks"),
    ]
    return name_of(foreign[0]) if foreign else ""


def foreign_hooks(owners: Iterable[Any], kind: str) -> list[Callable[..., Any]]:
    """Return the user's hooks among those that these tensors keep in the attribute `kind`."""
    hooks = (hook for owner in owners for hook in (getattr(owner, kind) or {}).values())
    return [hook for hook in hooks if not is_of_libraries(getattr(hook, "func", hook))]


def is_of_libraries(part: Any) -> bool:
    """Whether a class, a function or an object's class comes from torch, Lightning or this package."""
    return _package(part) in _LIBRARIES


def name_of(part: Any) -> str:
    """The name of a function, of a class, or of an object's class."""
    return getattr(part, "__qualname__", type(part).__qualname__)


def _objective(gan: Any) -> list[Any]:
    methods = [getattr(gan, name) for name in _OF_THE_OBJECTIVE]
    return [*methods, type(gan.loss), *(each.function for each in gan._penalties)]


def _layers_and_hooks(gan: nn.Module) -> list[Any]:
    """The module's layers, their hooks, and the augmentation."""
    layers = [layer for layer in gan.modules() if layer is not gan]
    hooks = [hook for layer in gan.modules() for name in HOOKS_OF_LAYERS for hook in vars(layer)[name].values()]
    return [*layers, *hooks, *filter(None, [gan.augment])]


def _package(part: Any) -> str:
    return str(getattr(part, "__module__", "")).partition(".")[0]
