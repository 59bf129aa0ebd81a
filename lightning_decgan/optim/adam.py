"""Optimistic Adam."""

import warnings
from typing import Any

import torch
from torch import Tensor
from torch.optim.adam import adam
from torch.optim.optimizer import ParamsT

from lightning_decgan.optim.optimistic import Bucket, OptimisticOptimizer, TensorList, is_plain


class OptimisticAdam(OptimisticOptimizer):
    r"""Adam that looks one step ahead, as games need.

    With Adam's update `u_k`, whose gradient and weight decay are taken at the live parameters `Z_k`:

    .. math::
        Z_{k+1} = Z_k + u_{k-1} - 2 u_k, \qquad u_0 = 0

    The arguments are those of `torch.optim.Adam`, whose state can be loaded. Momentum can keep a game from converging,
    so GANs mostly want `betas=(0.0, 0.99)`. To stay at the solution it needs `amsgrad=True` or a falling learning rate.

    Args:
        foreach: None updates by lists on GPUs. The results are the same bit for bit.
        fused: None uses one kernel on CPUs and CUDA. The results differ by rounding.

    Example:
        >>> weight = torch.nn.Parameter(torch.tensor([2.0, -3.0]))
        >>> optimizer = OptimisticAdam([weight], lr=0.1, betas=(0.5, 0.9))
        >>> weight.square().sum().backward()
        >>> optimizer.step()
        >>> weight.detach(), weight.detach() + optimizer.anchor_offset(weight)  # the live point is one look ahead
        (tensor([ 1.8000, -2.8000]), tensor([ 1.9000, -2.9000]))

    Sources:
        Daskalakis et al. 2018, arXiv:1711.00141, algorithm 1; Liu et al. 2020, arXiv:1910.12999.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0,
        amsgrad: bool = False,
        *,
        foreach: bool | None = None,
        maximize: bool = False,
        decoupled_weight_decay: bool = False,
        fused: bool | None = None,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "amsgrad": amsgrad}
        defaults |= {"decoupled_weight_decay": decoupled_weight_decay, "maximize": maximize}
        super().__init__(params, {**defaults, "foreach": foreach, "fused": fused})

    def __setstate__(self, state: dict[str, Any]) -> None:
        unclear = [group for group in state["param_groups"] if "decoupled_weight_decay" not in group]
        super().__setstate__(state)
        if any(group["weight_decay"] and not group["decoupled_weight_decay"] for group in unclear):
            warnings.warn(
                "this state does not say whether it is Adam's or AdamW's, so its weight decay is taken for Adam's. For"
                f" AdamW's, create {type(self).__name__} with decoupled_weight_decay=True",
                stacklevel=2,
            )

    def _updates(self, group: dict[str, Any], bucket: Bucket) -> TensorList:
        first, second = bucket.state_tensors("exp_avg"), bucket.state_tensors("exp_avg_sq")
        largest = bucket.state_tensors("max_exp_avg_sq") if group["amsgrad"] else []
        device, gradients, fused = bucket.parameters[0].device, list(bucket.gradients), group["fused"]
        if fused is None:
            fused = device.type in ("cpu", "cuda") and all(is_plain(parameter) for parameter in bucket.parameters)
        # The kernel reads memory in order, so a parameter's moments, which may have been loaded, must have one layout.
        moments = zip(first, second, largest or first, strict=True)
        fused = fused and all(len({moment.stride() for moment in each}) == 1 for each in moments)
        if fused:
            gradients = [
                gradient if gradient.stride() == moment.stride() else torch.empty_like(moment).copy_(gradient)
                for gradient, moment in zip(gradients, first, strict=True)
            ]
        for state in bucket.states:  # float32, as `torch.optim` has them; on the CPU where they are read there
            where = device if fused else torch.device("cpu")
            # Not from a number, which would be copied there and waited for.
            step = state["step"] if "step" in state else torch.zeros((), dtype=torch.float32, device=where)
            state["step"] = torch.as_tensor(step, dtype=torch.float32, device=where)
        # Adam subtracts from a parameter: from zero, with a negative learning rate, it leaves the update itself.
        updates, steps = list(torch._foreach_mul(first, 0)), [state["step"] for state in bucket.states]
        settings: dict[str, Any] = {name: group[name] for name in ("eps", "amsgrad")}
        settings |= {"lr": -float(group["lr"]), "beta1": group["betas"][0], "beta2": group["betas"][1]}
        settings |= {"weight_decay": 0.0, "maximize": False}  # they are in the gradients already
        if fused:  # `adam` does the same, but for one parameter at a time it takes half as long again
            torch._foreach_add_(steps, 1)
            torch._fused_adam_(updates, gradients, first, second, largest, steps, **settings)
        else:
            adam(updates, gradients, first, second, largest, steps, foreach=True, **settings)
        if group["weight_decay"] and group["decoupled_weight_decay"]:
            torch._foreach_add_(updates, bucket.points, alpha=float(group["lr"]) * group["weight_decay"])
        return updates
