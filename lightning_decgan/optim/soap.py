"""Optimistic SOAP.

A step has two parts. `_prepare` does what needs the host: it counts, creates state, and renews the bases when they are
due. `_compute_updates` only launches kernels on tensors that keep their addresses, so a CUDA graph can replay it.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple, TypedDict

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT
from torch.utils._pytree import tree_map_only

from lightning_decgan.optim.eigenbases import Bases, eigenbases, new_covariances
from lightning_decgan.optim.optimistic import Bucket, OptimisticOptimizer, TensorList
from lightning_decgan.optim.precision import TF32_SPACING, spacings_of, without_autocast, without_tf32
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.graphs import Graphs
from lightning_decgan.utils.local_state import LOCAL_KEY, without_local_state

_EARLY_REFRESHES = 3, 6, 11  # the first bases come from a single gradient, so they are replaced soon
_YOUNG_STEPS = 20  # so many gradients all enter the covariances,
_COVARIANCE_STEPS = 3  # and then one in so many. This is odd, because lazy penalties come every 2, 4 or 16 steps
_ROUNDING_ERRORS = 16  # a rotated number is noise below so many rounding errors of the gradient's norm
_SPACINGS = 3  # a gradient in lower precision is noise below so many of its spacings
_OF_PRODUCTS = 3 * TF32_SPACING  # TF32 rounds the factors of a gradient, whose errors gather in fewer directions
# These are powers of a dtype's largest number. In float32 they are 2^32 and 2^48.
_ORDINARY = 1 / 4  # a state beyond this size or its reciprocal is rescaled, as its squares may overflow or underflow
_LARGEST = 3 / 8  # the squares of 2^31 numbers of this size have a finite sum


class _Local(TypedDict):
    """What a worker learns about a parameter from its own gradients, in single precision at least.

    Attributes:
        step: the number of gradients that it holds.
        is_late: whether the parameter had been trained before the first of them.
        exp_avg: the first moment in the coordinates of `bases`; None as long as its beta is 0.
        exp_avg_sq: the second moment in those coordinates.
        covariances: one for each side of the parameter; empty if no side is rotated.
        bases: their eigenvectors, as of the last refresh.
        scale: the power of two by which gradients are multiplied; 1 unless they are huge or tiny.
        spacing: the relative precision of the gradients as of the last refresh, if it is less than the state's; else 0.
        noise: the part of the second moment that may come from that rounding; None while `spacing` is 0.
    """

    step: int
    is_late: bool
    exp_avg: Tensor | None
    exp_avg_sq: Tensor
    covariances: list[Tensor | None]
    bases: list[Tensor | None]
    scale: float
    spacing: float
    noise: Tensor | None


class _Settings(NamedTuple):
    """The numbers of `_compute_updates` that seldom change. A CUDA graph holds them as constants."""

    first_beta: float
    second_beta: float
    eps: float
    covariance_beta: float | None  # None if the covariances do not take this step's gradients


_AT_FIRST: Any = {"scale": 1.0, "spacing": 0.0, "noise": None}


class OptimisticSOAP(OptimisticOptimizer):
    r"""Optimistic Adam in the eigenbases of the gradients' covariances. A GAN often needs fewer steps with it.

    For a matrix with the gradient `G_k` at the live parameters `Z_k`:

    .. math::
        R_k &= Q_L^T G_k Q_R \\
        m_k &= \beta_1 m_{k-1} + (1 - \beta_1)\, R_k, \qquad v_k = \beta_2 v_{k-1} + (1 - \beta_2)\, R_k^2 \\
        u_k &= \gamma_k\, Q_L (\hat m_k / (\sqrt{\hat v_k} + \epsilon)) Q_R^T \\
        Z_{k+1} &= Z_k + u_{k-1} - 2 u_k, \qquad u_0 = 0

    `Q_L` and `Q_R` hold the eigenvectors of moving averages of `G G^T` and `G^T G`. A convolution has a third basis,
    for the positions in its kernel. Vectors, such as biases, get the steps of :class:`OptimisticAdam`.
    A hat marks Adam's bias correction.

    The state has two numbers for each weight, three with momentum, and `2 n^2` for each rotated dimension of length
    `n`. Under TF32 or half precision it has one more for each weight, to damp directions whose gradients are rounding
    noise. A gradient that leaps beyond about 1e14 is clipped until the next bases.

    If it loads the state of Adam, it takes the settings and learns its own moments.

    Args:
        params, lr, betas, eps, weight_decay, foreach, maximize, decoupled_weight_decay: As for Adam.
        covariance_beta: Decay rate of the covariances, which take the first 20 gradients and then every third.
        refresh_every_steps: Steps between new bases, which also come before the steps 3, 6 and 11. Only then does the
            host wait for the device.
        max_side: Longer dimensions are not rotated, which bounds memory and time. It is read at a parameter's first
            step.

    Example:
        >>> weight = torch.nn.Parameter(torch.zeros(2, 2, dtype=torch.float64))
        >>> optimizer = OptimisticSOAP([weight], lr=0.1)
        >>> weight.grad = torch.tensor([[3.0, -8.0], [4.0, 6.0]], dtype=torch.float64)
        >>> optimizer.step()
        >>> optimizer.anchor_offset(weight)  # the first update is the nearest orthogonal matrix, times lr
        tensor([[ 0.0600, -0.0800],
                [ 0.0800,  0.0600]], dtype=torch.float64)

    Source: Vyas et al. 2024, arXiv:2409.11321.
    """

    graphs: Graphs | None = None  # replays the steps on a GPU; `DecentralizedGANModule` sets it for a fit

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        betas: tuple[float, float] = (0.0, 0.99),
        eps: float = 1e-8,
        weight_decay: float = 0,
        *,
        covariance_beta: float = 0.95,
        refresh_every_steps: int = 20,
        max_side: int = 512,
        foreach: bool = True,
        maximize: bool = False,
        decoupled_weight_decay: bool = False,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "maximize": maximize}
        defaults |= {"covariance_beta": covariance_beta, "refresh_every_steps": refresh_every_steps}
        defaults |= {"max_side": max_side, "decoupled_weight_decay": decoupled_weight_decay, "foreach": foreach}
        super().__init__(params, defaults)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters with settings of their own.

        Raises:
            TypeError: A setting is not a number.
            ValueError: A setting is out of range.
        """
        group = {**self.defaults, **param_group}
        for name in ("refresh_every_steps", "max_side"):
            group[name] = check_integer(name, group[name], 1)
        super().add_param_group(group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of an optimizer of this class. Of Adam's, it takes the settings and learns its own moments."""
        if self.graphs is not None:
            self.graphs.clear()  # they would keep the old state in memory
        super().load_state_dict(without_local_state(state_dict))  # torch would round that to the parameter's dtype
        indices = (index for group in state_dict["param_groups"] for index in group["params"])
        parameters = (parameter for group in self.param_groups for parameter in group["params"])
        for index, parameter in zip(indices, parameters, strict=True):
            state = self.state.get(parameter, {})
            if state and "previous_update" not in state:  # of torch.optim, whose parameters are their own anchors
                state["previous_update"] = torch.zeros_like(parameter)
            for name in state.keys() - {"previous_update"}:
                del state[name]
            if saved := state_dict["state"].get(index, {}).get(LOCAL_KEY):
                state[LOCAL_KEY] = _AT_FIRST | _copy_for(parameter, saved)  # version 0.10.0 lacked these

    def _kind_of(self, parameter: Tensor) -> Hashable:
        """The parameters of a bucket also share their count of steps, and with it the schedule and bias corrections."""
        state = self.state[parameter]
        local = state.get(LOCAL_KEY)
        count = (local["step"], local["is_late"]) if local else (0, bool(state))
        return super()._kind_of(parameter), count

    @torch.compiler.disable  # steps differ by their count, and each kind would be compiled anew
    def _updates(self, group: dict[str, Any], bucket: Bucket) -> TensorList:
        device, dtype = bucket.points[0].device, bucket.points[0].dtype
        gradients = _in_dtype(bucket.gradients, _precision_for(bucket.points[0]))
        # A GAN's `training_step` takes its steps under autocast.
        with without_autocast(device), without_tf32() as allows_tf32:
            locals_ = _prepare(gradients, bucket.states, group, allows_tf32)
            settings = _settings(locals_[0]["step"], group)
            compute = partial(_compute_updates, locals_, settings)
            inputs = *_root_and_rate(locals_[0], group), *gradients
            if self.graphs is None:
                updates = compute(*inputs)
            else:
                key = settings, *[(id(local), local["scale"], local["spacing"]) for local in locals_]
                uses = [tensor for local in locals_ for tensor in _tensors_of(local)]
                updates = self.graphs.run(key, compute, *inputs, device=device, uses=uses)
        if group["weight_decay"] and group["decoupled_weight_decay"]:
            torch._foreach_add_(updates, bucket.points, alpha=float(group["lr"]) * group["weight_decay"])
        return _in_dtype(updates, dtype)


def _prepare(
    gradients: TensorList, states: list[dict[str, Any]], group: dict[str, Any], allows_tf32: bool
) -> list[_Local]:
    """Count a step, and return the local states, with new bases if these are due."""
    locals_: list[_Local] = []
    for gradient, state in zip(gradients, states, strict=True):
        if LOCAL_KEY not in state:
            state[LOCAL_KEY] = _begin(gradient, group, is_late=bool(state))
        state[LOCAL_KEY]["step"] += 1
        locals_.append(state[LOCAL_KEY])
    steps = locals_[0]["step"]
    if steps in _EARLY_REFRESHES or (steps - 1) % group["refresh_every_steps"] == 0:
        filled = [index for index, gradient in enumerate(gradients) if gradient.numel()]
        if filled:
            _refresh(_pick(gradients, filled), _pick(locals_, filled), group, allows_tf32)
    if group["betas"][0]:
        for local in locals_:
            if local["exp_avg"] is None:
                local["exp_avg"] = torch.zeros_like(local["exp_avg_sq"])
    return locals_


def _settings(steps: int, group: dict[str, Any]) -> _Settings:
    takes_gradients = steps > 1 and (steps <= _YOUNG_STEPS or steps % _COVARIANCE_STEPS == 0)
    first_beta, second_beta = map(float, group["betas"])
    return _Settings(first_beta, second_beta, group["eps"], group["covariance_beta"] if takes_gradients else None)


def _root_and_rate(local: _Local, group: dict[str, Any]) -> tuple[Tensor, Tensor]:
    """Return the root of the second moment's bias correction, and the learning rate with both corrections.

    They are written on the device without a wait. Momentum that begins in the middle of a run gets no correction: it
    rises from zero, and does not jump to the size of a single gradient.
    """
    first_beta, second_beta = map(float, group["betas"])
    root = math.sqrt(1 - second_beta ** local["step"])
    correction = 1 if local["is_late"] else 1 - first_beta ** local["step"]
    like = local["exp_avg_sq"]
    return like.new_full((), root), like.new_full((), float(group["lr"]) * root / correction)


def _begin(gradient: Tensor, group: dict[str, Any], is_late: bool) -> _Local:
    """Return moments and covariances of zero, and bases that rotate nothing."""
    covariances = new_covariances(gradient, group["max_side"])
    units = [None if each is None else torch.eye(len(each), out=torch.empty_like(each)) for each in covariances]
    zeros = gradient.new_zeros(gradient.shape)
    local: _Local = _AT_FIRST | {"step": 0, "is_late": is_late, "exp_avg": None, "exp_avg_sq": zeros}
    local["covariances"], local["bases"] = covariances, units
    return local


def _refresh(gradients: list[Tensor], locals_: list[_Local], group: dict[str, Any], allows_tf32: bool) -> None:
    """Adapt the states to the gradients' size and precision, and give them new bases. The host waits for this."""
    squares = [_squares_of(local) for local in locals_]
    found = iter(torch.stack(torch._foreach_norm([*gradients, *chain(*squares)], math.inf)).tolist())
    peaks = [*islice(found, len(gradients))]
    for local, peak, own in zip(locals_, peaks, squares, strict=True):
        size = max(peak, math.sqrt(max(islice(found, len(own)))) / local["scale"], group["eps"])
        _rescale(local, size)

    telling = [index for index, peak in enumerate(peaks) if peak and locals_[index]["bases"]]  # zeros fit any precision
    least = _OF_PRODUCTS if allows_tf32 and gradients[0].dtype == torch.float32 else 0.0
    for index, spacing in zip(telling, spacings_of(_pick(gradients, telling)), strict=True):
        locals_[index]["spacing"] = max(spacing, least)

    if locals_[0]["step"] == 1:
        unrotated = Bases(gradients, [[None] * len(local["bases"]) for local in locals_])
        scaled = torch._foreach_mul(gradients, [local["scale"] for local in locals_])
        unrotated.rotate(scaled, [local["covariances"] for local in locals_], group["covariance_beta"])
    new_bases = iter(eigenbases([each for local in locals_ for each in local["covariances"] if each is not None]))
    for local in locals_:
        _change_bases(local, [None if each is None else next(new_bases) for each in local["covariances"]])
        if not local["spacing"]:
            local["noise"] = None
        elif local["noise"] is None:  # zeros in the layout that coordinates have
            zeros = [torch.zeros_like(local["exp_avg_sq"])]
            (local["noise"],) = Bases(zeros, [local["bases"]]).rotate(zeros)


def _rescale(local: _Local, size: float) -> None:
    """Choose the `scale` at which the squares of gradients of this size fit their dtype, and convert the state."""
    largest = torch.finfo(local["exp_avg_sq"].dtype).max
    scale = 1.0
    if 0 < size < largest**-_ORDINARY or largest**_ORDINARY < size < math.inf:
        scale = math.frexp(size)[0] / size
    # The scale and its change must be normal numbers of the dtype too.
    most = 2.0 ** (math.frexp(largest)[1] - 8)
    scale = min(max(scale, 1 / most, local["scale"] / most), most, local["scale"] * most)
    if (change := scale / local["scale"]) == 1:
        return
    local["scale"] = scale
    for square in _squares_of(local):
        square.mul_(change).mul_(change)
    if local["exp_avg"] is not None:
        local["exp_avg"].mul_(change)


def _change_bases(local: _Local, new_bases: list[Tensor | None]) -> None:
    """Write new bases into a state. Where a decomposition has failed, the new basis is None and the old one stays."""
    turns: list[Tensor | None] = []
    for covariance, basis, new in zip(local["covariances"], local["bases"], new_bases, strict=True):
        if covariance is None or basis is None:
            turns.append(None)
            continue
        if new is None:
            covariance.zero_()  # a NaN would otherwise stay in it for good
            new = basis
        turns.append(None if local["exp_avg"] is None else basis.T @ new)
        basis.copy_(new)
    if (first := local["exp_avg"]) is None or not turns:
        return
    # Momentum that lands where the second moment is nearly zero would give a huge step, so both go the same way.
    turn = Bases([first], [turns])
    local["exp_avg"] = _replace(first, *turn.rotate([first]))
    local["exp_avg_sq"] = _replace(local["exp_avg_sq"], *turn.rotate_variances([local["exp_avg_sq"]]))
    if (noise := local["noise"]) is not None:
        local["noise"] = _replace(noise, *turn.rotate_variances([noise]))


def _replace(old: Tensor, new: Tensor) -> Tensor:
    """Return the new numbers in their layout, and at the old address if that fits, so that a CUDA graph stays valid."""
    return old.copy_(new) if old.is_contiguous() == new.is_contiguous() else new


def _compute_updates(
    locals_: list[_Local], settings: _Settings, root: Tensor, rate: Tensor, *gradients: Tensor
) -> list[Tensor]:
    """Advance the states' tensors by these gradients, and return the updates. The host does not wait."""
    scaled = _scaled(gradients, locals_)
    bases = Bases(scaled, [local["bases"] for local in locals_])
    _follow_noise(scaled, locals_, settings.second_beta)
    if settings.covariance_beta is None:
        rotated = bases.rotate(scaled)
    else:
        rotated = bases.rotate(scaled, [local["covariances"] for local in locals_], settings.covariance_beta)
    directions = _adam(rotated, locals_, settings, root)
    torch._foreach_mul_(directions, rate)
    return bases.rotate_back(directions)


def _scaled(gradients: TensorList, locals_: list[_Local]) -> TensorList:
    """Return each gradient times its `scale`, or times less if its squares would overflow."""
    filled = [gradient if gradient.numel() else gradient.new_zeros(1) for gradient in gradients]
    peaks = torch.stack(torch._foreach_norm(filled, math.inf))
    limits = torch.finfo(peaks.dtype).max ** _LARGEST / peaks
    factors = {scale: limits.clamp(max=scale) for scale in {local["scale"] for local in locals_}}  # mostly one
    return torch._foreach_mul(gradients, [factors[local["scale"]][index] for index, local in enumerate(locals_)])


def _follow_noise(gradients: TensorList, locals_: list[_Local], beta: float) -> None:
    """Move each state's noise, if it has one, towards the variances of this gradient's rounding errors."""
    noises = _noises(locals_)
    if not noises:
        return
    noisy = _pick(locals_, noises)
    errors = torch._foreach_mul(_pick(gradients, noises), [_SPACINGS * local["spacing"] for local in noisy])
    torch._foreach_mul_(errors, errors)
    variances = Bases(errors, [local["bases"] for local in noisy]).rotate_variances(errors)
    torch._foreach_lerp_([*noises.values()], variances, 1 - beta)


def _adam(gradients: list[Tensor], locals_: list[_Local], settings: _Settings, root: Tensor) -> TensorList:
    """Advance the moments by these rotated gradients, and return their quotients in the same coordinates."""
    seconds = [local["exp_avg_sq"] for local in locals_]
    torch._foreach_mul_(seconds, settings.second_beta)
    torch._foreach_addcmul_(seconds, gradients, gradients, 1 - settings.second_beta)
    firsts = gradients
    if settings.first_beta:
        firsts = [moment for local in locals_ if (moment := local["exp_avg"]) is not None]
        torch._foreach_lerp_(firsts, gradients, 1 - settings.first_beta)

    numbers = torch.finfo(gradients[0].dtype)
    rounding = _ROUNDING_ERRORS * numbers.eps
    floors = torch._foreach_norm(gradients)
    torch._foreach_mul_(floors, [rounding * bool(local["bases"]) for local in locals_])
    least = math.sqrt(numbers.tiny)  # the square of a smaller number is missing from the second moment
    torch._foreach_add_(floors, [max(settings.eps * local["scale"], least) for local in locals_])
    torch._foreach_mul_(floors, root)
    divisors = torch._foreach_sqrt(seconds)
    torch._foreach_add_(divisors, floors)
    if noises := _noises(locals_):
        damped = _pick(divisors, noises)
        ratios = torch._foreach_sqrt([*noises.values()])
        torch._foreach_div_(ratios, damped)
        torch._foreach_pow_(ratios, 4)  # the fourth power stops noise, and hardly slows a direction that is above it
        torch._foreach_addcmul_(damped, damped, ratios)
    return torch._foreach_div(firsts, divisors)


def _noises(locals_: list[_Local]) -> dict[int, Tensor]:
    """Return the noise of each state that has one, by the state's index."""
    return {index: noise for index, local in enumerate(locals_) if (noise := local["noise"]) is not None}


def _squares_of(local: _Local) -> list[Tensor]:
    """Return the tensors of a state that grow with the square of the gradients."""
    return [each for each in (local["exp_avg_sq"], local["noise"], *local["covariances"]) if each is not None]


def _tensors_of(local: _Local) -> list[Tensor]:
    return _squares_of(local) + [each for each in (local["exp_avg"], *local["bases"]) if each is not None]


def _pick[Item](items: Sequence[Item], indices: Iterable[int]) -> list[Item]:
    return [items[index] for index in indices]


def _in_dtype(tensors: TensorList, dtype: torch.dtype) -> TensorList:
    """Convert tensors that share a dtype."""
    return tensors if tensors[0].dtype == dtype else [tensor.to(dtype) for tensor in tensors]


def _precision_for(tensor: Tensor) -> torch.dtype:
    """Return the dtype in which the state of a tensor is kept: real, and single precision at least."""
    return torch.promote_types(tensor.dtype.to_real(), torch.float32)


def _copy_for(parameter: Tensor, saved: _Local) -> _Local:
    """Return a copy of a saved state on a parameter's device."""
    dtype = _precision_for(parameter)
    return tree_map_only(Tensor, lambda tensor: convert(tensor, parameter.device, dtype), copy.deepcopy(saved))
