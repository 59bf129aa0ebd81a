"""Says what an optimizer does, and what the entries of its state mean.

A table answers for the most common classes of torch. Of any other optimizer, a copy trains a tiny parameter on made-up
gradients. Two runs that differ in one thing answer each question: larger gradients, a larger learning rate, weight
decay, or an increment like those of gossip. Weights, gradients and rates are fixed, so all workers get the same result.

An optimizer's step may do anything, so all but torch's and this package's are tried in a process of their own.
"""

from __future__ import annotations

import copy
import inspect
import io
import math
import random
import sys
import threading
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import product
from types import FunctionType
from typing import Any, Literal, NamedTuple, get_args
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer, RMSprop

from lightning_decgan.gossip.optimizers.isolation import run_isolated
from lightning_decgan.gossip.optimizers.probe import (
    DECAY_NAMES,
    SIZE,
    Keeps,
    Probe,
    is_installed,
    is_step_wrapper,
    is_third_party,
    resembles,
    with_inner,
)
from lightning_decgan.gossip.optimizers.unsharded import CollectiveCalled, GroupOfOne, ListeningGroup, default_group
from lightning_decgan.gossip.tensors.device import CPU
from lightning_decgan.utils.random_state import restored_random_state
from lightning_decgan.utils.temporary import changed

_STEPS = 24  # only the second half of a run counts: RAdam, for example, begins as SGD
_MANY_STEPS = 160  # for second moments that start at 1 and not at 0
_RATE = 0.004
_GRADIENT = 0.02  # far above the usual epsilons; the weights are about 1
_LARGER = 4.0  # gradients that are so much larger still have a norm below 1, where some optimizers clip
_DECAY = 0.02  # if this is added to the gradient, neither of the two drowns the other
_LEAST_SHRINKING = 1e-6  # less than this may be rounding
_INCREMENT = 0.05
_LEAST_KEPT = 0.8  # of an increment
_SMALL_EPSILON = 1e-4  # the table holds up to here; with an epsilon like the gradients, Adam acts like SGD

FIRST_MOMENTS = ("exp_avg", "previous_update")
"""The entries of a state that average the last gradients or updates, if the profile `has_known_moments`."""

SECOND_MOMENTS = ("exp_avg_sq", "max_exp_avg_sq")
"""Those that average the squared gradients over many steps."""

DIVISORS = {"exp_avg_sq": 0.5, "square_avg": 0.5, "sum": 0.5, "exp_inf": 1.0}
"""The entries by which optimizers of any package divide a step, each with the power that gives the divisor."""

StepKind = Literal["normalized", "proportional", "own rate", "no rate", "hidden decay", "unknown"]


@dataclass(frozen=True)
class OptimizerProfile:
    """What an optimizer does to the parameters of one group.

    Attributes:
        step: `"proportional"` to the gradient as with SGD, `"normalized"` as with Adam, `"own rate"` if the
            optimizer chooses the size of its steps, as Prodigy does, or `"no rate"` if they hardly depend on `lr`.
            It is `"hidden decay"` if normalized steps shrink the weights, and no setting of the group says by how much.
        decay_names: the settings by which, times `lr`, a normalized step shrinks the weights, as AdamW's does.
        state_names: the entries of a parameter's state.
        copy_names: those of them that hold weights to which the optimizer returns, so that they need increments too.
        kept: the share of an increment that is left some steps later, if those entries get it too.
        restores_weights: whether a step that has its gradients returns to weights that it has saved before, as SAM's
            does. That drops what has been added in between.
        sharding: `"optional"` if the optimizer divides its step among the ranks but also works alone, and `"fixed"`
            if it does not work alone.
        failure: why the optimizer could not be tried. The other attributes are then those of a base class, if any.
        starts_proportional: whether normalized steps are proportional at first, as when second moments start at 1.
        changes_rate: whether its steps leave another `lr` in the group than they have found there.
        is_sparse: whether it takes only sparse gradients.
        is_adam: whether its update is exactly Adam's. Others, such as LAMB, take much smaller steps from such a state.
        has_known_moments: whether `FIRST_MOMENTS` and `SECOND_MOMENTS` in its state are what their names say.
    """

    step: StepKind = "unknown"
    decay_names: frozenset[str] = frozenset()
    state_names: frozenset[str] = frozenset()
    copy_names: frozenset[str] = frozenset()
    kept: float = 1.0
    restores_weights: bool = False
    sharding: Literal["none", "optional", "fixed"] = "none"
    failure: str = ""
    starts_proportional: bool = False
    changes_rate: bool = False
    is_sparse: bool = False
    is_adam: bool = False
    has_known_moments: bool = False

    @property
    def loses_increments(self) -> bool:
        """Whether the optimizer takes back a clear part of what gossip adds."""
        return self.kept < _LEAST_KEPT


_ADAM = OptimizerProfile("normalized", state_names=frozenset({"step", "exp_avg", *SECOND_MOMENTS}))
_RMSPROP_STATE = frozenset({"step", "square_avg", "momentum_buffer", "grad_avg"})
_TABLE: dict[type, OptimizerProfile] = {  # by exact class, as a subclass may take any step
    SGD: OptimizerProfile("proportional", state_names=frozenset({"momentum_buffer"})),
    Adam: _ADAM,
    AdamW: replace(_ADAM, decay_names=frozenset(DECAY_NAMES)),
    RMSprop: OptimizerProfile("normalized", state_names=_RMSPROP_STATE),
}
# The results of trials. A model may have hundreds of groups that differ only in their rates.
_by_settings: dict[tuple[Any, ...], OptimizerProfile] = {}
_one_trial = threading.RLock()  # a trial replaces some of torch's globals
_by_optimizer = WeakKeyDictionary[Optimizer, list[OptimizerProfile]]()


def profiles(optimizer: Optimizer) -> list[OptimizerProfile]:
    """Return what an optimizer does to each of its groups. Only the first call takes time."""
    if len(_by_optimizer.get(optimizer, ())) != len(optimizer.param_groups):
        _by_optimizer[optimizer] = [
            torch.compiler.disable(_look_up)(optimizer, each) for each in optimizer.param_groups
        ]
    return _by_optimizer.get(optimizer, [])


def is_known(optimizer: Optimizer) -> bool:
    """Whether an optimizer is torch's or this package's. Others may keep master weights, or state in their groups."""
    return type(optimizer).__module__.startswith(("torch.optim.", "lightning_decgan."))


def adam_moments(state: Mapping[str, Any], group: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
    """Return the first moment in Adam's state of a parameter, and the second moment by whose root it is divided."""
    return state["exp_avg"], state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"]


def _look_up(optimizer: Optimizer, group: Mapping[str, Any]) -> OptimizerProfile:
    if not group["params"]:
        return OptimizerProfile()
    kind = type(optimizer)
    if kind in _TABLE and group.get("eps", 0.0) <= _SMALL_EPSILON:
        found = _TABLE[AdamW if kind is Adam and group.get("decoupled_weight_decay") else kind]
    else:
        found = _try(optimizer, group)
    is_adam = kind in (Adam, AdamW)
    return replace(found, is_adam=is_adam, has_known_moments=is_adam or kind.__module__.startswith("lightning_decgan."))


def _try(optimizer: Optimizer, group: Mapping[str, Any]) -> OptimizerProfile:
    """Return the result of a trial, which runs once for all optimizers of the same class and settings."""
    parameter = max(group["params"], key=Tensor.numel)
    parts = [
        (type(each), _settings(vars(each)), _settings(getattr(each, "defaults", {}))) for each in with_inner(optimizer)
    ]
    key = (
        *parts,
        _settings(group),
        group.get("lr") is None,
        any(map(group.get, DECAY_NAMES)),
        parameter.ndim,
        dist.is_available() and dist.is_initialized(),
    )
    if key not in _by_settings:
        with _one_trial:
            _by_settings[key] = _judge_safely(optimizer, parameter)
    return _by_settings[key]


def _judge_safely(optimizer: Optimizer, parameter: Tensor) -> OptimizerProfile:
    """Try an optimizer where its step cannot change the program."""
    if hasattr(optimizer, "consolidate_state_dict"):  # ZeRO: its constructor has divided the parameters
        return OptimizerProfile(sharding="fixed")
    if not any(map(is_third_party, with_inner(optimizer))):
        return _judge(optimizer, parameter, CPU)
    needs_this_process = not parameter.is_cpu  # if a trial on the CPU fails, a kernel may need its GPU
    try:
        found = _judge_in_a_fork(optimizer, parameter)
    except ChildProcessError as error:
        listed = (_TABLE[cls] for cls in type(optimizer).__mro__ if cls in _TABLE)
        found, needs_this_process = replace(next(listed, OptimizerProfile()), failure=str(error)), True
    if found.failure and needs_this_process and is_installed(optimizer):  # a library knows nothing of the program
        found = _judge(optimizer, parameter, parameter.device)
    if found.sharding == "optional" and any(isinstance(each, dist.ProcessGroup) for each in vars(optimizer).values()):
        return replace(found, sharding="fixed")
    return found


def _judge_in_a_fork(optimizer: Optimizer, parameter: Tensor) -> OptimizerProfile:
    if not parameter.is_cpu:  # a fork cannot read a GPU's memory, so it gets a copy on the CPU
        weights = torch.ones(_dummy_shape(parameter), device=CPU)
        try:
            probe = Probe(optimizer, parameter, weights, "group and state")
        except (RuntimeError, TypeError) as error:  # the state may hold tensors of any class
            raise ChildProcessError(f"it cannot be copied to the CPU: {error!s:.100}") from error
        optimizer, parameter = probe.optimizer, probe.weight
    return run_isolated(partial(_judge, optimizer, parameter, CPU))


def _dummy_shape(parameter: Tensor) -> tuple[int, ...]:
    return (SIZE,) if parameter.ndim < 2 else (4, SIZE // 4, *[1] * (parameter.ndim - 2))


def _settings(values: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the values that may change what a trial finds."""
    ignored = ("lr", "initial_lr", "lr_scale", "name", *DECAY_NAMES)
    settings: dict[str, Any] = {}
    for name, value in values.items():
        if name in ignored or is_step_wrapper(name, value):
            continue
        if isinstance(value, int | float | str | Enum | FunctionType):
            settings[name] = value
        elif isinstance(value, Sequence) and all(isinstance(each, int | float) for each in value):  # such as betas
            settings[name] = tuple(value)
    return tuple(settings.items())


@contextmanager
def _without_traces(device: torch.device) -> Iterator[None]:
    """Keep a trial from using up the program's random numbers, calling its global hooks, compiling and printing."""
    with (
        restored_random_state(device),
        torch.device("cpu"),  # an optimizer may make its counters on the default device
        torch.compiler.set_stance("force_eager"),
        torch.autocast("cuda" if device.type == "cuda" else "cpu", enabled=False),
        warnings.catch_warnings(action="ignore"),
        redirect_stdout(io.StringIO()),
        changed(sys.modules["torch.optim.optimizer"], _global_optimizer_pre_hooks={}, _global_optimizer_post_hooks={}),
    ):
        yield


def _judge(optimizer: Optimizer, parameter: Tensor, device: torch.device) -> OptimizerProfile:
    with _without_traces(device):
        return _judge_among_workers(optimizer, parameter, device)


def _judge_among_workers(optimizer: Optimizer, parameter: Tensor, device: torch.device) -> OptimizerProfile:
    """Try an optimizer as if there were two workers, and again as the only worker if it shards its step."""
    try:
        with default_group(ListeningGroup()):
            return _first_that_works(optimizer, parameter, device)
    except CollectiveCalled as collective:
        if not collective.spreads_weights:
            as_base = OptimizerProfile()
            with suppress(CollectiveCalled), default_group(ListeningGroup()):
                as_base = _first_that_works(optimizer, parameter, device, first_class=1)
            return replace(as_base, failure="its step calls a collective")
    with default_group(GroupOfOne(type(optimizer).__name__)):
        alone = _first_that_works(optimizer, parameter, device)
    return replace(alone, sharding="fixed" if alone.failure else "optional")


def _first_that_works(
    optimizer: Optimizer, parameter: Tensor, device: torch.device, first_class: int = 0
) -> OptimizerProfile:
    """Try the ways to run a probe. If the optimizer's own step fails in all, try those of its base classes."""
    classes = [cls for cls in type(optimizer).__mro__ if "step" in vars(cls) and cls is not Optimizer]
    failure = ""
    for cls, is_sparse, keeps in product(classes[first_class:], (False, True), get_args(Keeps)):
        try:
            found = _Trial(optimizer, parameter, device, vars(cls)["step"], is_sparse, keeps).judge()
            return found if cls is classes[0] else replace(found, failure=failure)
        except Exception as error:  # the step is anybody's code
            failure = failure or f"{type(error).__name__}: {error!s:.100}"
    return OptimizerProfile(failure=failure)


class _Run(NamedTuple):
    """A probe after its steps, and how its weights have moved in the second half of them."""

    probe: Probe
    move: Tensor
    has_changed_rate: bool

    @property
    def distance(self) -> float:
        return float(self.move.norm())


@dataclass
class _Trial:
    """Runs of probes that all begin with the same weights and get the same gradients."""

    optimizer: Optimizer
    parameter: Tensor
    device: torch.device
    step: Callable[..., Any]
    is_sparse: bool
    keeps: Keeps

    def __post_init__(self) -> None:
        shape = _dummy_shape(self.parameter)
        noise = torch.from_numpy(np.random.default_rng(0).standard_normal((_MANY_STEPS + 2, *shape), np.float32))
        noise = noise.to(self.device)
        self._start, self._increment = noise[0], _INCREMENT * noise[1]
        # AdamP decays less where gradients are orthogonal to the weights, so these are far from that.
        self._gradients = _GRADIENT * (self._start.sign() + 0.7 * noise[2:])
        self._row_dimension = int(len(shape) > 1)
        self._rate, self._steps = _RATE, _STEPS
        self._takes_closure = not {"closure", "kwargs"}.isdisjoint(inspect.signature(self.step).parameters)
        self._calls_closure = False
        self._due: set[Tensor] = set()  # the tensors that are about to get the increment

    def judge(self) -> OptimizerProfile:
        plain = self._run()
        if plain.distance < 0.1 * _RATE:  # a long warm-up, or an optimizer that expects a rate of 1
            self._rate = 0.5
            plain = self._run()
        elif plain.distance > 0.5:  # the weights should stay near their start
            self._rate *= 0.25 / plain.distance
            plain = self._run()
        if not plain.distance:
            raise ValueError("its steps change nothing")
        step = self._kind_of_step(plain)
        if step == "own rate":  # these gradients never turn round, so at a high rate its steps explode
            self._rate = _RATE
            plain = self._run()
        state, weight = plain.probe.state(), plain.probe.weight
        copies = {name: value for name, value in state if resembles(value, weight) or resembles(value, self._start)}
        kept = self._kept(plain, ())
        if copies and kept < 0.98:
            kept = self._kept(plain, copies)
        elif step == "own rate":  # it only measures how far it has come
            copies = {}
        else:  # A moving average needs no increments. An untouched copy may be used later, as by a slow Lookahead.
            copies = {name: value for name, value in copies.items() if value.equal(self._start)}
        restores_weights = self._kept(plain, copies, is_early=True) < _LEAST_KEPT <= kept
        decay_names = frozenset[str]()
        if step == "normalized":
            step, decay_names = self._find_decays()
        is_late = step == "normalized" and self._steps == _MANY_STEPS  # the short runs have looked proportional
        found = OptimizerProfile(step, decay_names, frozenset(dict(state)), frozenset(copies), kept)
        return replace(
            found,
            starts_proportional=is_late,
            changes_rate=plain.has_changed_rate,
            is_sparse=self.is_sparse,
            restores_weights=restores_weights,
        )

    def _kind_of_step(self, plain: _Run) -> StepKind:
        """Fit `step ~ gradient^a * rate^b`. To move as under DDP, N workers need `√N^((1 - a) / b)` times the rate."""
        b = math.log2(self._run(rate=2.0).distance / plain.distance)
        if not 0.3 < b < 1.5:
            return "own rate" if b > 1 else "no rate"
        a = math.log(self._run(gradient=_LARGER).distance / plain.distance, _LARGER)
        if (1 - a) / b < 0.5:
            small, large = (self._run(gradient=factor, steps=_MANY_STEPS).distance for factor in (1.0, _LARGER))
            a = math.log(large / small, _LARGER)
            self._steps = _MANY_STEPS
        return "proportional" if (1 - a) / b < 0.5 else "normalized"

    def _find_decays(self) -> tuple[StepKind, frozenset[str]]:
        """Return the kind of a normalized step, and the settings of its decoupled decay, whatever their names are."""
        names = frozenset(DECAY_NAMES if self._is_decay_decoupled() else ())
        group = next(each for each in self.optimizer.param_groups if any(self.parameter is it for it in each["params"]))
        others = {name: value for name, value in group.items() if type(value) is float and value}
        others = {name: value for name, value in others.items() if name not in ("lr", *DECAY_NAMES)}
        plain = self._shrinking(others)
        if plain < _LEAST_SHRINKING or not _is_decoupled(partial(self._shrinking, others), plain):
            return "normalized", names
        # A factor on the rate needs settings by whose division the decay is divided too.
        own = {name for name, value in others.items() if self._shrinking(others | {name: value / 2}) < 0.9 * plain}
        halved = self._shrinking(others | {name: others[name] / 2 for name in own})
        if 0.45 * plain < halved < 0.55 * plain:
            return "normalized", names | own
        return "hidden decay", frozenset()

    def _shrinking(self, settings: Mapping[str, float], rate: float = 1.0, gradient: float = 1.0) -> float:
        """Return by which share the weights shrink, although the decay under the usual names is off.

        Two runs get the same gradients and opposite weights. The halves of each row are opposite too, and have the same
        gradients. So both runs see the same norms and inner products, and only a decay makes their moves differ.
        """
        half = self._start.chunk(2, self._row_dimension)[0]
        start = torch.cat([half, -half], self._row_dimension)
        gradients = self._gradients.chunk(2, self._row_dimension + 1)[0]
        mirrored = copy.copy(self)
        mirrored._gradients = torch.cat([gradients, gradients], self._row_dimension + 1)
        moves = []
        for mirrored._start in (start, -start):
            moves.append(mirrored._run(rate, gradient, steps=self._steps, settings=settings).move)
        return float(((moves[1] - moves[0]) * start).sum() / (2 * start.square().sum()))

    def _is_decay_decoupled(self) -> bool:
        """Whether a weight decay under one of the usual names is decoupled."""

        def effect(rate: float, gradient: float) -> float:
            without, with_decay = (self._run(rate, gradient, decay, self._steps).move for decay in (0.0, _DECAY))
            return float((with_decay - without).abs().median())

        return _is_decoupled(effect, effect(1.0, 1.0))

    def _kept(self, plain: _Run, copy_names: Collection[str], is_early: bool = False) -> float:
        left = self._run(incremented=copy_names, is_early=is_early).move - plain.move
        return float((left * self._increment).sum() / self._increment.square().sum())

    def _run(
        self,
        rate: float = 1.0,
        gradient: float = 1.0,
        decay: float = 0.0,
        steps: int = _STEPS,
        incremented: Collection[str] | None = None,
        is_early: bool = False,
        settings: Mapping[str, float] | None = None,
    ) -> _Run:
        """Train a new probe.

        Args:
            rate: a factor on the learning rate.
            gradient: a factor on the gradients.
            decay: the weight decay.
            steps: the length of the run.
            incremented: if given, the weights and these entries of the state get an increment halfway.
            is_early: whether they get it within the next step, as soon as that has its gradients.
            settings: further values for the group.
        """
        _seed(self.device)
        probe = Probe(self.optimizer, self.parameter, self._start, self.keeps)
        probe.set("lr", rate * self._rate)
        probe.set_decay(decay)
        probe.update(settings or {})
        rates_before = _rates(probe.optimizer)
        if callable(getattr(probe.optimizer, "train", None)):  # schedule-free optimizers have modes
            probe.optimizer.train()
        for values in self._gradients[: steps // 2]:
            self._take_step(probe, gradient * values)
        halfway = probe.weight.detach().clone()
        if incremented is not None:
            self._due = {probe.weight, *(value for name, value in probe.state() if name in incremented)}
            if not is_early:
                self._add_increment()
        for values in self._gradients[steps // 2 : steps]:
            self._take_step(probe, gradient * values)
        if not probe.weight.isfinite().all():
            raise FloatingPointError("its steps are not finite")
        return _Run(probe, probe.weight.detach() - halfway, _rates(probe.optimizer) != rates_before)

    def _take_step(self, probe: Probe, gradient: Tensor) -> None:
        def set_gradient() -> None:
            probe.weight.grad = gradient.to_sparse(1) if self.is_sparse else gradient.clone()

        def closure() -> Tensor:
            self._calls_closure = True
            set_gradient()
            self._add_increment()
            return gradient.new_ones(())

        set_gradient()
        if hasattr(probe.optimizer, "extrapolate"):  # the first half of an extragradient step
            probe.optimizer.extrapolate()
        if not self._calls_closure:
            self._add_increment()
        self.step(probe.optimizer, **({"closure": closure} if self._takes_closure else {}))

    def _add_increment(self) -> None:
        while self._due:
            self._due.pop().detach().add_(self._increment)


def _is_decoupled(effect: Callable[[float, float], float], plain: float) -> bool:
    """Whether a decay's effect grows with the rate, and does not depend on the size of the gradients.

    `effect` takes factors on the rate and on the gradients, and `plain` is its result without them.
    """
    return 0.8 * plain < effect(1.0, _LARGER) < 1.25 * plain and effect(2.0, 1.0) > 1.5 * plain


def _rates(optimizer: Optimizer) -> list[float]:
    return [float(group.get("lr") or 0.0) for group in optimizer.param_groups]


def _seed(device: torch.device) -> None:
    """Give all runs the same random numbers, for optimizers that add noise or round at random."""
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    if device.type == "cuda":
        torch.cuda.default_generators[device.index].manual_seed(0)
