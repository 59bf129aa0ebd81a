"""Averages the gradients within a group (`peers/group.py`), as DDP does among all workers.

That happens at the end of each backward pass, so that clipping and a gradient scaler see the mean. The members first
tell each other which parameters the pass has reached. So no parameter has to be used, and any number of networks may
take turns. A gradient that the program has set by itself is averaged before it is clipped or its optimizer steps.

A member that has no data stands in for the others' passes and steps when it comes to its next meeting. `replicas.py`
then gives it their weights.

If members that do train are at different passes or optimizers, nobody can tell which of their passes belong together.
From then on they keep their own gradients until an optimizer needs them, which is always right.
"""

from __future__ import annotations

import functools
import logging
import operator
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_decgan.gossip.optimizers.optimizers import held
from lightning_decgan.peers.group import Call, Group

_log = logging.getLogger("lightning_decgan")

# If members are at different ones of these, the first is served first.
_BACKWARD, _READING, _STEP = _IN_ORDER = "a backward pass", "a use of the gradients", "a step of an optimizer"

after_backward: Callable[[Callable[[], None]], None] = torch.autograd.Variable._execution_engine.queue_callback


class Gradients:
    """Keeps the gradients of a module's parameters the same on all members of a group.

    Args:
        group: the group. While it has one member, this class does nothing.
        module: the model.
        is_training: returns whether a backward pass belongs to the training.

    Attributes:
        missed_steps: the optimizer steps that other members have taken without this one. The caller resets it.
    """

    def __init__(self, group: Group, module: Module, is_training: Callable[[], bool]) -> None:
        self._group, self._module, self._is_training = group, module, is_training
        self._hooks: dict[Tensor, RemovableHandle] = {}
        self._bits: dict[Tensor, int] = {}  # a set of parameters travels as the sum of their bits
        self._reached = set[Tensor]()  # the parameters whose gradients backward passes have changed since their mean
        self._averaged: dict[Tensor, weakref.ref[Tensor]] = {}  # the gradients that are means, until their step
        self._pass = -1  # autograd's number of the last backward pass that was seen
        self._is_accumulating = False
        self._pairs_passes = True
        self.missed_steps = 0
        group.stand_ins.append(self._serve)

    def follow_parameters(self) -> None:
        """Watch the module's present parameters. All members must call this at the same point of the program."""
        if self._group.size == 1:
            return
        parameters = [each for each in self._module.parameters() if each.is_floating_point() or each.is_complex()]
        if [*map(id, parameters)] == [*map(id, self._bits)]:
            return
        self.close()
        self._bits = {parameter: 1 << index for index, parameter in enumerate(parameters)}
        for parameter in filter(operator.attrgetter("is_leaf"), parameters):
            was_trained = parameter.requires_grad  # a frozen network may be trained in its turn
            self._hooks[parameter] = parameter.requires_grad_().register_post_accumulate_grad_hook(self._see_gradient)
            parameter.requires_grad_(was_trained)

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        while self._hooks:
            self._hooks.popitem()[1].remove()
        self._bits = {}

    @contextmanager
    def accumulating(self, is_enabled: bool = True) -> Iterator[None]:
        """Within the block, leave the gradients of backward passes to a later one, as DDP's `no_sync` does."""
        before, self._is_accumulating = self._is_accumulating, is_enabled
        try:
            yield
        finally:
            self._is_accumulating = before

    def complete(self, optimizer: Optimizer, is_step: bool, value: Any = None) -> Any:
        """Average those gradients of an optimizer that are not means yet.

        Args:
            optimizer: the optimizer.
            is_step: whether it steps next. Otherwise the program is about to read its gradients.
            value: a JSON value, which is returned on all members as the leader has given it; None if it is elsewhere.
        """
        if self._group.size == 1:
            return value
        parameters = held([optimizer])
        if not self._bits.keys() >= {*parameters}:
            self.follow_parameters()
        first = next((self._bits[each].bit_length() for each in parameters if each in self._bits), -1)
        value = self._meet(_STEP if is_step else _READING, lambda: filter(self._is_own, parameters), first, value)
        for parameter in parameters if is_step else ():
            self._averaged.pop(parameter, None)
        return value

    def _is_own(self, parameter: Tensor) -> bool:
        """Whether a parameter has a gradient that may differ between the members."""
        is_mean = parameter in self._averaged and self._averaged[parameter]() is parameter.grad
        return parameter.grad is not None and (parameter in self._reached or not is_mean)

    @torch.compiler.disable
    def _see_gradient(self, parameter: Tensor) -> None:
        self._reached.add(parameter)
        if (number := torch._C._current_graph_task_id()) != self._pass:
            self._pass = number
            if self._pairs_passes and self._is_training() and not self._is_accumulating:
                after_backward(self._end_backward)

    def _end_backward(self) -> None:
        if self._reached:
            self._meet(_BACKWARD, lambda: self._reached)

    def _meet(
        self, what: str, parameters: Callable[[], Iterable[Tensor]], optimizer: int = 0, value: Any = None
    ) -> Any:
        """Meet the other members until it is this call's turn, and return the leader's value."""
        while True:
            with_gradient = [each for each in parameters() if each in self._bits and each.grad is not None]
            sparse = (each for each in with_gradient if each.grad is not None and each.grad.is_sparse)
            calls = self._group.meet(Call(what, [self._mask(with_gradient), self._mask(sparse), optimizer, value]))
            self._serve(calls)
            if (own := (what, optimizer)) == _due(calls):
                return calls[0].value[-1] if _purpose(calls[0]) == own else None

    def _mask(self, parameters: Iterable[Tensor]) -> str:
        return f"{functools.reduce(operator.or_, map(self._bits.__getitem__, parameters), 0):x}"

    def _serve(self, calls: list[Call]) -> bool:
        """Average the gradients for the calls that are due, and return whether there were any."""
        if (due := _due(calls)) is None:
            return False
        purposes = [*map(_purpose, calls)]
        if self._pairs_passes and {*purposes} - {due, None}:
            self._stop_pairing_passes()
        what, optimizer = due
        if what == _STEP and purposes[self._group.rank] != due:
            self.missed_steps += 1
        served = [call.value for call in calls if _purpose(call) == due]
        dense, sparse = (functools.reduce(operator.or_, (int(each[at], 16) for each in served)) for at in (0, 1))
        if dense and (self._pairs_passes or what != _BACKWARD):
            parameters = {parameter: bool(bit & sparse) for parameter, bit in self._bits.items() if bit & dense}
            count = [purpose is not None and purpose[1] == optimizer for purpose in purposes]
            self._average(parameters, count[self._group.rank], sum(count))
        return True

    @torch.no_grad()
    def _stop_pairing_passes(self) -> None:
        """Drop the means of this step, which may mix unrelated passes, and average no later pass at its end."""
        self._pairs_passes = False
        for parameter, mean in self._averaged.items():
            if parameter.grad is not None and mean() is parameter.grad:
                parameter.grad.zero_()
        self._averaged = {}
        if self._group.is_leader:
            _log.warning(
                "the workers of this machine make different backward passes, or step different optimizers. So this"
                " step's gradients are dropped, and from now on they are averaged only when an optimizer steps. A"
                " gradient scaler and torch's own clipping then see each worker's own gradients"
            )

    @torch.inference_mode(False)
    @torch.no_grad()
    def _average(self, are_sparse: dict[Tensor, bool], counts: bool, divisor: int) -> None:
        """Average some parameters' gradients. A member that does not count keeps its own, which may be old."""
        own = (parameter.grad if counts else None for parameter in are_sparse)
        pairs = zip(are_sparse, own, strict=True)
        gradients = [torch.zeros_like(parameter) if each is None else each.to_dense() for parameter, each in pairs]
        self._group.average(gradients, counts, divisor)
        for (parameter, is_sparse), gradient in zip(are_sparse.items(), gradients, strict=True) if counts else ():
            if gradient is not parameter.grad:
                parameter.grad = gradient.to_sparse(1) if is_sparse else gradient
            self._averaged[parameter] = weakref.ref(parameter.grad)
            self._reached.discard(parameter)


def _purpose(call: Call) -> tuple[str, int] | None:
    """Return what a member needs its gradients for, with the number of the optimizer; None if it needs none."""
    return (call.what, call.value[2]) if call.what in _IN_ORDER else None


def _due(calls: list[Call]) -> tuple[str, int] | None:
    """Return the purpose that is served now; None if no member needs gradients."""
    purposes = filter(None, map(_purpose, calls))
    return min(purposes, key=lambda purpose: (_IN_ORDER.index(purpose[0]), purpose[1]), default=None)
