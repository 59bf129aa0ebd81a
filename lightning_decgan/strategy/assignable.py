"""Lets a program read and assign the settings of a strategy, as in `strategy.gossip_every = 2`."""

from __future__ import annotations

import warnings
from dataclasses import fields
from typing import Any

from lightning_decgan.gossip.settings import Settings
from lightning_decgan.utils.checks import check_integer


class AssignableSettings:
    """A base class of the strategies, with a property for each field of their `settings`."""

    settings: Settings

    @property
    def _has_begun(self) -> bool:
        """Whether a training is in progress, which has been built from the settings."""
        raise NotImplementedError

    def _follow_settings(self) -> None:
        """Update what has been derived from the settings."""

    def _assign(self, value: Any, name: str) -> None:
        if not self._has_begun:
            self.settings.assign(name, value)
            self._follow_settings()
        elif name == "min_workers":  # the engine reads it before each batch
            self.settings.min_workers = check_integer(name, value, 1)
        else:
            warnings.warn(
                f"{name}={value!r} is ignored, because the workers have agreed on their settings when this training"
                " began. Pass it to the strategy, or assign it before the training",
                stacklevel=3,
            )


def _setting(name: str) -> property:
    return property(lambda self: getattr(self.settings, name), lambda self, value: self._assign(value, name))


for _field in fields(Settings):
    setattr(AssignableSettings, _field.name, _setting(_field.name))
