"""A factor on the sites' learning rates that falls while their weights are far apart, and never rises.

The correction for different data (`correction/correction.py`) learns a site's bias from the swaps. A GAN's bias changes
as it trains, and at a high learning rate it does so faster than a slow line can measure it. The sites then part, and
the GAN falls apart. Let d be the distance between neighbours relative to their norm, smoothed over the last swaps:

    after each swap    factor = min(own factor, neighbour's factor) * min(1, LIMIT / d) ^ rate

A factor that may rise again soon brings the same trouble back. So it must not fall without need: it begins to fall only
when sites have parted. Weights that begin at zero are far apart at first, relative to their norm, and then come closer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from torch.optim import Optimizer

ALARM, LIMIT = 0.55, 0.3
"""The factor begins to fall above the first distance, and from then on above the second. Healthy runs reach 0.45.

For sites that have never been as close as the second, the first is higher in proportion."""

UNSCALED_ALARM, UNSCALED_LIMIT = 0.35, 0.25
"""The same for a GAN's optimizers, whose steps are not enlarged. Healthy sites are closer then, and so are ill ones."""

LEAST = 0.125
"""The factor falls no further. Weights that stay near zero are far apart, relative to their norm, at any rate."""

DAMPING_KEY = "gossip_lr_damping"
"""A factor below 1 is kept in an optimizer's first parameter group, so that checkpoints and joining workers get it."""

_RATE = 0.005
_SMOOTHED_SWAPS = 50


@dataclass
class Damping:
    """One worker's factor. `see_swap` runs on the gossip thread, and takes effect at `settle` on the training thread.

    Attributes:
        factor: what learning rates are multiplied by.
        next_factor: the same after the swaps of the exchange that is in flight.
        swaps: how many have been seen.
        squared_distance, squared_norm: their decaying sums. A fragment with small weights counts little in them.
        closest: the lowest d so far.
        is_unscaled: whether the steps get no factor for the number of workers.
    """

    factor: float = 1.0
    next_factor: float = 1.0
    swaps: int = 0
    squared_distance: float = 0.0
    squared_norm: float = 0.0
    closest: float = math.inf
    is_unscaled: bool = False

    def see_swap(self, distance: float, norm: float, their_factor: float) -> None:
        """Count a swap of weights with this distance and norm."""
        decay = 1 - 1 / _SMOOTHED_SWAPS
        self.swaps += 1
        self.squared_distance = decay * self.squared_distance + distance**2
        self.squared_norm = decay * self.squared_norm + norm**2
        factor = min(self.next_factor, self.factor, their_factor)
        if self.squared_norm > 0:
            apart = math.sqrt(self.squared_distance / self.squared_norm)
            self.closest = min(self.closest, apart)
            alarm, limit = (UNSCALED_ALARM, UNSCALED_LIMIT) if self.is_unscaled else (ALARM, LIMIT)
            allowed = alarm * max(self.closest / limit, 1) if factor == 1 else limit
            if self.swaps > _SMOOTHED_SWAPS and apart > allowed:
                factor *= (limit / apart) ** _RATE
        self.next_factor = max(factor, LEAST)

    def settle(self) -> None:
        """Let the swaps of a finished exchange take effect."""
        self.factor = min(self.factor, self.next_factor)

    def see_step(self, optimizer: Optimizer, is_unscaled: bool) -> None:
        """Store the factor in an optimizer that is about to step, or take a lower one that came with its state."""
        self.is_unscaled = is_unscaled
        group = optimizer.param_groups[0]
        self.factor = min(self.factor, group.get(DAMPING_KEY, 1.0))
        if self.factor < 1:
            group[DAMPING_KEY] = self.factor
