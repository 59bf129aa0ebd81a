"""Tracks which optimizers step, finds their copies of the weights, and scales their learning rates during a step.

torch calls `_before_step` and `_after_step` around the step of every optimizer of the process.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from lightning_decgan.gossip.optimizers import clipping
from lightning_decgan.gossip.optimizers.agreement import Agreement
from lightning_decgan.gossip.optimizers.damping import Damping
from lightning_decgan.gossip.optimizers.lr_scale import LearningRateScale, Setting
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.optimizers.own_clipping import OwnClipping
from lightning_decgan.gossip.optimizers.probe import held, is_dense, is_third_party, with_inner
from lightning_decgan.gossip.optimizers.profile import OptimizerProfile, profiles
from lightning_decgan.gossip.optimizers.rare_rows import RareRows
from lightning_decgan.gossip.optimizers.slow_momentum import SlowMomentum, suitable_groups
from lightning_decgan.gossip.optimizers.unsharded import GroupOfOne, default_group, sharding_error
from lightning_decgan.gossip.optimizers.weight_copies import CopyFinder, OverwriteDetector
from lightning_decgan.gossip.step import Step
from lightning_decgan.utils.look_ahead import register_look_ahead_hook

_WATCHED_STEP = 10  # in this step, optimizers in doubt are checked for overwriting their parameters
_STARTS_PROPORTIONAL = (
    "acts like SGD at first and like Adam later, so the factor on its learning rate makes early steps larger than under"
    " DDP. If the start is unstable, lengthen the warm-up, or set lr_scale=1"
)
_CLOSURES_DIFFER = (
    "LBFGS decides from each machine's own gradients how often it calls its closure, so a collective in the closure"
    " fails or pairs with the wrong call. Leave such collectives out, and set group_devices=False; or use DDP"
)


@dataclass
class _Update:
    """An optimizer step that is in progress.

    Attributes:
        optimizer: the optimizer that steps.
        is_prepared: whether the learning rates have been scaled yet.
        undo: callbacks that restore the optimizer's settings after the step.
        rates: the scaled learning rates that are set for this step, each with its ratio to the user's.
        stretched: the ids of the groups whose movement is scaled in place of their learning rate.
        adjustments: begin what changes the weights' move, once the gradients are final. Each returns its end.
    """

    optimizer: Optimizer
    is_prepared: bool = False
    undo: list[Callable[[], Any]] = field(default_factory=list)
    rates: list[tuple[Any, float]] = field(default_factory=list)
    stretched: list[int] = field(default_factory=list)
    adjustments: list[Callable[[], Callable[[], None]]] = field(default_factory=list)

    def enter(self, context: AbstractContextManager[Any]) -> None:
        """Stay in a context until this step ends."""
        context.__enter__()
        self.undo.append(partial(context.__exit__, None, None, None))

    def set(self, group: dict[str, Any], name: str, value: Any, factor: float) -> None:
        """Give a setting of a group a value for this step, which is `factor` times the user's."""
        self.undo.append(partial(_unscale, group, name, group[name], value, factor))
        group[name] = value.clone() if isinstance(value, Tensor) else value

    def stretch(self, group: dict[str, Any], factor: float) -> None:
        """Multiply what this step adds to a group's parameters. That takes a copy of them until the step ends."""
        self.stretched.append(id(group))
        trained = (parameter for parameter in group["params"] if parameter.grad is not None)
        self.undo += [partial(_stretch, parameter, parameter.detach().clone(), factor) for parameter in trained]

    def end(self) -> None:
        """Undo all that was changed for this step."""
        for undo in self.undo:
            undo()


def _stretch(parameter: Tensor, before: Tensor, factor: float) -> None:
    parameter.detach().lerp_(before, 1 - factor)


def _unscale(group: dict[str, Any], name: str, plain: Any, scaled: Any, factor: float) -> None:
    """Take the factor out of a setting after a step, and keep any change that the optimizer has made to it."""
    now = group[name]
    if isinstance(now, Tensor) and isinstance(plain, Tensor):  # schedulers and compiled steps refer to this tensor
        plain.detach().copy_(torch.where((now == scaled) | (now == plain), plain, now / factor))
        group[name] = plain
    elif now is scaled or now in (scaled, plain):
        group[name] = plain
    # A round number that follows an odd one was not computed from it, so it has no factor in it.
    elif now is not None and (_is_round(scaled) or not _is_round(now)):
        group[name] = now / factor


def _is_round(number: float) -> bool:
    return math.isclose(number, float(f"{number:.4g}"), rel_tol=1e-12)


def _run_first(hook: RemovableHandle) -> RemovableHandle:
    """Move a hook ahead of the program's, which have the last word on the weights."""
    hooks: Any = hook.hooks_dict_ref()
    hooks.move_to_end(hook.id, last=False)
    return hook


class Optimizers:
    """The optimizers that train a module: those that were given, and those that are seen to step.

    Args:
        module: the model.
        given: returns the optimizers that the user has declared.
        lr_scale, slow_momentum: the user's settings.
        damping: lowers the learning rates of sites that stay far apart.
        should_log: returns whether this worker should write the log messages.
        before_update: is called when an optimizer has its gradients, with the optimizer and whether it only looks
            ahead. It returns what to call after the step.
        before_clipping: is called with the parameters whose gradients are about to be clipped. It returns what to call
            afterwards.

    Attributes:
        given: the optimizers that the user has declared.
        found: other optimizers that have stepped and hold parameters of the module.
        copies: the tensors that get a parameter's increments too, by parameter: the leads of slow momentum, and then
            the optimizers' copies of the weights. A parameter's second copy is in a further mapping.
        slow_momentum: applies the factor of `scale` in the place of the learning rates, if the user has declared it.
        scale: provides the factor for the number of workers, which applies to learning rates but not to weight decay.
        momentum: sees each step, and predicts the next ones.
        step: what holds for the batch in progress, or held for the last one.
        is_training: whether a batch is in progress; optimizer steps outside a batch are ignored.
        stepped: the optimizers that have stepped since `begin_batch`.
    """

    def __init__(
        self,
        module: Module,
        given: Callable[[], Sequence[Optimizer]],
        lr_scale: Setting = 1.0,
        *,
        slow_momentum: bool | None = False,
        damping: Damping | None = None,
        should_log: Callable[[], bool] = lambda: False,
        before_update: Callable[[Optimizer, bool], list[Callable[[], None]]] = lambda optimizer, is_look_ahead: [],
        before_clipping: Callable[[Sequence[Tensor]], Callable[[], None]] = lambda parameters: lambda: None,
    ) -> None:
        self._module, self._given = module, given
        self._wants_slow_momentum = slow_momentum
        self._before_update = before_update
        self._before_clipping = before_clipping
        self.found: list[Optimizer] = []
        self.slow_momentum, self._rare_rows = SlowMomentum(), RareRows(module)
        self.copies: list[dict[Tensor, Tensor]] = [self.slow_momentum.leads]
        self.scale = LearningRateScale(
            lr_scale,
            optimizers=self.all,
            has_slow_momentum=self.slow_momentum.has,
            damping=damping or Damping(),
            should_log=should_log,
            declared_power=getattr(module, "gossip_lr_power", lambda optimizer: None),
        )
        self._agreements = defaultdict[int, Agreement](Agreement)  # by the optimizer's place in `all`
        self._own_clippings = defaultdict[int, OwnClipping](OwnClipping)  # likewise
        self._clipped_by_torch: set[Optimizer] = set()  # since their last step
        self.momentum = Momentum()
        self.step = Step()
        self.is_training = False
        self.stepped: set[Optimizer] = set()
        self._trains_module = WeakKeyDictionary[Optimizer, bool]()  # has an entry for each optimizer that has stepped
        self._used_rates = WeakKeyDictionary[Optimizer, list[tuple[Any, float]]]()  # each group's rate and its factor
        self._updates: list[_Update] = []  # the steps in progress, outermost first
        self._finders: dict[Optimizer, CopyFinder] = {}
        self._hooks = [
            register_optimizer_step_pre_hook(self._before_step),
            _run_first(register_optimizer_step_post_hook(self._after_step)),
            register_look_ahead_hook(self._looking_ahead),
        ]
        clipping.adapt_functions()
        clipping.runs.append(self)

    @property
    def given(self) -> Sequence[Optimizer]:
        """The optimizers that the user has declared, fetched each time because they may be replaced in training."""
        return self._given()

    def all(self) -> list[Optimizer]:
        """Return the optimizers that were given, followed by those that were found."""
        return [*self.given, *self.found]

    def begin_batch(self, step: Step) -> None:
        """Scale the optimizers' steps by `step` until `end_batch`, and choose the groups that get slow momentum."""
        self.step = step
        self.is_training = True
        self.stepped.clear()
        self.scale.begin_batch(step)
        if step.has_jumped:
            self.slow_momentum.forget()
        groups = []
        if self._wants_slow_momentum and step.workers > 1 and not self._has_weight_copies:
            groups = [group for each in self.all() for group in suitable_groups(each) if self.scale.is_chosen(each)]
        self.slow_momentum.begin_batch(groups, step.swap_steps)

    def end_batch(self) -> None:
        """Leave the optimizers' steps alone until the next `begin_batch`."""
        self.is_training = False

    def common_shares(self) -> list[float]:
        """Return what this worker has measured for `Step.common_shares`. A group uses its leader's."""
        return [round(self._agreements[place].common_share, 2) for place in range(len(self.all()))]

    @property
    def _has_weight_copies(self) -> bool:
        return len(self.copies) > 1

    def state_dict(self) -> dict[str, Any]:
        """Return what this object adds to the optimizers' own state, on the CPU."""
        names: dict[Tensor, str] = {parameter: name for name, parameter in self._module.named_parameters()}
        return {
            "slow_momentum": self.slow_momentum.state_dict(names),
            "rows": self._rare_rows.state_dict(names),
            "agreements": {place: each.state_dict() for place, each in self._agreements.items()},
            "own_clippings": {place: each.state_dict() for place, each in self._own_clippings.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`."""
        parameters = dict(self._module.named_parameters())
        self.slow_momentum.load_state_dict(state["slow_momentum"], parameters)
        self._rare_rows.load_state_dict(state["rows"], parameters)
        self._agreements.clear()
        for place, each in state.get("agreements", {}).items():  # the checkpoints of 0.11 have none
            self._agreements[place].load_state_dict(each)
        for place, each in state.get("own_clippings", {}).items():
            self._own_clippings[place].load_state_dict(each, held(self.all()[place : place + 1]))

    def close(self) -> None:
        """Remove the hooks, and restore the settings that a failed step has left changed."""
        for hook in self._hooks:
            hook.remove()
        for each in self._own_clippings.values():
            each.close()
        with suppress(ValueError):  # it may be closed twice
            clipping.runs.remove(self)
        while self._updates:  # a step has failed
            with suppress(RuntimeError):
                self._after_step(self._updates[-1].optimizer)
        self.slow_momentum.forget()

    def used_rates(self) -> dict[str, float]:
        """Return the learning rate of each group's last step, under names such as `lr-Adam` and `lr-Adam-1/pg2`.

        It has all factors in it: that for the number of workers, the sites' damping, and that for this worker's
        pace. Reading a rate that is on a GPU waits for the device.
        """
        rates, counts = {}, Counter[str]()
        for optimizer in (each for outer in self.all() for each in with_inner(outer)):
            is_wrapper = any(inner in self._used_rates for inner in with_inner(optimizer)[1:])
            if is_wrapper or optimizer not in self._used_rates:
                continue
            kind, used = type(optimizer).__name__, self._used_rates[optimizer]
            name = f"lr-{kind}-{counts[kind]}" if counts[kind] else f"lr-{kind}"
            counts[kind] += 1
            for number, (rate, factor) in enumerate(used, start=1):
                if rate is not None:
                    rates[f"{name}/pg{number}" if len(used) > 1 else name] = float(rate) * factor
        return rates

    def look_for_copies(self) -> None:
        """Find the copies of the weights that third-party optimizers keep, and refuse what gossip cannot reach.

        Call this after a batch and before increments are added, when each master weight equals its parameter.
        """
        optimizers = [each for each in self.all() if any(map(is_third_party, with_inner(each)))]
        self._finders = {each: self._finders.get(each) or CopyFinder(each, self._module) for each in optimizers}
        by_parameter: dict[Tensor, dict[int, Tensor]] = {}
        for optimizer, finder in self._finders.items():
            pairs = [(parameter, copy) for parameter, copy in finder.find() if copy.data_ptr() != parameter.data_ptr()]
            for parameter, copy in pairs:
                by_parameter.setdefault(parameter, {})[copy.data_ptr()] = copy
            if self.step.gets_increments:
                finder.check(has_copies=bool(pairs), has_stepped=optimizer in self._trains_module)
            self._warn_if_unreported(optimizer)
        self.copies[1:] = [{} for _ in range(max(map(len, by_parameter.values()), default=0))]
        for parameter, copies in by_parameter.items():
            for mapping, copy in zip(self.copies[1:], copies.values(), strict=False):
                mapping[parameter] = copy

    def _warn_if_unreported(self, optimizer: Optimizer) -> None:
        name = type(optimizer).__name__
        if not any(hasattr(type(each).step, "hooked") for each in with_inner(optimizer)):
            self.scale.log_once(
                f"the learning rate of {name} cannot be scaled, as torch does not report its steps: call"
                " Optimizer.__init__ in its constructor"
            )

    def _is_training_with(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer's step is a part of the training. If it trains the module undeclared, it is `found`."""
        if not self.is_training:
            return False
        if optimizer not in self._trains_module:
            module_parameters = {*self._module.parameters()}.intersection(held([optimizer]))
            self._trains_module[optimizer] = bool(module_parameters)
            if module_parameters.difference(held(self.all())):
                self.found.append(optimizer)
        # An undeclared optimizer of something else, such as a latent vector, is left alone.
        return self._trains_module[optimizer] or optimizer in self.given

    def limit_factor(self, parameters: Sequence[Tensor]) -> float:
        """Return the factor on the limit to which the gradients of these parameters are clipped."""
        # Under Fabric, a run may begin only with its first optimizer step. So no run scales the limit before that.
        if not self.is_training or not self.step.number:
            return 1.0
        clipped = {*parameters}
        owners = [each for each in self.all() if not clipped.isdisjoint(held([each]))]
        self._clipped_by_torch.update(owners)
        if (factor := self.scale.limit_factor(owners)) != 1:
            self.scale.log_limit_factor(owners[0], factor)
        return factor

    def before_clipping(self, parameters: Sequence[Tensor]) -> Callable[[], None]:
        """Prepare gradients that are about to be clipped, and return what to call afterwards."""
        return self._before_clipping(parameters)

    @contextmanager
    def _looking_ahead(self, optimizer: Optimizer) -> Iterator[None]:
        """Scale and correct an extragradient's look-ahead like its step. With less than half, a game can diverge."""
        update = _Update(optimizer)
        try:
            if self._is_training_with(optimizer):
                self._scale_rates(update)
                update.undo += self._before_update(optimizer, True)
            yield
        finally:
            update.end()

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """Scale the learning rates now, or return new arguments for `step` whose closure does so when it has run."""
        if not self._is_training_with(optimizer):
            return None
        update = _Update(optimizer)
        self._updates.append(update)
        self.stepped.add(optimizer)
        own_hooks = optimizer._optimizer_step_post_hooks  # torch runs these before the global ones
        if own_hooks and self._after_step not in own_hooks.values():
            self._hooks.append(_run_first(optimizer.register_step_post_hook(self._after_step)))
        is_closure_positional = len(args) > 1  # the first argument is the optimizer itself
        closure = args[1] if is_closure_positional else kwargs.get("closure")
        if not callable(closure):
            self._prepare(update)
            return None

        def then_prepare() -> Any:  # the closure runs user code, which should not see the scaled learning rates
            loss = closure()
            if not update.is_prepared:
                self._prepare(update)
            return loss

        if is_closure_positional:
            return (args[0], then_prepare, *args[2:]), kwargs
        return args, {**kwargs, "closure": then_prepare}

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._updates and self._updates[-1].optimizer is optimizer:
            self._updates.pop().end()

    def _prepare(self, update: _Update) -> None:
        """Prepare a step whose gradients are ready, and record in `update` how to undo that."""
        optimizer = update.optimizer
        update.is_prepared = True
        if isinstance(optimizer, torch.optim.LBFGS) and self.step.workers > 1:
            self.scale.log_once(_CLOSURES_DIFFER)
        self._turn_off_sharding(update)
        self._scale_rates(update)
        self.momentum.see_step(optimizer)
        with torch.autocast("cpu", enabled=False):  # it is on in a manual step, and refuses the other half precision
            after_update = self._before_update(optimizer, False)  # this gives a group's members the same gradients
            if not self._is_repeated(update):
                self._see_gradients(optimizer)
                update.undo += [begin() for begin in update.adjustments]
        update.undo += after_update
        if self.step.number == _WATCHED_STEP and optimizer in self._finders:
            self._watch_for_overwriting(update)

    def _is_repeated(self, update: _Update) -> bool:
        """Whether a step is inside another of the same optimizer: torch also reports a call of `super().step`."""
        return next(each for each in self._updates if each.optimizer is update.optimizer) is not update

    def _see_gradients(self, optimizer: Optimizer) -> None:
        """Measure the noise in an optimizer's final gradients, or loosen the program's own clipping of them."""
        known = self.all()
        is_clipped_by_torch = optimizer in self._clipped_by_torch
        self._clipped_by_torch.discard(optimizer)
        if self.step.workers == 1 or optimizer not in known:
            return
        place = known.index(optimizer)
        if self.scale.has_ceiling(optimizer):
            self._agreements[place].see_step(held([optimizer]))
        elif not is_clipped_by_torch and (factor := self.scale.limit_factor([optimizer])) != 1:
            self._own_clippings[place].before_step(held([optimizer]), factor)
        elif place in self._own_clippings:
            self._own_clippings.pop(place).close()

    def _scale_rates(self, update: _Update) -> None:
        """Multiply an optimizer's learning rates by their factors, until the step ends."""
        optimizer = update.optimizer
        groups = zip(optimizer.param_groups, profiles(optimizer), self.scale.factors(optimizer), strict=True)
        self._used_rates[optimizer] = [self._scale_group(update, *each) for each in groups]

    def _scale_group(
        self, update: _Update, group: dict[str, Any], profile: OptimizerProfile, full_scale: float
    ) -> tuple[Any, float]:
        """Apply a group's factors, and return the user's rate and all that it is multiplied by."""
        optimizer, rate = update.optimizer, group.get("lr")
        users_rate = rate.clone() if isinstance(rate, Tensor) else rate
        if full_scale != 1.0 and self.scale.is_chosen(optimizer) and not self._has_weight_copies:
            workers, shortfall = self.scale.counted_workers, self.scale.shortfall(optimizer, group)
            update.adjustments.append(
                partial(self._rare_rows.begin_step, group, profile, workers, shortfall, self.step.number)
            )
        if full_scale > 1.0:
            full_scale = min(full_scale, self.scale.ceiling(optimizer, group))
        scale, slow_scale = self.scale.risen(optimizer, full_scale), 1.0
        if self.slow_momentum.has(group):  # it takes effect slowly in any case, and cannot shorten a step
            scale, slow_scale = min(full_scale, 1.0), max(full_scale, 1.0)
            begin = partial(self.slow_momentum.begin_step, optimizer, group, users_rate, slow_scale)
            update.adjustments.append(begin)
        missing_factor = self._missing_factor(update, group, scale)
        if rate is not None and missing_factor != 1.0:
            if profile.starts_proportional and scale > 1:
                self.scale.log_once(f"{type(optimizer).__name__} {_STARTS_PROPORTIONAL}")
            # An optimizer that computes its next rate should see the user's. Its copies of the weights, and an
            # optimizer inside it, would not follow a stretched step.
            has_followers = self._has_weight_copies or profile.copy_names or with_inner(optimizer)[1:]
            if profile.changes_rate and not has_followers:
                update.stretch(group, missing_factor)
            else:
                update.set(group, "lr", rate * missing_factor, missing_factor)
                update.rates.append((group["lr"], self.step.pace_factor * scale))
        if rate is not None and profile.decay_names and (missing_factor, slow_scale) != (1.0, 1.0):
            # A rate that is a tensor belongs to a compiled step, which is compiled again for each new weight decay.
            divisor = 2 ** (round(8 * math.log2(full_scale)) / 8) if isinstance(rate, Tensor) else scale * slow_scale
            for name in filter(group.get, profile.decay_names):
                update.set(group, name, group[name] / divisor, 1 / divisor)
        return users_rate, missing_factor * slow_scale

    def _missing_factor(self, update: _Update, group: dict[str, Any], scale: float) -> float:
        """Return the factor that a group's rate still lacks. An outer optimizer may share the group, or its rate."""
        factor = self.step.pace_factor * scale
        outer_factors = {
            id(rate): factor for other in self._updates if other is not update for rate, factor in other.rates
        }
        outer_factor = outer_factors.get(id(group.get("lr")))
        is_scaled_already = outer_factor is not None and scale == 1.0
        is_stretched = any(id(group) in other.stretched for other in self._updates)
        return 1.0 if factor == 1.0 or is_scaled_already or is_stretched else factor / (outer_factor or 1.0)

    def _turn_off_sharding(self, update: _Update) -> None:
        name = type(update.optimizer).__name__
        sharding = {profile.sharding for profile in profiles(update.optimizer)}
        if "fixed" in sharding and self.step.workers > 1:
            raise sharding_error(name)
        if "optional" in sharding:
            self.scale.log_once(f"{name} shards its step under DDP; here each worker steps all parameters")
            update.enter(default_group(GroupOfOne(name)))

    def _watch_for_overwriting(self, update: _Update) -> None:
        """Watch a real step of an optimizer whose probe has not shown that it keeps increments."""
        if not any(each.failure or each.loses_increments for each in profiles(update.optimizer)):
            return
        trained = (tensor for tensor in held([update.optimizer]) if tensor.grad is not None and is_dense(tensor))
        without_copy = (tensor for tensor in trained if not any(tensor in copies for copies in self.copies[1:]))
        if (largest := max(without_copy, key=Tensor.numel, default=None)) is not None:
            update.enter(torch.compiler.set_stance("force_eager"))  # compiled code cannot be watched
            detector = OverwriteDetector(largest).__enter__()
            # It must not see the other callbacks read the parameter, and its error must not keep them from running.
            update.undo = [detector.stop, *update.undo, partial(detector.check, update.optimizer)]
