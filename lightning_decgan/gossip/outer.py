"""An outer optimizer: momentum on what changed between two exchanges.

With H local steps between exchanges (`gossip_every=H`) a worker moves from an outer point `phi` to `theta`. The
exchange mixes `theta`, and the outer step treats the change as a gradient:

    d   = (W^t theta)_i - phi_i
    v   <- momentum v + d
    phi <- phi + lr (momentum v + d)          training continues from phi

On the mean over workers this is the Nesterov step of DiLoCo (Douillard et al. 2023, arXiv:2311.08105). On the
differences between workers it acts like NoLoCo (2025, arXiv:2506.10911): the step also pulls a worker towards its
neighbours.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.utils.checks import check_number


@dataclass(frozen=True)
class OuterNesterov:
    """Nesterov momentum on the change between two exchanges; `lr=1, momentum=0` is gossip without an outer step.

    The defaults suit short intervals such as `gossip_every=8`. DiLoCo's authors use momentum 0.9 with hundreds of local
    steps. With the default topology and more than 8 workers, 0.9 drives them apart even without training.

    Args:
        lr: the outer learning rate, in (0, 2).
        momentum: the outer momentum, in [0, 1).
    """

    lr: float = 0.7
    momentum: float = 0.5

    def __post_init__(self) -> None:
        check_number("lr", self.lr, "(0, 2)")
        check_number("momentum", self.momentum, "[0, 1)")


class OuterState:
    """Holds a worker's outer point and its momentum, and takes the outer step."""

    def __init__(self, settings: OuterNesterov, vector: FlatVector) -> None:
        self.settings = settings
        self.point, self.velocity = vector.new_buffer(), vector.new_buffer()

    def begin(self, snapshot: FlatBuffer) -> None:
        """Restart from a snapshot with zero momentum, because the change up to it did not come from training."""
        self.point.copy_(snapshot)
        self.velocity.bytes.zero_()

    def step(self, snapshot: FlatBuffer, increments: FlatBuffer) -> None:
        """Turn gossip's increments into those of the outer step: `snapshot + increments` is then the new point."""
        if not math.isfinite(snapshot.norm()):
            return  # or the outer point would never be finite again
        lr, momentum = self.settings.lr, self.settings.momentum
        change = increments.add_(snapshot).add_(self.point, alpha=-1)
        self.velocity.weigh_(momentum)
        self.velocity.add_(change)
        self.point.add_(self.velocity, alpha=lr * momentum).add_(change, alpha=lr)
        increments.copy_(self.point).add_(snapshot, alpha=-1)

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the outer point and its momentum, for a checkpoint."""
        return {"point": self.point.bytes.clone(), "velocity": self.velocity.bytes.clone()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore `state_dict`."""
        self.point.bytes.copy_(state["point"])
        self.velocity.bytes.copy_(state["velocity"])
