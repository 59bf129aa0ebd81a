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
no lead. So a step takes three passes over the weights: it copies them, looks for zeros, and does the rest in torch's
fused SGD.

Two players chase each other with any such delay, so this ruins a game. One optimizer can hold both players, and nothing
that a worker measures tells that reliably: a game among a few weights hides in the noise of the others. So the user has
to declare it. It is also only for an optimizer whose own momentum shows that a delay does no harm.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain, compress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.probe import is_third_party, with_inner
from lightning_decgan.gossip.optimizers.profile import OptimizerProfile, profiles
from lightning_decgan.gossip.tensors.device import bundles
from lightning_decgan.gossip.tensors.padded import padded_size, padded_views

type Tensors = list[Tensor] | tuple[Tensor, ...]

LEAST_STEPS = 25.0
"""T, unless gossip is so slow that a link swaps each weight more rarely. Its increments would then swing ever wider."""

_LEAST_MOMENTUM = 0.8  # GANs use 0.5 or less
_STEPS_FALL = 0.25  # T falls by at most this much in a step, so that a long lead is not paid out in a rush
_DEVICE_NUMBERS = 1 << 26  # in a bundle on a GPU; a device needs a boolean for each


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


class _Bundle:
    """The leads of some parameters of one group, in one flat tensor. All have the same device and dtype.

    Args:
        parameters: the parameters.
        scratch: booleans that all bundles on the device share.
    """

    def __init__(self, parameters: list[Tensor], scratch: Tensor) -> None:
        self.parameters = parameters
        self._flat = torch.zeros(padded_size(parameters), dtype=parameters[0].dtype, device=scratch.device)
        self.leads = padded_views(self._flat, parameters)
        self._is_kept = scratch[: len(self._flat)]
        self._masks = padded_views(self._is_kept, parameters)

    def begin_step(self) -> Callable[..., None]:
        """Copy the weights that have a gradient, and return `_end_step` for them."""
        is_stepping = [parameter.grad is not None for parameter in self.parameters]
        weights = [*compress(self.parameters, is_stepping)]
        starts = torch._foreach_mul(weights, 1.0) if weights else ()  # torch has no `clone` for lists
        return partial(self._end_step, is_stepping, starts)

    def _end_step(
        self, is_stepping: list[bool], starts: Tensors, kept: Any, share: float, decay: float, may_prune: bool
    ) -> None:
        """Do `v = kept * v + x - start`, `x += share * v` and `v *= decay`."""
        if not starts:
            return
        leads = [*compress(self.leads, is_stepping)]
        originals = [parameter.data for parameter in compress(self.parameters, is_stepping)]
        weights, starts = _laid_out_like(leads, originals), _laid_out_like(leads, starts)
        # Within the fused operation the two factors cost no pass. But they round differently there, and seeded runs on
        # a CPU keep their bits. It also takes only positive numbers.
        is_cpu = self._flat.is_cpu
        if isinstance(kept, Tensor) or not kept or (is_cpu and kept != 1):
            torch._foreach_mul_(leads, kept)
            kept = 1.0
        fused_decay = 1.0 if is_cpu else decay
        self._clear_at_zeros(weights, starts, [*compress(self._masks, is_stepping)], may_prune)
        # With these settings, SGD's "gradient" is `start - x`, and its momentum buffer is the lead.
        torch._fused_sgd_(
            weights,
            starts,
            leads,
            weight_decay=-1.0,
            momentum=kept * fused_decay,
            dampening=1 + fused_decay,
            lr=-share / fused_decay,
            nesterov=False,
            maximize=False,
            is_first_step=False,
        )
        if fused_decay != decay:
            torch._foreach_mul_(leads, decay)
        for original, weight in zip(originals, weights, strict=True):
            if weight is not original:
                original.copy_(weight)

    def _clear_at_zeros(self, weights: Tensors, starts: Tensors, masks: list[Tensor], may_prune: bool) -> None:
        """Take the lead and the last move from each weight that is zero; `may_prune` if the step can set zeros."""
        is_cpu = self._flat.is_cpu
        self._is_kept.fill_(True)
        torch._foreach_copy_(masks, weights)
        if is_cpu and self._is_kept.numpy().all():  # there is none; asking a GPU would wait for it
            return
        self._flat.mul_(self._is_kept.view(torch.uint8))
        # torch's optimizers move a weight onto zero only by chance, and a GPU is spared these passes for that.
        if is_cpu or may_prune:
            are_not_zero = torch._foreach_sign(weights)
            torch._foreach_abs_(are_not_zero)
            torch._foreach_mul_(starts, are_not_zero)


def _laid_out_like(leads: Tensors, tensors: Tensors) -> list[Tensor]:
    """Replace each tensor that does not lie in memory as its lead does, such as a slice with gaps, by a copy that does.

    A fused operation goes through the memory in its order, whatever the strides are.
    """
    return [
        each if each.stride() == lead.stride() and each.nbytes == lead.nbytes else torch.empty_like(lead).copy_(each)
        for lead, each in zip(leads, tensors, strict=True)
    ]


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
        self._bundles: list[list[_Bundle]] = []  # likewise
        self._made_for: list[Any] | None = None  # describes the parameters of these bundles

    def begin_batch(self, groups: list[dict[str, Any]], swap_steps: float) -> None:
        """Keep a lead for each trained parameter of these groups, and no other.

        Args:
            groups: the groups that get slow momentum in this batch.
            swap_steps: the steps in which a link swaps each weight once.
        """
        self._groups = groups
        self.steps = max(LEAST_STEPS, swap_steps, self.steps - _STEPS_FALL)
        trained = [[parameter for parameter in group["params"] if parameter.requires_grad] for group in groups]
        described = [[(id(it), it.shape, it.stride(), it.dtype, it.device) for it in group] for group in trained]
        if described != self._made_for:
            self._made_for = described
            self._make_bundles(trained)

    @torch.no_grad()
    def _make_bundles(self, groups: list[list[Tensor]]) -> None:
        """Make new leads for the parameters of these groups, with the values of those that they have had."""
        divided = [bundles(group, lambda parameter: parameter, device_numbers=_DEVICE_NUMBERS) for group in groups]
        sizes = defaultdict[torch.device, int](int)
        for parameters in chain(*divided):
            sizes[parameters[0].device] = max(sizes[parameters[0].device], padded_size(parameters))
        scratch = {device: torch.empty(size, dtype=torch.bool, device=device) for device, size in sizes.items()}
        earlier = dict(self.leads)
        self.leads.clear()
        self._bundles = [[] for _ in groups]
        for made, its_parameters in zip(self._bundles, divided, strict=True):
            for parameters in its_parameters:
                made.append(_Bundle(parameters, scratch[parameters[0].device]))
                for parameter, lead in zip(parameters, made[-1].leads, strict=True):
                    self.leads[parameter] = lead
                    if (old := earlier.pop(parameter, None)) is not None and old.shape == lead.shape:
                        lead.copy_(old.to(lead.dtype))

    def forget(self) -> None:
        """Drop the leads, because the weights have been replaced and not trained."""
        self.leads.clear()
        self._bundles, self._made_for = [[] for _ in self._groups], None

    def has(self, group: Mapping[str, Any]) -> bool:
        """Whether a parameter group gets slow momentum in this batch."""
        return any(group is each for each in self._groups)

    @torch.compiler.disable
    @torch.no_grad()
    def begin_step(self, optimizer: Optimizer, group: dict[str, Any], rate: Any, factor: float) -> Callable[[], None]:
        """Prepare a group's step at the user's `rate`, with B = `factor`; returns what to call after the step."""
        place = [*map(id, self._groups)].index(id(group))
        kept = self._follow_rate(place, rate)
        share, decay = (1 - 1 / factor) / self.steps, 1 - 1 / (factor * self.steps)
        ends = [bundle.begin_step() for bundle in self._bundles[place]]
        return partial(self._end_step, ends, kept, share, decay, is_third_party(optimizer))

    @torch.compiler.disable
    def _end_step(self, ends: list[Callable[..., None]], *settings: Any) -> None:
        while ends:  # each frees its copy of the weights
            ends.pop()(*settings)

    def _follow_rate(self, place: int, rate: Any) -> Any:
        """Return the share of the leads to keep: when a schedule lowers the rate, the weights slow down at once."""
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
        self.forget()
        self.leads.update(
            {parameters[name]: lead.clone() for name, lead in state["leads"].items() if name in parameters}
        )
