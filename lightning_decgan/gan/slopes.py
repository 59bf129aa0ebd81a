"""The slopes of a discriminator at its inputs, in a form that a GPU can quickly differentiate again.

A gradient penalty needs the derivative of each convolution's backward pass by its weight. torch computes that as a
convolution whose kernel is a whole feature map, and one group after another. A GPU has no fast kernel for this.

But the backward pass is linear in the output's gradient and in the weight, and it is the convolution's adjoint:

    <v, backward(g, w)> = <convolution(v, w), g>

So its derivative by `g` is an ordinary convolution, and that by `w` is an ordinary gradient of a weight.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import Function
from torch.autograd.graph import Node

_SETTINGS = "stride", "padding", "dilation", "transposed", "output_padding", "groups"


def slopes_of(totals: Sequence[Tensor], points: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the gradient of the sum of some scalars at each of the `points`. It can be differentiated again.

    Example:
        >>> point = torch.tensor([3.0], requires_grad=True)
        >>> slopes_of([point.square().sum()], [point])[0].tolist()
        [6.0]
    """
    with ExitStack() as hooks:
        if _has_slow_second_derivatives(points[0].device):
            for node in _convolutions_behind(totals):
                settings = [getattr(node, f"_saved_{name}") for name in _SETTINGS]
                hook = partial(_with_quick_derivative, node._saved_weight, settings)
                hooks.enter_context(node.register_hook(hook))
        return torch.autograd.grad(totals, points, create_graph=True)


def _has_slow_second_derivatives(device: torch.device) -> bool:
    return device.type == "cuda"


def _convolutions_behind(outputs: Sequence[Tensor]) -> Iterator[Any]:
    """Yield autograd's nodes for the convolutions on which these tensors depend."""
    waiting: list[Node | None] = [output.grad_fn for output in outputs]
    seen: set[Node] = set()
    while waiting:
        node: Any = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        waiting.extend(earlier for earlier, _ in node.next_functions)
        # Reading a weight that activation checkpointing has dropped would repeat the forward pass.
        if node.name() == "ConvolutionBackward0" and getattr(node._raw_saved_weight, "unpack_hook", None) is None:
            yield node


def _with_quick_derivative(
    weight: Tensor, settings: list[Any], gradients: tuple[Tensor | None, ...], incoming: tuple[Tensor | None]
) -> tuple[Tensor | None, ...]:
    """Return the results of a convolution's backward pass, where that for the input has a new derivative."""
    of_input, *of_parameters = gradients
    if of_input is None:
        return gradients
    return _InputGradient.apply(incoming[0], weight, of_input.detach(), settings), *of_parameters


class _InputGradient(Function):
    """The gradient of a convolution's input, which torch has computed, as a function of the output's and the weight."""

    @staticmethod
    def forward(ctx: Any, of_output: Tensor, weight: Tensor, of_input: Tensor, settings: list[Any]) -> Tensor:
        ctx.save_for_backward(of_output, weight)
        ctx.settings = settings
        return of_input.detach()

    @staticmethod
    def backward(ctx: Any, *incoming: Tensor) -> tuple[Tensor | None, ...]:
        (direction,), (of_output, weight) = incoming, ctx.saved_tensors
        by_output = by_weight = None
        if ctx.needs_input_grad[0]:
            by_output = torch.ops.aten.convolution(direction, weight, None, *ctx.settings)
        if ctx.needs_input_grad[1]:
            wanted = False, True, False  # of the input, the weight and the bias
            _, by_weight, _ = torch.ops.aten.convolution_backward(
                of_output, direction, weight, None, *ctx.settings, wanted
            )
        return by_output, by_weight, None, None
