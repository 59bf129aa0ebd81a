"""Finds the end of a training step in a loop of which only the optimizers' steps can be seen."""

from __future__ import annotations

from torch.optim import Optimizer

# A step stops waiting for an optimizer once the others have stepped this many times per optimizer without it.
_IDLE_STEPS = 5


class StepBoundary:
    """Ends a step when every optimizer that is in use has stepped.

    Attributes:
        idle_steps: for each known optimizer, the others' steps since its last one.

    Example: an optimizer that is seen for the first time ends a step, so that later steps end with the last one.
        >>> boundary = StepBoundary()
        >>> [boundary.ends_step(name) for name in "DGDGDDG"]
        [True, True, False, True, False, False, True]
    """

    def __init__(self) -> None:
        self.idle_steps: dict[Optimizer, int] = {}
        self._stepped: set[Optimizer] = set()

    def ends_step(self, optimizer: Optimizer) -> bool:
        """Record that an optimizer has stepped, and return whether that ends the training step."""
        is_new = optimizer not in self.idle_steps
        self._stepped.add(optimizer)
        self.idle_steps = {known: steps + 1 for known, steps in self.idle_steps.items()} | {optimizer: 0}
        idle_limit = _IDLE_STEPS * len(self.idle_steps)
        if is_new or all(known in self._stepped or steps > idle_limit for known, steps in self.idle_steps.items()):
            self._stepped.clear()
            return True
        return False
