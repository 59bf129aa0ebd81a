"""Lets a backward pass see the weights of its forward pass, although gossip has changed them in between.

A front end that sees only the optimizers' steps cannot know where a batch ends. It may gossip after a discriminator's
step, while the generator's backward pass is still to come. So a network with such a pending pass has its weights copied
before the exchange, and holds that copy for the duration of the pass.

If a pass has not been seen, autograd notices the change of its weights and raises its error about in-place operations.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from functools import cache, cached_property
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.parallel.distributed import _find_tensors
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.probe import held

_pending = WeakSet["_Pass"]()  # only the graph of a pass keeps it alive


class _Pass:
    """A forward pass whose backward pass may still come."""

    def __init__(self, network: Module) -> None:
        self._network = network
        self._task = -1  # autograd's number of the last backward pass

    @cached_property
    def weights(self) -> dict[Tensor, Tensor | None]:
        """The parameters that have not stepped since, each with its values of that time if gossip has changed them."""
        return dict.fromkeys(self._network.parameters())

    def before_backward(self, _: Any) -> None:
        """Give the network the weights of the forward pass, until the backward pass ends."""
        if self._task == (task := torch._C._current_graph_task_id()):  # another output has come first
            return
        self._task = task
        weights = vars(self).get("weights", {})  # most passes end before anything has asked for them
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            _pending.discard(self)
            self.weights = {}
        swapped = [(each.data, old, each.data.clone()) for each, old in weights.items() if old is not None]
        if not swapped:
            return
        for weight, old, _ in swapped:
            weight.copy_(old)

        def after_backward() -> None:
            for weight, old, new in swapped:
                weight.sub_(old).add_(new)  # a hook may have stepped during the pass

        torch.autograd.Variable._execution_engine.queue_callback(after_backward)


@torch.compiler.disable
def see_forward(network: Module, output: Any) -> None:
    """Note a forward pass of a network."""
    if nodes := {tensor.grad_fn for tensor in _find_tensors(output) if tensor.grad_fn is not None}:
        _pending.add(seen := _Pass(network))
        for node in nodes:
            node.register_prehook(seen.before_backward)


def see_step(optimizer: Optimizer) -> None:
    """Note an optimizer's step. As under DDP, no earlier forward pass can use its parameters any more."""
    for seen in [*_pending]:
        for parameter in held([optimizer]):
            seen.weights.pop(parameter, None)
        if not seen.weights:
            _pending.discard(seen)


def keeping_weights(tensors: Iterable[Tensor]) -> ExitStack:
    """Return a context manager within which gossip may change these tensors."""
    copy = cache(lambda tensor: tensor.detach().clone())
    passes = [*_pending]
    hidden = []
    for tensor in tensors:
        needing = [seen for seen in passes if tensor in seen.weights]
        for seen in needing:
            if seen.weights[tensor] is None:
                seen.weights[tensor] = copy(tensor)
        if needing or not isinstance(tensor, Parameter):
            hidden.append(tensor)
    return hidden_from_autograd(hidden)


def hidden_from_autograd(parameters: Iterable[Tensor]) -> ExitStack:
    """Return a context manager within which autograd does not see that these parameters change."""
    stack = ExitStack()
    for parameter in parameters:
        stack.enter_context(torch.autograd._unsafe_preserve_version_counter(parameter))
    return stack
