"""Averages the gradients within a group (`peers/group.py`), as DDP does among all workers.

That happens at the end of each backward pass, so that clipping and a gradient scaler see the mean. The members first
tell each other which parameters the pass has reached. So no parameter has to be used, and any number of networks may
take turns. A gradient that the program has set by itself is averaged before it is clipped or its optimizer steps.

A member that has no data stands in for the others' passes and steps when it comes to its next meeting. `replicas.py`
then gives it their weights.

As under DDP, a module's gradients stay with each member while the program has turned its synchronization off.

If members that do train are at different passes or optimizers, nobody can tell which of their passes belong together.
Each then takes its own gradients back. For the rest of that step, they are averaged only when an optimizer needs them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_decgan.engine.gradient_means import Differences, Mean, follow
from lightning_decgan.engine.no_sync import SyncSwitches
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.tensors.device import bundles
from lightning_decgan.peers.group import Call, Group

_log = logging.getLogger("lightning_decgan")

_BACKWARD = "a backward pass"
_READING = "a use of the gradients"
_STEP = "a step of an optimizer"
_IN_ORDER = _BACKWARD, _READING, _STEP  # if members are at different ones of these, the first is served first
_DEVICE_NUMBERS = 1 << 25  # in a bundle of gradients on a GPU, whose differences are freed together

after_backward: Callable[[Callable[[], None]], None] = torch.autograd.Variable._execution_engine.queue_callback


class _Purpose(NamedTuple):
    """What a member needs averaged gradients for. An optimizer has the number of its first parameter, from 1."""

    what: str
    optimizer: int = 0


class _Request(NamedTuple):
    """What a member brings to a meeting about gradients. A set of parameters is a bit mask in hexadecimal.

    Attributes:
        parameters: the parameters whose gradients this member wants averaged.
        sparse: those among them whose gradients are sparse.
        optimizer: as in `_Purpose`.
        has_overflow: whether this member's gradients are not finite, and must not reach the others.
        value: what the leader passes to its followers.
    """

    parameters: str
    sparse: str
    optimizer: int
    has_overflow: bool
    value: Any


class Gradients:
    """Keeps the gradients of a module's parameters the same on all members of a group.

    Args:
        group: the group. While it has one member, this class does nothing.
        module: the model.
        is_training: returns whether a backward pass belongs to the training.

    Attributes:
        sync: says for which modules the program has turned the averaging off.
        missed_steps: the optimizer steps that other members have taken without this one, until `end_step`.
        are_together: whether all members take the step for which `complete` was last called.
    """

    def __init__(self, group: Group, module: Module, is_training: Callable[[], bool]) -> None:
        self._group = group
        self._module = module
        self._is_training = is_training
        self._hooks: list[RemovableHandle] = []
        self._bits: dict[Tensor, int] = {}  # a set of parameters travels as the sum of their bits
        self._reached = set[Tensor]()  # the parameters whose gradients backward passes have changed since their mean
        self._averaged: dict[Tensor, Mean] = {}  # the gradients that are means, until their step
        self._pass = -1  # autograd's number of the last backward pass that was seen
        self.sync = SyncSwitches(module)
        self._in_pass = set[Module]()  # the synchronized modules that the current backward pass has reached
        self._pairs_passes = True  # whether gradients are averaged at the end of each backward pass
        self._has_warned = False
        self.missed_steps = 0
        self.are_together = True
        group.stand_ins.append(self._serve)

    def watch_parameters(self) -> None:
        """Watch the module's present parameters. All members must call this at the same point of the program."""
        if self._group.size == 1:
            return
        parameters = [each for each in self._module.parameters() if each.is_floating_point() or each.is_complex()]
        if [*map(id, parameters)] == [*map(id, self._bits)]:
            return
        self.close()
        self._bits = {parameter: 1 << index for index, parameter in enumerate(parameters)}
        for parameter in parameters:
            if not parameter.is_leaf:
                continue
            was_trained = parameter.requires_grad  # a frozen network may be trained in its turn
            parameter.requires_grad_(True)
            self._hooks.append(parameter.register_hook(partial(self._before_gradient, parameter)))
            self._hooks.append(parameter.register_post_accumulate_grad_hook(self._see_gradient))
            parameter.requires_grad_(was_trained)

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        self._bits = {}
        self._averaged = {}

    def end_step(self) -> None:
        """Count a step of the group. All members must call this."""
        self.missed_steps = 0
        self._pairs_passes = True

    def complete(self, optimizer: Optimizer, is_step: bool, value: Any = None) -> Any:
        """Average those gradients of an optimizer that are not means yet.

        Args:
            optimizer: the optimizer.
            is_step: whether it steps next. Otherwise the program is about to read its gradients.
            value: a JSON value, which is returned on all members as the leader has given it; None if it is elsewhere.
        """
        self.are_together = self._group.size == 1 and not _is_capturing()
        if self._group.size == 1 or _is_capturing():
            return value
        parameters = held([optimizer])
        if not any(self.sync.is_synchronized(self.sync.owner(each)) or each in self._averaged for each in parameters):
            return None  # an inner step on this member's own gradients, as in meta-learning
        if not self._bits.keys() >= {*parameters}:
            self.watch_parameters()
        first = next((self._bits[each].bit_length() for each in parameters if each in self._bits), -1)
        own_gradients = partial(filter, self._is_own, parameters)
        if not is_step:
            return self._meet(_Purpose(_READING, first), own_gradients, value)
        value = self._meet(_Purpose(_STEP, first), own_gradients, value)
        for parameter in parameters:
            self._averaged.pop(parameter, None)
        return value

    def _is_own(self, parameter: Tensor) -> bool:
        """Whether a parameter has a gradient that may differ between the members."""
        return parameter.grad is not None and (parameter in self._reached or self._mean_in(parameter) is None)

    def _mean_in(self, parameter: Tensor) -> Mean | None:
        """Return the mean that a parameter's gradient holds, unless the program has replaced that gradient."""
        mean = self._averaged.get(parameter)
        return mean if mean and parameter.grad is not None and mean.reference() is parameter.grad else None

    @torch.compiler.disable
    def _before_gradient(self, parameter: Tensor, _: Tensor) -> None:
        mean = self._mean_in(parameter)
        if mean and not mean.differences.is_in_pass:
            mean.differences.begin_pass()
            after_backward(mean.differences.end_pass)

    @torch.compiler.disable
    def _see_gradient(self, parameter: Tensor) -> None:
        self._reached.add(parameter)
        module = self.sync.owner(parameter)
        if not self._is_training() or not self.sync.is_synchronized(module) or _is_capturing():
            return
        number = torch._C._current_graph_task_id()
        self._in_pass.add(module)
        if number != self._pass:
            self._pass = number
            after_backward(self._end_backward)

    def _end_backward(self) -> None:
        modules = self._in_pass
        self._in_pass = set()
        self.sync.see_backward(modules)
        if modules:
            self._meet(
                _Purpose(_BACKWARD), lambda: (each for each in self._reached if self.sync.owner(each) in modules)
            )

    def _meet(self, purpose: _Purpose, parameters: Callable[[], Iterable[Tensor]], value: Any = None) -> Any:
        """Meet the other members until it is this call's turn, and return the leader's value."""
        while True:
            with_gradient = [each for each in parameters() if each in self._bits and each.grad is not None]
            sparse = [each for each in with_gradient if each.grad is not None and each.grad.is_sparse]
            # A gradient scaler may have judged each member's own gradients by now. Those that it has found finite step.
            has_overflow = purpose.what == _READING and not self._pairs_passes and not _are_finite(with_gradient)
            request = _Request(self._mask(with_gradient), self._mask(sparse), purpose.optimizer, has_overflow, value)
            calls = self._group.meet(Call(purpose.what, request))
            paired_passes = self._pairs_passes
            self._serve(calls)
            if _due(calls) == purpose and paired_passes == self._pairs_passes:
                break
        self.are_together = all(_purpose(call) == purpose for call in calls)
        leaders_call = calls[0]
        if _purpose(leaders_call) != purpose:
            return None
        return _Request(*leaders_call.value).value

    def _mask(self, parameters: Iterable[Tensor]) -> str:
        return hex(sum(self._bits[parameter] for parameter in set(parameters)))

    def _union(self, masks: Iterable[str]) -> list[Tensor]:
        """Return the parameters that are in any of these masks, in the module's order."""
        bits = 0
        for mask in masks:
            bits |= int(mask, 16)
        return [parameter for parameter, bit in self._bits.items() if bit & bits]

    def _serve(self, calls: list[Call]) -> bool:
        """Average the gradients for the calls that are due, and return whether there were any."""
        due = _due(calls)
        if due is None:
            return False
        purposes = [_purpose(call) for call in calls]
        if self._pairs_passes and set(purposes) - {due, None}:
            self._stop_pairing_passes()
            return True  # the members' requests are outdated
        if due.what == _STEP and purposes[self._group.rank] != due:
            self.missed_steps += 1
        requests = [_Request(*call.value) for call in calls if _purpose(call) == due]
        parameters = self._union(request.parameters for request in requests)
        if parameters and (self._pairs_passes or due.what != _BACKWARD):
            sparse = set(self._union(request.sparse for request in requests))
            counts = [_counts_for(due, call) for call in calls]
            self._average(parameters, sparse, counts[self._group.rank], sum(counts))
        return True

    @torch.no_grad()
    def _stop_pairing_passes(self) -> None:
        """Take back this member's own gradients, because the means may mix unrelated passes."""
        self._pairs_passes = False
        means = {parameter: mean for parameter in self._averaged if (mean := self._mean_in(parameter))}
        follow(means.values())
        for parameter, mean in means.items():
            parameter.grad = mean.undo()
        self._averaged = {}
        if self._group.is_leader and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the workers of this machine make different backward passes, or step different optimizers. In such a"
                " step, an optimizer gets the mean of the gradients that its workers have computed themselves. For a"
                " pass that does not train, torch.autograd.grad or no_sync() is faster"
            )

    @torch.inference_mode(False)
    @torch.no_grad()
    def _average(self, parameters: list[Tensor], sparse: set[Tensor], counts: bool, divisor: int) -> None:
        """Average some parameters' gradients. A member that does not count keeps its own, which may be old."""
        gradients = []
        for parameter in parameters:
            if counts and parameter.grad is not None:
                gradients.append(parameter.grad.to_dense())
            else:
                gradients.append(torch.zeros_like(parameter))
        if not counts:
            self._group.average(gradients, counts, divisor)
            return
        earlier = [*map(self._mean_in, parameters)]
        follow(earlier)
        rows = zip(parameters, gradients, earlier, strict=True)
        parts = [[*zip(*part, strict=True)] for part in bundles(rows, itemgetter(1), device_numbers=_DEVICE_NUMBERS)]
        own = [Differences(its_gradients, its_earlier) for _, its_gradients, its_earlier in parts]
        self._group.average(gradients, counts, divisor)
        for (its_parameters, means, _), differences in zip(parts, own, strict=True):
            for parameter, mean in zip(its_parameters, means, strict=True):
                if mean is not parameter.grad:
                    parameter.grad = mean.to_sparse(1) if parameter in sparse else mean
            averaged = differences.subtract(means, [parameter.grad for parameter in its_parameters])
            self._averaged.update(zip(its_parameters, averaged, strict=True))
        self._reached.difference_update(parameters)


def _is_capturing() -> bool:
    """Whether a CUDA graph is being captured. An all-reduce in it could not be aborted (pytorch#115388)."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def _are_finite(parameters: list[Tensor]) -> bool:
    """Whether the gradients of these parameters are finite."""
    return all(each.grad is None or each.grad.to_dense().isfinite().all() for each in parameters)


def _counts_for(due: _Purpose, call: Call) -> bool:
    """Whether a member's gradients are a part of the mean that is due."""
    if call.what not in _IN_ORDER:
        return False
    request = _Request(*call.value)
    return request.optimizer == due.optimizer and not request.has_overflow


def _purpose(call: Call) -> _Purpose | None:
    """Return what a member needs its gradients for; None if it needs none."""
    if call.what not in _IN_ORDER:
        return None
    return _Purpose(call.what, _Request(*call.value).optimizer)


def _due(calls: list[Call]) -> _Purpose | None:
    """Return the purpose that is served now; None if no member needs gradients."""
    purposes = filter(None, map(_purpose, calls))
    return min(purposes, key=lambda purpose: (_IN_ORDER.index(purpose.what), purpose.optimizer), default=None)
