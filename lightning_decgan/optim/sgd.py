"""Optimistic gradient descent."""

from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from lightning_decgan.optim.optimistic import Bucket, OptimisticOptimizer, TensorList


class OptimisticSGD(OptimisticOptimizer):
    """Stochastic gradient descent that looks one step ahead, as games need.

    Its arguments are as in `torch.optim.SGD`, and takes the step of `OptimisticAdam` with SGD's update `u_k`. It
    converges on `min_x max_y x y`, where simultaneous gradient descent spirals outwards. Keep the momentum low: on that
    game, at a learning rate of 0.2, 0.1 converges and 0.5 diverges.

    Example:
        Two players, `min_x max_y x y`, both gradients taken before either moves:

        >>> x, y = torch.nn.Parameter(torch.tensor(1.0)), torch.nn.Parameter(torch.tensor(1.0))
        >>> players = OptimisticSGD([{"params": [x]}, {"params": [y], "maximize": True}], lr=0.3)
        >>> for _ in range(200):
        ...     players.zero_grad()
        ...     (x * y).backward()
        ...     players.step()
        >>> bool(torch.hypot(x, y) < 1e-4)
        True

    Sources:
        Popov 1980, Mathematical Notes 28; Daskalakis et al. 2018, arXiv:1711.00141; Liu et al. 2020, arXiv:1910.12999.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        momentum: float = 0,
        dampening: float = 0,
        weight_decay: float = 0,
        nesterov: bool = False,
        *,
        maximize: bool = False,
        foreach: bool | None = None,
    ) -> None:
        if nesterov and (momentum == 0 or dampening != 0):
            raise ValueError(
                f"nesterov needs momentum > 0 and no dampening, found momentum {momentum} and dampening {dampening}"
            )
        defaults = {"lr": lr, "momentum": momentum, "dampening": dampening, "weight_decay": weight_decay}
        super().__init__(params, {**defaults, "nesterov": nesterov, "maximize": maximize, "foreach": foreach})

    def _updates(self, group: dict[str, Any], bucket: Bucket) -> TensorList:
        lr, momentum, gradients = float(group["lr"]), group["momentum"], bucket.gradients
        if momentum == 0:
            return torch._foreach_mul(gradients, lr)
        weights = [
            1 - group["dampening"] if state.get("momentum_buffer") is not None else 1.0 for state in bucket.states
        ]
        buffers = bucket.state_tensors("momentum_buffer")
        torch._foreach_mul_(buffers, momentum)
        torch._foreach_add_(buffers, torch._foreach_mul(gradients, weights) if group["dampening"] else gradients)
        if group["nesterov"]:
            return torch._foreach_mul(torch._foreach_add(gradients, buffers, alpha=momentum), lr)
        return torch._foreach_mul(buffers, lr)
