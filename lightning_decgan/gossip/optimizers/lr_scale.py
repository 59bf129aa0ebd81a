"""Scales learning rates so that the workers' mean moves as far in a step as a model under DDP does.

Adam divides its step by the size of the gradients. One worker's gradients are mostly noise, so the mean of N workers'
steps is about 1/√N of the step that DDP takes with the mean gradient. A factor of √N on each worker's step undoes that.
It is only for optimizers whose step does not grow with the gradient; `profile.py` finds out which.

At the start of a run the workers' gradients still agree, and √N would be too much. So the factor rises to it from 1.
Between sites whose weights stay far apart it falls again (`damping.py`).

A row of an embedding that only one worker trains would need N. Sparse gradients hint at such rows, and the log says so.

SGD needs no factor. But clipping cuts a worker's noisy gradients more than DDP's, so there the limit gets the factor.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any, Literal

from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.damping import Damping
from lightning_decgan.gossip.optimizers.probe import is_third_party, with_inner
from lightning_decgan.gossip.optimizers.profile import OptimizerProfile, profiles

_log = logging.getLogger("lightning_decgan")

Setting = float | Literal["auto"] | None
"""What a user may give as `lr_scale`."""

MOST_WORKERS = 16
"""Beyond this number the factor stops growing: nothing larger has been measured."""

RISING_STEPS = 100
"""The steps of a run in which the factor rises from 1 to √N."""

GROUP_KEY = "gossip_lr_scale"
"""A key in an optimizer's first parameter group, so that checkpoints and joining workers get it too.

Its value is `"rising"` at first and then `"auto"`, or 1 for an optimizer that has trained without the factor.
"""

_LOG_RATIO = 1.2  # the factor is logged again when it has grown or shrunk by this ratio
_RARE_ROWS = (
    "gets sparse gradients. A row that only one worker trains in a step moves less far than under DDP, because it is"
    " averaged with the other workers' unchanged rows. If most rows are that rare, set lr_scale (--lr-scale) to about"
    " the number of workers, counting slower ones in part. If the model has dense layers too, multiply only the rows'"
    " learning rate instead, by the square root of that number"
)
_DAMPED = (
    "the sites' weights stay far apart, so their learning rates are lowered until that ends. A number as lr_scale"
    " (--lr-scale) keeps them fixed"
)
_WHY_NOT = {
    "proportional": "its steps grow with the gradient",
    "own rate": "it chooses its own from one worker's gradients. That learning rate may rise later than under DDP",
    "no rate": "its steps do not follow lr. It may learn more slowly than under DDP: set lr, if it takes one",
}


class LearningRateScale:
    """Chooses the factor for each optimizer, and says in the log what it is.

    Args:
        setting: a number for all optimizers; `"auto"`: √N for those that need it; `None`: the same, but 1 for an
            optimizer whose state comes from a run without the factor.
        should_log: returns whether this worker should write the log messages.

    Attributes:
        workers: N, the samples that all workers train on in one step of the run, divided by the fastest worker's.
        steps: the steps that the run has done. Until it is set, the factor counts as risen.
        damping: lowers the factor √N. A number that the user has set stays as it is.
    """

    def __init__(self, setting: Setting, should_log: Callable[[], bool] = lambda: False) -> None:
        self._setting, self._should_log = setting, should_log
        self.workers, self.steps = 1.0, RISING_STEPS
        self.damping = Damping()
        self._logged_factors: dict[type, float] = {}  # the factor that was last logged for each optimizer class
        self._logged_lines: set[str] = set()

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

    def risen(self, optimizer: Optimizer, factor: float) -> float:
        """Return the value that one of an optimizer's `factors` has risen to in this step."""
        if isinstance(self._setting, int | float) or optimizer.param_groups[0].get(GROUP_KEY) != "rising":
            return factor
        return 1 + (factor - 1) * (self.steps + 1) / RISING_STEPS

    def describe(self) -> list[str]:
        """Return a few words on each factor that is in use."""
        if isinstance(self._setting, int | float):
            return [f"learning rates times {self._setting:g}"] if self._setting != 1 else []
        return [
            f"{kind.__name__} scaled by {factor:.2g}" for kind, factor in self._logged_factors.items() if factor != 1
        ]

    def log_once(self, line: str) -> None:
        """Log a line about an optimizer, as soon as there are other workers."""
        if self.workers > 1 and line not in self._logged_lines:
            self._logged_lines.add(line)
            if self._should_log():
                _log.warning("%s", line)

    def _factor(self, optimizer: Optimizer, group: dict[str, Any], profile: OptimizerProfile) -> float:
        root, name = self._root, type(optimizer).__name__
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
        if any(parameter.grad is not None and parameter.grad.is_sparse for parameter in group["params"]):
            self.log_once(f"{name} {_RARE_ROWS}")
        if not self._wants_factor(optimizer):
            advice = "to scale it, set lr_scale='auto', and undo any rise that you have made by hand"
            line = f"{name} has trained before without a factor on its learning rate, and goes on so: {advice}"
            return self._log_if_changed(optimizer, 1.0, line)
        self._log_if_changed(optimizer, root, f"the steps of {name} are scaled by {self._explain()}")
        if self.workers == 1:
            return 1.0
        self.damping.keep_in(optimizer)
        if self.damping.factor < 1 / _LOG_RATIO:
            self.log_once(_DAMPED)
        return root * self.damping.factor

    def limit_factor(self, optimizer: Optimizer) -> float:
        """Return the factor on the clipping threshold for an optimizer's gradients."""
        steps = {profile.step for each in with_inner(optimizer) for profile in profiles(each)}
        if isinstance(self._setting, int | float) or steps - {"unknown"} != {"proportional"}:
            return 1.0
        if not self._wants_factor(optimizer):
            return 1.0
        what = f"the limit for clipping the gradients of {type(optimizer).__name__}"
        return self._log_if_changed(optimizer, self._root, f"{what} is scaled by {self._explain()}")

    @property
    def _root(self) -> float:
        return math.sqrt(min(self.workers, MOST_WORKERS))

    def _explain(self) -> str:
        why = f"to move about as far as DDP, whose batch would be {self._root**2:.2g} times as large"
        return f"{self._root:.2g}, {why}; lr_scale=1 turns that off"

    def _wants_factor(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer has had the factor from its first step on, or the user wants it in any case."""
        group = optimizer.param_groups[0]
        if GROUP_KEY not in group:
            group[GROUP_KEY] = 1 if any(map(_has_stepped, optimizer.state.values())) else "rising"
        # The end of the rise is stored, because a plain loop that resumes may count its steps from zero again.
        has_risen = group[GROUP_KEY] == "rising" and self.steps >= RISING_STEPS
        if has_risen or (group[GROUP_KEY] == 1 and self._setting == "auto"):
            group[GROUP_KEY] = "auto"
        return group[GROUP_KEY] in ("rising", "auto")

    def _log_if_changed(self, optimizer: Optimizer, factor: float, line: str) -> float:
        """Log `line` if the factor differs clearly from the one that was last logged; returns `factor`."""
        logged = self._logged_factors.get(type(optimizer), math.inf)
        has_enough_workers = self.workers >= _LOG_RATIO**2  # with fewer, √N is too close to 1 to mention
        if has_enough_workers and not 1 / _LOG_RATIO < factor / logged < _LOG_RATIO:
            self._logged_factors[type(optimizer)] = factor
            if self._should_log():
                _log.log(logging.WARNING if factor == 1 else logging.INFO, "%s", line)
        return factor


def _has_stepped(state: Any) -> bool:
    """Whether a parameter's optimizer state has seen a step; Adagrad creates the state before the first step."""
    if isinstance(state, Tensor):
        return bool(state.any())
    if isinstance(state, dict) and all(isinstance(value, bool) for value in state.values()):
        return False  # flags from the constructor
    return bool(state) and (not isinstance(state, dict) or bool(state.get("step", 1)))
