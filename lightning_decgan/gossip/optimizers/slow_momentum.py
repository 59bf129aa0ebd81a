"""Applies the factor on the learning rate after the averaging, by slow momentum on the weights.

A factor B on a worker's own step enlarges its noise too, which carries the workers apart until gossip joins them. Here
each worker keeps its own step. The *lead* v is how far its weights x are ahead of their average over about T steps.
After each step

    v += the moves of x since the last step
    x += v (1 - 1 / B) / T
    v *= 1 - 1 / (B T)

A move of x is so repeated B - 1 more times, within about B T steps. Noise that gossip takes back before then is not.
The rule is linear, so the workers' mean moves B times as far, as it would with the factor.

The optimizer's steps count as moves, and so do gossip's increments, which the lead gets as a copy of the weights would.
What the program itself does to its weights does not count, and a weight that is exactly zero, as a pruned one is, has
no lead.

Two players chase each other with any such delay, so this ruins a game. One optimizer can hold both players, and nothing
that a worker measures tells that reliably: a game among a few weights hides in the noise of the others. So the user has
to declare it. It is also only for an optimizer whose own momentum shows that a delay does no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.probe import with_inner
from lightning_decgan.gossip.optimizers.profile import OptimizerProfile, profiles

LEAST_STEPS = 25.0
"""T, unless gossip is so slow that a link swaps each weight more rarely. Its increments would then swing ever wider."""

_LEAST_MOMENTUM = 0.8  # GANs use 0.5 or less
_STEPS_FALL = 0.25  # T falls by at most this much in a step, so that a long lead is not paid out in a rush


def suitable_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return those of an optimizer's parameter groups that can get slow momentum."""
    if hasattr(optimizer, "anchor_offset") or with_inner(optimizer)[1:]:  # it is made for games, or is a wrapper
        return []
    if len({bool(group.get("maximize")) for group in optimizer.param_groups}) > 1:  # it plays both sides of one
        return []
    pairs = zip(optimizer.param_groups, profiles(optimizer), strict=True)
    return [group for group, profile in pairs if _is_suitable(group, profile)]


def _is_suitable(group: Mapping[str, Any], profile: OptimizerProfile) -> bool:
    momentum, *_ = group.get("betas") or [group.get("momentum")]
    is_irregular = profile.copy_names or profile.loses_increments or profile.changes_rate or profile.failure
    if profile.step != "normalized" or is_irregular or profile.is_sparse or (momentum or 0.0) < _LEAST_MOMENTUM:
        return False
    # Sixteen bits would round away most of what slow momentum adds.
    return all(each.dtype in (torch.float32, torch.float64) for each in group["params"] if each.requires_grad)


class SlowMomentum:
    """One worker's slow momentum.

    Attributes:
        leads: v for each parameter that gets it.
        steps: T.
    """

    def __init__(self) -> None:
        self.leads: dict[Tensor, Tensor] = {}
        self.steps = LEAST_STEPS
        self._groups: list[dict[str, Any]] = []
        self._rates: dict[int, float | Tensor] = {}  # of each group's last step, by its place in `_groups`

    def begin_batch(self, groups: list[dict[str, Any]], swap_steps: float) -> None:
        """Keep a lead for each trained parameter of these groups, and no other.

        Args:
            groups: the groups that get slow momentum in this batch.
            swap_steps: the steps in which a link swaps each weight once.
        """
        self._groups = groups
        self.steps = max(LEAST_STEPS, swap_steps, self.steps - _STEPS_FALL)
        trained = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
        leads = {parameter: self._lead_of(parameter) for parameter in trained}
        self.leads.clear()
        self.leads.update(leads)

    def _lead_of(self, parameter: Tensor) -> Tensor:
        lead = self.leads.get(parameter)
        if lead is None or lead.shape != parameter.shape:
            return torch.zeros_like(parameter.data)
        return lead.to(parameter)

    def forget(self) -> None:
        """Drop the leads, because the weights have been replaced and not trained."""
        self.leads.clear()

    def has(self, group: Mapping[str, Any]) -> bool:
        """Whether a parameter group gets slow momentum in this batch."""
        return any(group is each for each in self._groups)

    @torch.compiler.disable
    def begin_step(self, group: dict[str, Any], rate: Any, factor: float) -> Callable[[], None]:
        """Prepare a group's step at the user's `rate`, with B = `factor`; returns what to call after the step."""
        kept = self._follow_rate(group, rate)
        stepping = [each for each in group["params"] if each.grad is not None and each in self.leads]
        # torch has no `clone` for lists
        starts = [*torch._foreach_mul([each.data for each in stepping], 1.0)] if stepping else []
        return partial(self._end_step, stepping, starts, kept, factor)

    @torch.compiler.disable
    def _end_step(self, parameters: list[Tensor], starts: list[Tensor], kept: Any, factor: float) -> None:
        if not parameters:
            return
        weights, leads = [each.data for each in parameters], [self.leads[each] for each in parameters]
        if isinstance(kept, Tensor) or kept != 1:
            torch._foreach_mul_(leads, kept)
        torch._foreach_sub_(starts, weights)
        torch._foreach_sub_(leads, starts)
        starts.clear()  # this frees as much memory as the next line takes
        are_not_zero = torch._foreach_sign(weights)
        torch._foreach_abs_(are_not_zero)
        torch._foreach_mul_(leads, are_not_zero)
        torch._foreach_add_(weights, leads, alpha=(1 - 1 / factor) / self.steps)
        torch._foreach_mul_(leads, 1 - 1 / (factor * self.steps))

    def _follow_rate(self, group: dict[str, Any], rate: Any) -> Any:
        """Return the share of the leads to keep: when a schedule lowers the rate, the weights slow down at once."""
        place = [*map(id, self._groups)].index(id(group))
        before, self._rates[place] = self._rates.get(place, rate), rate
        if isinstance(rate, Tensor):  # reading it would wait for its device
            return torch.where(rate < before, rate / before, 1.0).reshape(()) * (rate != 0)
        return rate / before if rate < before else float(rate != 0)

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return the state on the CPU; `names` are those of the parameters."""
        leads = {names[parameter]: lead.to("cpu", copy=True) for parameter, lead in self.leads.items()}
        return {"leads": leads, "steps": self.steps, "rates": {place: float(x) for place, x in self._rates.items()}}

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Restore `state_dict`, for the parameters that still have their names: pruning renames them."""
        self.steps, self._rates = state["steps"], dict(state["rates"])
        self.leads.clear()
        self.leads.update(
            {parameters[name]: lead.clone() for name, lead in state["leads"].items() if name in parameters}
        )
