"""Finds a sigmoid at the end of a discriminator, whose losses take logits.

The autograd graph of one trial pass shows the last operation, whether it is a layer or a call.
"""

from __future__ import annotations

import enum
import functools
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node, saved_tensors_hooks

from lightning_decgan.gan.checks import RESHAPING, each_of
from lightning_decgan.gan.losses import Hinge, NonSaturating, RelativisticPairing, Wasserstein
from lightning_decgan.gan.step import Game
from lightning_decgan.gan.trial import can_try, is_ours, trial

# Autograd's names of operations.
_KEEPING_PROBABILITIES = {
    *RESHAPING,
    *("Alias", "ReshapeAlias", "T", "Expand", "Select", "Slice", "Index", "Gather", "Split", "SplitWithSizes"),
    *("Unbind", "Cat", "Stack", "Mean", "AvgPool2D", "AdaptiveAvgPool2D", "Max", "Amax", "Min", "Amin", "Clamp"),
}
_SCALING = {"Add", "Sum", "Mul", "Div", "Rsub"}
_LINEAR = {*_KEEPING_PROBABILITIES, *_SCALING, "Sub", "Neg"}
_SQUASHING = {"Sigmoid", "LogSigmoid", "Softplus", "BinaryCrossEntropyWithLogits"}

_LEAST_PROBABILITY = 1e-12  # as in the gradient of torch's BCELoss


class Ending(enum.Enum):
    """What a discriminator returns."""

    LOGITS = enum.auto()
    PROBABILITIES = enum.auto()
    UNCLEAR = enum.auto()  # sums or multiples of sigmoids, or sigmoids beside logits


def to_logits(probabilities: Tensor) -> Tensor:
    """Undo a sigmoid. The result stays finite where the sigmoid has been rounded to 0 or 1."""
    return probabilities.clamp(_LEAST_PROBABILITY, 1 - torch.finfo(probabilities.dtype).eps).logit()


@torch.compiler.disable
def sigmoids_to_undo(
    gan: Any, real: Tensor, labels: Tensor | None, *, has_own_losses: Sequence[bool], warn: bool
) -> tuple[int, ...]:
    """Return the indices of the discriminators whose probabilities should become logits.

    That is certain only for the losses of this package that apply a sigmoid themselves. With other losses that take
    logits there is only the warning. A loss that takes probabilities, or least squares, gets none.

    Args:
        gan: The module. Its discriminators run once, in their present mode.
        real: A batch of real samples.
        labels: Their classes, or the generator's inputs.
        has_own_losses: For each player, whether a subclass overrides its loss.
        warn: Whether to warn of a sigmoid that does not suit the loss.
    """
    networks = each_of(gan.discriminator)
    has_own_call = type(gan).discriminate is not Game.discriminate
    is_certain = type(gan.loss) in (NonSaturating, RelativisticPairing) and not has_own_call and not any(has_own_losses)
    gives_logits = not has_own_call and all(map(is_ours, networks))
    if gives_logits or not (is_certain or warn) or not can_try(gan.discriminator):
        return ()
    calls: list[Any] = [functools.partial(Game._logits_of, gan, network) for network in networks]
    outputs = [_try(gan, call, real, labels) for call in ([gan.discriminate] if has_own_call else calls)]
    endings = [_ending(output.grad_fn) for output in outputs]
    found = [index for index, ending in enumerate(endings) if ending is not Ending.LOGITS]
    undone = tuple(index for index in found if is_certain and endings[index] is Ending.PROBABILITIES)
    needs_logits = is_certain or (isinstance(gan.loss, Hinge | Wasserstein) and not all(has_own_losses))
    for index in found if warn else ():
        if needs_logits or _loss_squashes(gan, outputs[index]):
            _warn("the discriminator" if len(outputs) == 1 else f"discriminator {index}", index in undone)
    return undone


def _warn(name: str, is_undone: bool) -> None:
    consequence = "This weakens the gradients of both players"
    if is_undone:
        consequence = (
            "The sigmoid is undone for the losses and penalties, but where it rounds to 0 or 1, as it soon does in half"
            " precision, the gradient is lost"
        )
    warnings.warn(
        f"{name} ends in a sigmoid, and the loss takes logits. {consequence}: remove the last nn.Sigmoid() or"
        " torch.sigmoid(...) from it",
        stacklevel=2,
    )


@contextmanager
def _trying(gan: Any, device: torch.device) -> Iterator[None]:
    """A trial of the module's methods, with gradients. Errors are dropped: the step raises those that matter."""
    with suppress(Exception), torch.inference_mode(False), trial(device, gan), torch.enable_grad():
        vars(gan)["log"] = lambda *_, **__: None  # a subclass may log there; the trial puts the method back
        yield


def _try(gan: Game, call: Callable[..., Tensor], real: Tensor, labels: Tensor | None) -> Tensor:
    """Return the call's result with its graph, which keeps no activations. A call that fails gives no graph."""
    with _trying(gan, real.device):
        samples = real.detach().clone().requires_grad_().clone()  # the network may change them in place
        with saved_tensors_hooks(lambda _: None, lambda _: real):
            return call(samples, None if labels is None else labels.clone())
    return torch.empty(0, device="cpu")


def _operation(node: Node) -> str:
    return node.name().partition("Backward")[0]


def _inputs(node: Node) -> list[Node]:
    return [each for each, _ in node.next_functions if each is not None]


def _ending(last: Node | None) -> Ending:
    @functools.cache
    def ending(node: Node) -> Ending:
        operation = _operation(node)
        if operation == "Sigmoid":
            return Ending.PROBABILITIES
        if operation in _KEEPING_PROBABILITIES:
            found = {ending(each) for each in _inputs(node)}
            return found.pop() if len(found) == 1 else Ending.UNCLEAR
        # A gate, as in x * sigmoid(x), has a factor that is no sigmoid.
        if operation in _SCALING and all(ending(each) is not Ending.LOGITS for each in _inputs(node)):
            return Ending.UNCLEAR
        return Ending.LOGITS

    return Ending.LOGITS if last is None else ending(last)


def _loss_squashes(gan: Game, output: Tensor) -> bool:
    """Whether a player's loss applies a sigmoid of its own, as ``binary_cross_entropy_with_logits`` does."""
    points = output.detach().requires_grad_()

    @functools.cache
    def is_linear(node: Node) -> bool:
        is_leaf = getattr(node, "variable", None) is points
        return is_leaf or (_operation(node) in _LINEAR and any(map(is_linear, _inputs(node))))

    @functools.cache
    def squashes(node: Node) -> bool:
        if _operation(node) in _SQUASHING and any(map(is_linear, _inputs(node))):
            return True
        return any(map(squashes, _inputs(node)))

    with _trying(gan, points.device):
        losses = gan.discriminator_loss(points, points), gan.generator_loss(points, *[points] * gan.relative)
        return any(loss.grad_fn is not None and squashes(loss.grad_fn) for loss in losses)
    return False
