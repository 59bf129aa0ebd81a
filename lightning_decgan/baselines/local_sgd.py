"""Local SGD and DiLoCo: each worker trains alone for some steps, and then all wait for the mean of their changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Parameter
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD, Optimizer

from lightning_decgan.baselines.ddp import DDP
from lightning_decgan.baselines.metering import Traffic
from lightning_decgan.utils.checks import check_integer, check_number
from lightning_decgan.utils.temporary import changed


class LocalSGD(DDP):
    """Averages the workers' weights at an interval, before each validation, and at the end.

    The workers' changes since the last mean travel in 16 bits. An outer SGD with Nesterov momentum takes their mean as
    its gradient. With the defaults that gives the plain mean, and with `outer_lr=0.7, outer_momentum=0.9` it is DiLoCo.
    Buffers and optimizers stay with each worker. A resumed run begins without outer momentum. Only the means count as
    traffic: Lightning's broadcast before each batch is no part of the method.

    Args:
        every: the steps from one mean to the next.
        outer_lr: the learning rate of the outer step.
        outer_momentum: its momentum.
        **settings: the arguments of `DDP`.

    Source: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019 (arXiv:1805.09767); Douillard et al.,
    "DiLoCo: Distributed Low-Communication Training of Language Models", 2023 (arXiv:2311.08105).
    """

    def __init__(self, every: int = 50, outer_lr: float = 1.0, outer_momentum: float = 0.0, **settings: Any) -> None:
        super().__init__(**settings)
        self.every = check_integer("every", every, 1)
        self.outer_lr = check_number("outer_lr", outer_lr, "(0, inf)")
        self.outer_momentum = check_number("outer_momentum", outer_momentum, "[0, 1)")
        self._local_steps = 0
        self._is_averaging = False
        self._trained: list[Parameter] = []
        self._outer: SGD | None = None

    @override
    def configure_ddp(self) -> None:
        """Give all workers the first one's weights. No wrapper averages their gradients."""
        assert self.model is not None
        for parameter in self.model.parameters():
            dist.broadcast(parameter.detach(), src=0)

    @override
    def on_train_start(self) -> None:
        assert self.model is not None
        held = {each for optimizer in self.optimizers for group in optimizer.param_groups for each in group["params"]}
        self._trained = [parameter for parameter in self.model.parameters() if parameter in held]
        momentum = self.outer_momentum
        self._outer = SGD([self._weights()], self.outer_lr, momentum, nesterov=momentum > 0)

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        output = super().training_step(*args, **kwargs)
        if self.lightning_module is not None and not self.lightning_module.automatic_optimization:
            self._end_step()
        return output

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        output = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self.lightning_module is not None and self.lightning_module.automatic_optimization:
            self._end_step()
        return output

    @override
    def on_validation_start(self) -> None:
        self._average()

    @override
    def on_train_end(self) -> None:
        self._average()

    @override
    def _count(self, traffic: Traffic) -> None:
        if self._is_averaging:
            super()._count(traffic)

    def _end_step(self) -> None:
        self._local_steps += 1
        if self._local_steps == self.every:
            self._average()

    def _weights(self) -> Tensor:
        return parameters_to_vector(self._trained).detach().float()

    @torch.no_grad()
    def _average(self) -> None:
        if self._outer is None or not self._local_steps:
            return
        self._local_steps = 0
        (common,) = self._outer.param_groups[0]["params"]
        change = ((common - self._weights()) / self.world_size).half()
        with changed(self, _is_averaging=True):
            dist.all_reduce(change)
        common.grad = change.float()
        self._outer.step()
        for parameter, values in zip(self._trained, common.split([*map(Tensor.numel, self._trained)]), strict=True):
            parameter.copy_(values.view_as(parameter))
