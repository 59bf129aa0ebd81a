r"""The optimistic step, shared by all optimizers of this package.

An optimistic method keeps two points. One update `u_k`, what the base method wants at `Z_k`, moves both:

    X_k     = X_{k-1} - u_k                         the anchor: where the method stands, and what workers average
    Z_{k+1} = X_k - u_k = Z_k + u_{k-1} - 2 u_k     the live parameters, where gradients are taken;   u_0 = 0

Only `u_k` is stored. It contains the learning rate that it was made with, so a schedule takes back exactly what was
added; and whatever is written into a live parameter moves its anchor along.
"""

import copy
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, overload

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

from lightning_decgan.utils.checks import check_number

type TensorList = list[Tensor] | tuple[Tensor, ...]

_VALID = {
    "lr": "[0, inf)",
    "momentum": "[0, inf)",
    "dampening": "(-inf, inf)",
    "betas": "[0, 1)",
    "covariance_beta": "[0, 1)",
    "eps": "[0, inf)",
    "weight_decay": "[0, inf)",
}


@dataclass
class Bucket:
    """Parameters that are updated together: all of one device and dtype. Complex ones are seen as pairs of reals."""

    parameters: list[Tensor]
    states: list[dict[str, Any]]
    points: TensorList  # the live parameters Z
    gradients: TensorList  # may be the user's own tensors: not to be written into

    def state_tensors(self, name: str) -> list[Tensor]:
        """The state tensors of this name, zeros at first."""
        for parameter, state in zip(self.parameters, self.states, strict=True):
            if state.get(name) is None:
                state[name] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
        return _as_real([state[name] for state in self.states])


class OptimisticOptimizer(Optimizer):
    """What the optimistic optimizers share; a subclass says what its update `u_k` is.

    As in `torch.optim`, a parameter whose gradient is None keeps its value and its state, and state has the parameter's
    dtype. Sparse gradients are refused, and so is a step within a CUDA graph of the caller's.
    """

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        for group in self.param_groups:  # saved by an optimizer of torch.optim, which lacks some settings
            for name, default in self.defaults.items():
                group.setdefault(name, default)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters with settings of their own.

        Raises:
            TypeError: A setting is not a number.
            ValueError: A setting is out of range.
        """
        group = {**self.defaults, **param_group}
        for name in _VALID.keys() & group.keys():
            value = group[name]
            if name == "betas":
                if not isinstance(value, Sequence) or len(value) != 2:  # Hydra's lists are of a class of its own
                    raise ValueError(f"betas must be two numbers, found {value!r}")
                group[name] = tuple(check_number(name, each, _VALID[name]) for each in value)
            elif not isinstance(value, Tensor):  # a learning rate may be one, which its owner writes into
                group[name] = check_number(name, value, _VALID[name])
        super().add_param_group(group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of an optimizer of this class, or of the one in `torch.optim` with the same base method."""
        super().load_state_dict(copy.deepcopy(state_dict))  # torch would share the tensors with their former owner

    def anchor_offset(self, parameter: Tensor) -> Tensor | None:
        """The way from a live parameter to its anchor, the point that workers average.

        The anchor is `parameter + anchor_offset(parameter)`.

        Returns:
            The stored update `u_k`, not to be written into; None where a parameter is its own anchor, because it has
            not been updated yet or belongs to another optimizer.
        """
        state = self.state.get(parameter)
        return None if state is None else state.get("previous_update")

    @overload
    def step(self, closure: None = None) -> None: ...

    @overload
    def step(self, closure: Callable[[], float]) -> float: ...

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Move the live parameters, `Z += u_{k-1} - 2 u_k`, with `u_k` from the gradients at `Z`.

        Args:
            closure: Evaluates the loss anew and returns it; this method then returns it as well.

        Raises:
            RuntimeError: A gradient is sparse, or a CUDA graph is being captured. No parameter has moved then.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            raise RuntimeError(f"{type(self).__name__}.step() cannot be part of a CUDA graph: call it after the replay")
        for parameter in (parameter for group in self.param_groups for parameter in group["params"]):
            if parameter.grad is not None and parameter.grad.layout != torch.strided:
                raise RuntimeError(
                    f"{type(self).__name__} takes dense gradients, found {parameter.grad.layout} for a parameter of"
                    f" shape {tuple(parameter.shape)}"
                )
        for group in self.param_groups:
            for parameters in self._buckets(group):
                states = [self.state[parameter] for parameter in parameters]
                bucket = Bucket(parameters, states, _as_real(parameters), _as_real([*map(_gradient, parameters)]))
                if group["maximize"]:
                    bucket.gradients = torch._foreach_neg(bucket.gradients)
                if group["weight_decay"] and not group.get("decoupled_weight_decay", False):
                    bucket.gradients = torch._foreach_add(bucket.gradients, bucket.points, alpha=group["weight_decay"])
                self._move(bucket, self._updates(group, bucket))
        return loss

    def _buckets(self, group: dict[str, Any]) -> Iterable[list[Tensor]]:
        """The parameters with gradients, by device and dtype where lists are faster, or one at a time."""
        parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
        by_lists = group["foreach"]
        if by_lists is None:
            by_lists = all(is_plain(each) and each.device.type in ("cuda", "xpu") for each in parameters)
        if not by_lists:
            return [[parameter] for parameter in parameters]
        alike: dict[Hashable, list[Tensor]] = {}
        for parameter in parameters:
            alike.setdefault(self._kind_of(parameter), []).append(parameter)
        return alike.values()

    def _kind_of(self, parameter: Tensor) -> Hashable:
        """What the parameters of a bucket have in common."""
        return parameter.device, parameter.dtype

    def _move(self, bucket: Bucket, updates: TensorList) -> None:
        """Take the optimistic step, `Z += u_{k-1} - 2 u_k`, where `updates` is u_k."""
        stored = bucket.state_tensors("previous_update")  # u_{k-1}
        # The small numbers are added first, so that a parameter is rounded once a step.
        torch._foreach_sub_(stored, updates, alpha=2)  # u_{k-1} - 2 u_k
        torch._foreach_add_(bucket.points, stored)
        torch._foreach_copy_(stored, updates)  # u_k, for the next step and for `anchor_offset`

    def _updates(self, group: dict[str, Any], bucket: Bucket) -> TensorList:
        """`u_k`, as new tensors; the base method's own state advances by one step."""
        raise NotImplementedError


def is_plain(parameter: Tensor) -> bool:
    """Whether a parameter is an ordinary tensor and not of a subclass, which may compute differently."""
    return type(parameter) in (Tensor, torch.nn.Parameter)


def _as_real(tensors: list[Tensor]) -> list[Tensor]:
    if tensors[0].is_complex():
        return [torch.view_as_real(tensor) for tensor in tensors]
    return tensors


def _gradient(parameter: Tensor) -> Tensor:
    """The gradient in the parameter's dtype, with autograd's lazy conjugations and negations carried out."""
    gradient = parameter.grad
    assert gradient is not None
    if gradient.dtype == parameter.dtype and not (gradient.is_conj() or gradient.is_neg()):
        return gradient
    return gradient.resolve_conj().resolve_neg().to(parameter.dtype)
