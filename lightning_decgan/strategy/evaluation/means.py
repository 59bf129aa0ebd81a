"""Decides whether a validation or a checkpoint uses the exact mean of all workers' models, or a worker's own model.

At equal pace it always uses the mean. Otherwise the workers vote when they meet. They take the mean if it is cheap, if
the training is ending, or if the model has moving averages that a worker has not kept up because it skipped steps.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from lightning_decgan.gossip.model.edits import fingerprints
from lightning_decgan.gossip.model.optimizers import held
from lightning_decgan.strategy import patches
from lightning_decgan.strategy.fit_state import Run, Stage

_PART = 0.05  # the mean is cheap if it takes at most this fraction of the time since the last validation or checkpoint


class Vote(NamedTuple):
    """One worker's vote on whether to take the mean.

    Attributes:
        is_cheap: whether the mean would take little time at this worker's bandwidth.
        is_needed: whether the mean is needed whatever it costs.
        has_skipped: whether this worker has skipped steps since the last mean.
        has_averages: whether some parameters of its model change without an optimizer, as moving averages do.
    """

    is_cheap: bool = True
    is_needed: bool = True
    has_skipped: bool = False
    has_averages: bool = False


def is_taken(votes: Sequence[Sequence[bool]]) -> bool:
    """Whether the workers take the mean, given all their votes."""
    are_cheap, are_needed, have_skipped, have_averages = zip(*votes, strict=True)
    return all(are_cheap) or any(are_needed) or (any(have_skipped) and any(have_averages))


class Means:
    """Casts this worker's votes on whether to take the mean."""

    def __init__(self, run: Run) -> None:
        self._run = run
        # Fingerprints of the parameters that no optimizer holds, from the start of the training.
        self._untrained: dict[str, object] = {}
        self._last = -1, 0.0, True  # the last vote's batch and time, and whether the mean was cheap

    def begin_training(self) -> None:
        """Start the timer and fingerprint the parameters that no optimizer holds. Call this before the first batch."""
        self._last = -1, time.perf_counter(), True
        self._untrained = fingerprints(self._untrained_parameters())

    def vote(self, is_needed: bool = False) -> Vote:
        """Return this worker's vote. The cost is judged once per batch, so a validation and its checkpoints agree."""
        run, node = self._run, self._run.node
        if node is None or run.stage is not Stage.TRAINING or run.settings.pace == "equal":
            return Vote()
        voted_batch, voted_at, is_cheap = self._last
        now = time.perf_counter()
        if voted_batch != run.trainer.fit_loop.total_batch_idx:
            is_cheap = node.roster.average_seconds(node.gossiper.vector.size_bytes) <= _PART * (now - voted_at)
            self._last = run.trainer.fit_loop.total_batch_idx, now, is_cheap
        is_needed = is_needed or patches.is_ending(run.trainer)
        has_averages = not is_cheap and bool(self.moving_average())  # a cheap mean saves the search for them
        return Vote(is_cheap, is_needed, node.pacing.has_skipped, has_averages)

    def moving_average(self) -> str:
        """Return the name of a parameter that has changed although no optimizer holds it; "" if there is none."""
        current = fingerprints(self._untrained_parameters())
        return next((name for name, fingerprint in current.items() if fingerprint != self._untrained.get(name)), "")

    def _untrained_parameters(self) -> dict[str, Tensor]:
        assert self._run.node is not None
        optimizers = self._run.node.optimizers
        named: dict[str, Tensor] = {}
        left_out = {*held([*optimizers.given, *optimizers.found])}
        for module in patches.averaged_modules(self._run.trainer):
            # A network with this flag is updated once for each step of the run, including the skipped ones.
            layers = (layer for layer in module.modules() if getattr(layer, "counts_skipped_steps", False))
            left_out.update(parameter for layer in layers for parameter in layer.parameters())
            named |= dict(module.named_parameters(type(module).__name__))
        return {name: parameter for name, parameter in named.items() if parameter not in left_out}
