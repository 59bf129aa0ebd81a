"""Scales learning rates so that the workers' mean moves as far in a step as a model under DDP does.

Adam divides its step by the size of the gradients. One worker's gradients are mostly noise, so the mean of N workers'
steps is about 1/√N of the step that DDP takes with the mean gradient. A factor of √N on each worker's step undoes that.
It is only for optimizers whose step does not grow with the gradient; `profile.py` finds out which.

But the factor also enlarges the noise that carries the workers apart, and any program may be a game, which suffers from
that most. So the default is the fourth root of N, and no more than the gradients' noise calls for (`agreement.py`). The
user may declare the full factor, at best as slow momentum, which leaves the noise alone (`slow_momentum.py`). Between
sites, several optimizers get none: the correction for different data lags behind a GAN that moves faster.

At the start of a run the workers' gradients still agree, so the factor rises from 1. Between sites whose weights stay
far apart it falls again (`damping.py`).

SGD needs no factor. But clipping cuts a worker's noisy gradients more than DDP's, so there the limit gets the factor.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, Literal

from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.agreement import ddp_factor
from lightning_decgan.gossip.optimizers.damping import Damping
from lightning_decgan.gossip.optimizers.probe import held, is_third_party, with_inner
from lightning_decgan.gossip.optimizers.profile import OptimizerProfile, profiles
from lightning_decgan.gossip.optimizers.slow_momentum import suitable_groups
from lightning_decgan.gossip.step import Step
from lightning_decgan.utils.checks import check_number

_log = logging.getLogger("lightning_decgan")

Factor = float | Literal["auto"]
Setting = Factor | list[Factor] | tuple[Factor, ...] | None
"""What a user may give as `lr_scale`: a factor for all optimizers, one for each, or None for the default."""

FULL_POWER, DEFAULT_POWER = 0.5, 0.25
"""The powers of N for `"auto"` or slow momentum, and by default."""

MOST_WORKERS = 16
"""Beyond this number the factor stops growing: nothing larger has been measured."""

RISING_STEPS = 100
"""The steps of a run in which the factor rises from 1."""

GROUP_KEY = "gossip_lr_scale"
"""A key in an optimizer's first parameter group, so that checkpoints and joining workers get it too.

Its value is `"rising"` at first and then `"auto"`, or 1 for an optimizer that has trained without the factor.
"""

DEFAULT_KEY = "gossip_lr_default"
"""A key beside it, which is true if the optimizer has begun with the default factor, and has never had `"auto"`.

Its value is then `DEFAULT_POWER`. Release 0.11, whose default for a program's only optimizer was √N, has written True.
"""

_LOG_RATIO = 1.2  # the factor is logged again when it has grown or shrunk by this ratio
_DAMPED = (
    "the sites' weights stay far apart, so their learning rates are lowered until that ends. A number as lr_scale"
    " (--lr-scale) keeps them fixed"
)
_WHY_NOT = {
    "proportional": "its steps grow with the gradient",
    "own rate": "it chooses its own from one worker's gradients. That learning rate may rise later than under DDP",
    "hidden decay": "it shrinks the weights, and no setting of its groups says by how much. Name that weight_decay",
    "no rate": "its steps do not follow lr. It may learn more slowly than under DDP: set lr, if it takes one",
}


def check_setting(setting: Any) -> Factor | tuple[Factor, ...] | None:
    """Return `lr_scale` with a tuple in the place of any list; raises a ValueError or TypeError if it is not valid."""

    def checked(factor: Any) -> Factor:
        if isinstance(factor, str) and factor != "auto":
            raise ValueError(
                f"lr_scale must be None, 'auto', a positive number or a list with one of the last two for each"
                f" optimizer, found {setting!r}"
            )
        return "auto" if isinstance(factor, str) else check_number("lr_scale", factor, "(0, inf)")

    if isinstance(setting, Sequence) and not isinstance(setting, str):
        return tuple(map(checked, setting or [""]))
    return None if setting is None else checked(setting)


class LearningRateScale:
    """Chooses the factor for each optimizer, and says in the log what it is.

    Args:
        setting: the user's `lr_scale`. A number stays as it is. `"auto"` is √N for an optimizer that needs it. With
            `None` an optimizer keeps the factor that it has trained with, and a new one gets the default.
        optimizers: returns the program's optimizers that are known so far, in their order.
        has_slow_momentum: returns whether a parameter group gets slow momentum.
        damping: lowers every factor that is not a number of the user's.
        should_log: returns whether this worker should write the log messages.
        declared_power: returns the module's choice of the power of N for an optimizer, if it has one.
    """

    def __init__(
        self,
        setting: Setting,
        *,
        optimizers: Callable[[], Sequence[Optimizer]],
        has_slow_momentum: Callable[[dict[str, Any]], bool],
        damping: Damping,
        should_log: Callable[[], bool],
        declared_power: Callable[[Optimizer], float | None],
    ) -> None:
        self._setting = check_setting(setting)
        self._optimizers = optimizers
        self._has_slow_momentum = has_slow_momentum
        self._damping = damping
        self._should_log = should_log
        self._declared_power = declared_power
        self._step = Step()
        self._logged_factors: dict[str, float] = {}  # the factor that was last logged for each optimizer
        self._logged_lines: set[str] = set()

    def begin_batch(self, step: Step) -> None:
        """Choose the factors for this step from now on."""
        self._step = step

    def factors(self, optimizer: Optimizer) -> list[float]:
        """Return the full factor for each group, for the step that an optimizer is about to take."""
        if isinstance(self._setting, int | float):
            return [float(self._setting)] * len(optimizer.param_groups)
        # An optimizer inside this one gets the factor when it steps.
        inner_groups = (group for inner in with_inner(optimizer)[1:] for group in inner.param_groups)
        passed_on = {parameter for group in inner_groups for parameter in group["params"]}
        return [
            1.0 if passed_on.issuperset(group["params"]) else self._factor(optimizer, group, profile)
            for group, profile in zip(optimizer.param_groups, profiles(optimizer), strict=True)
        ]

    def is_chosen(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer's factor follows the number of workers, and is not a number of the user's."""
        return self._setting_for(optimizer) in (None, "auto") and self._wants_factor(optimizer)

    def has_ceiling(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer has the default factor, so that the noise of its gradients has to be measured."""
        if not self.is_chosen(optimizer) or "normalized" not in _kinds_of_steps([optimizer]):
            return False
        return any(self._is_default(optimizer, group) for group in optimizer.param_groups)

    def ceiling(self, optimizer: Optimizer, group: dict[str, Any]) -> float:
        """Return the most that a group's factor may be in this step. Only the default has such a ceiling."""
        shares = self._step.common_shares
        if not self._is_default(optimizer, group) or (place := self._place(optimizer)) >= len(shares):
            return math.inf
        return ddp_factor(shares[place], self.counted_workers)

    def _is_default(self, optimizer: Optimizer, group: dict[str, Any]) -> bool:
        return self.is_chosen(optimizer) and self._power(optimizer, group) == DEFAULT_POWER

    def shortfall(self, optimizer: Optimizer, group: dict[str, Any]) -> float:
        """Return √N divided by the factor that has been chosen for a group."""
        factor = min(self.counted_workers ** self._power(optimizer, group), self.ceiling(optimizer, group))
        return float(self.counted_workers**FULL_POWER / factor)

    def risen(self, optimizer: Optimizer, factor: float) -> float:
        """Return the value that one of an optimizer's `factors` has risen to in this step."""
        if optimizer.param_groups[0].get(GROUP_KEY) != "rising" or not self.is_chosen(optimizer):
            return factor
        return 1 + (factor - 1) * (self._step.number + 1) / RISING_STEPS

    def check_count(self, count: int) -> None:
        """Raise a ValueError if the user has given a factor for each optimizer, but not for `count` of them."""
        if isinstance(self._setting, tuple) and len(self._setting) != count:
            raise ValueError(
                f"lr_scale must have one factor for each of the {count} optimizers, found {[*self._setting]}"
            )

    def describe(self) -> list[str]:
        """Return a few words on each factor that is in use."""
        if isinstance(self._setting, int | float):
            return [f"learning rates times {self._setting:g}"] if self._setting != 1 else []
        return [f"{name} scaled by {factor:.2g}" for name, factor in self._logged_factors.items() if factor != 1]

    def log_once(self, line: str, level: int = logging.WARNING) -> None:
        """Log a line about an optimizer, as soon as there are other workers."""
        if self._step.workers > 1 and line not in self._logged_lines:
            self._logged_lines.add(line)
            if self._should_log():
                _log.log(level, "%s", line)

    def _place(self, optimizer: Optimizer) -> int:
        """Return an optimizer's place among the program's, or that of the first that shares a parameter with it."""
        known = self._optimizers()
        if optimizer in known:
            return known.index(optimizer)
        own = {*held([optimizer])}
        return next((place for place, other in enumerate(known) if not own.isdisjoint(held([other]))), 0)

    def _setting_for(self, optimizer: Optimizer) -> Factor | None:
        if not isinstance(self._setting, tuple):
            return self._setting
        if (place := self._place(optimizer)) >= len(self._setting):
            self.check_count(len(self._optimizers()))
        return self._setting[place]

    def _name(self, optimizer: Optimizer) -> str:
        place = f" (optimizer {self._place(optimizer)})" if len(self._optimizers()) > 1 else ""
        return type(optimizer).__name__ + place

    def _factor(self, optimizer: Optimizer, group: dict[str, Any], profile: OptimizerProfile) -> float:
        name = type(optimizer).__name__
        if isinstance(number := self._setting_for(optimizer), int | float):
            self._logged_factors[self._name(optimizer)] = number
            return number
        if profile.step == "unknown":
            self.log_once(
                f"{name} could not be tried on a dummy parameter ({profile.failure}), so its learning rate is not"
                " scaled: if it divides its steps by the size of the gradients, as Adam does, set lr_scale to the"
                " square root of the number of workers, and divide a decoupled weight decay by that"
            )
        elif profile.failure:
            self.log_once(
                f"{name} could not be tried on a dummy parameter ({profile.failure}), so it is treated like its"
                " base class; lr_scale sets another factor on its learning rate"
            )
        elif profile.step in _WHY_NOT and is_third_party(optimizer):
            self.log_once(f"the learning rate of {name} is not scaled, as {_WHY_NOT[profile.step]}")
        if profile.step != "normalized":
            return 1.0
        if not self._wants_factor(optimizer):
            advice = "to scale it, set lr_scale='auto', and undo any rise that you have made by hand"
            line = f"{name} has trained before without a factor on its learning rate, and goes on so: {advice}"
            return self._log_if_changed(optimizer, 1.0, line)
        power = self._power(optimizer, group)
        factor = self.counted_workers**power
        if factor > 1 and self._has_changed(optimizer, factor) and self._is_highest(optimizer, power):
            self._log_if_changed(optimizer, factor, self._explain(optimizer, power))
        if self._step.workers == 1:
            return 1.0
        self._damping.see_step(optimizer, is_unscaled=power == 0)
        if self._damping.factor < 1 / _LOG_RATIO:
            self.log_once(_DAMPED)
        return factor * self._damping.factor

    def _power(self, optimizer: Optimizer, group: dict[str, Any]) -> float:
        """Return the power of N that is the factor on a group's normalized steps."""
        if not optimizer.param_groups[0].get(DEFAULT_KEY) or self._has_slow_momentum(group):
            return FULL_POWER
        if len(self._optimizers()) <= 1:
            # A resumed run keeps the factor that it has had on its own steps. Slow momentum has to be declared.
            has_had_full = optimizer.param_groups[0][DEFAULT_KEY] is True and not suitable_groups(optimizer)
            return FULL_POWER if has_had_full else DEFAULT_POWER
        if self._step.has_sites:
            return 0.0
        declared = self._declared_power(optimizer)
        return DEFAULT_POWER if declared is None else declared

    def _is_highest(self, optimizer: Optimizer, power: float) -> bool:
        """Whether no group of an optimizer has a higher power. The log names only the highest factor."""
        return all(self._power(optimizer, group) <= power for group in optimizer.param_groups)

    def _explain(self, optimizer: Optimizer, power: float) -> str:
        """Return the line that tells an optimizer's factor, and what the user could gain by a declaration."""
        workers = self.counted_workers
        line = (
            f"the steps of {self._name(optimizer)} are scaled by {workers**power:.2g}, as DDP's batch would be"
            f" {workers:.2g} times as large"
        )
        if power != DEFAULT_POWER:
            return f"{line}; lr_scale=1 turns that off"
        if suitable_groups(optimizer):
            word, gain = "slow_momentum=True (--slow-momentum)", "a long run on a slow network then learns sooner"
        else:
            word, gain = "lr_scale='auto' (--lr-scale auto)", "that helps if your learning rate is low"
        return f"{line}. If your training is not adversarial, {word} makes that {workers**FULL_POWER:.2g}: {gain}"

    def limit_factor(self, owners: Sequence[Optimizer]) -> float:
        """Return the factor on the limit to which the gradients of some optimizers are clipped together."""
        if _kinds_of_steps(owners) - {"unknown"} != {"proportional"} or not all(map(self.is_chosen, owners)):
            return 1.0
        return float(self.counted_workers**FULL_POWER)

    def log_limit_factor(self, optimizer: Optimizer, factor: float) -> None:
        """Tell the `limit_factor` that is in use, if it has changed."""
        line = (
            f"the limit for clipping the gradients of {self._name(optimizer)} is scaled by {factor:.2g}, as DDP's batch"
            f" would be {self.counted_workers:.2g} times as large; lr_scale=1 turns that off"
        )
        self._log_if_changed(optimizer, factor, line)

    @property
    def counted_workers(self) -> float:
        """N, as far as the factor follows it."""
        return min(self._step.workers, MOST_WORKERS)

    def _wants_factor(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer has had the factor from its first step on, or the user wants it in any case."""
        group = optimizer.param_groups[0]
        if GROUP_KEY not in group:
            group[GROUP_KEY] = 1 if any(map(_has_stepped, optimizer.state.values())) else "rising"
            group[DEFAULT_KEY] = DEFAULT_POWER
        if self._setting is not None:
            group[DEFAULT_KEY] = False
        # The end of the rise is stored, because a plain loop that resumes may count its steps from zero again.
        has_risen = group[GROUP_KEY] == "rising" and self._step.number >= RISING_STEPS
        if has_risen or (group[GROUP_KEY] == 1 and self._setting is not None):
            group[GROUP_KEY] = "auto"
        return group[GROUP_KEY] in ("rising", "auto")

    def _has_changed(self, optimizer: Optimizer, factor: float) -> bool:
        """Whether a factor differs clearly from the one that was last logged."""
        logged = self._logged_factors.get(self._name(optimizer), math.inf)
        has_enough_workers = self._step.workers >= _LOG_RATIO**2  # with fewer, √N is too close to 1 to mention
        return has_enough_workers and not 1 / _LOG_RATIO < factor / logged < _LOG_RATIO

    def _log_if_changed(self, optimizer: Optimizer, factor: float, line: str) -> float:
        """Log `line` if the factor has changed; returns `factor`."""
        if self._has_changed(optimizer, factor):
            self._logged_factors[self._name(optimizer)] = factor
            if self._should_log():
                _log.log(logging.WARNING if factor == 1 else logging.INFO, "%s", line)
        return factor


def _kinds_of_steps(optimizers: Sequence[Optimizer]) -> set[str]:
    return {profile.step for outer in optimizers for each in with_inner(outer) for profile in profiles(each)}


def _has_stepped(state: Any) -> bool:
    """Whether a parameter's optimizer state has seen a step; Adagrad creates the state before the first step."""
    if isinstance(state, Tensor):
        return bool(state.any())
    if isinstance(state, dict) and all(isinstance(value, bool) for value in state.values()):
        return False  # flags from the constructor
    return bool(state) and (not isinstance(state, dict) or bool(state.get("step", 1)))
