"""What the engine needs from its front end: a Trainer, Fabric or a hand-written loop."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import torch
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.gossip.progress.clock import BatchRecord


class Training(Protocol):
    """The interface through which the engine reaches the model, the optimizers and the progress of its front end."""

    def modules(self) -> list[Module]:
        """Return the model, followed by other modules that are averaged with it."""

    def optimizers(self) -> list[Optimizer]:
        """Return the optimizers that the program has declared."""

    def describe(self) -> list[str]:
        """Return lines of text that describe what else must be the same on all workers."""

    def batch_record(self) -> BatchRecord:
        """Return this worker's progress."""

    def copy(self) -> dict[str, Any]:
        """Return the state for a joining worker, as plain values and live tensors; the model is in `"state_dict"`."""

    def take_over(self, copy: dict[str, Any], is_new: bool) -> None:
        """Load the result of `copy`; `is_new` is false if this worker has trained in the run before."""

    def remember_program(self) -> Callable[[BatchRecord], None]:
        """Return a function that takes the program back to now, whose record it is given."""


def device_of(training: Training) -> torch.device:
    """Return the device of the model's first parameter."""
    return next(training.modules()[0].parameters()).device


def optimizer_states(copy: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the optimizers' state dicts in the result of `Training.copy`, under Lightning's key or a plain loop's."""
    return [*copy.get("optimizer_states", copy.get("optimizers", ()))]
