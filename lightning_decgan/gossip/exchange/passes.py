"""Counts the steps that gossip takes to pass over the whole model, when a slow line carries only a part in each."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Passes:
    """One worker's count, over all its links.

    Attributes:
        last_steps: the steps that the last pass took.
        open_steps: the steps of the pass in progress.
        open_part: the part of the model that it has swapped.
    """

    last_steps: int = 0
    open_steps: int = 0
    open_part: float = 0.0

    @property
    def steps(self) -> int:
        """The steps that a pass takes at present. It keeps growing while nothing is swapped."""
        return max(self.last_steps, self.open_steps)

    def count_step(self) -> None:
        """Count a step of the training."""
        self.open_steps += 1

    def count_swap(self, part: float) -> None:
        """Count a swap of this part of the model."""
        self.open_part += part
        if self.open_part >= 1:
            self.last_steps, self.open_steps, self.open_part = self.open_steps, 0, self.open_part % 1
