"""Local SGD and DiLoCo: each worker trains alone for some steps, and then all wait for the mean of their changes."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import SGD, Optimizer

from lightning_decgan.baselines.ddp import Unwrapped
from lightning_decgan.baselines.metering import Traffic, all_reduce_traffic
from lightning_decgan.utils.checks import check_integer, check_number
from lightning_decgan.utils.temporary import changed

log = logging.getLogger(__name__)

_SHORTEST_INTERVAL = 50  # the shortest that DiLoCo's authors have tried
_TRAINING_PER_WAIT = 2


class LocalSGD(Unwrapped):
    """Averages the workers' weights at an interval.

    The workers' changes since the last outer step travel in 16 bits. An outer SGD with Nesterov momentum takes their
    mean as its gradient. With the defaults that gives the plain mean, and with `outer_lr=0.7, outer_momentum=0.9` it is
    DiLoCo.

    A validation and the end of training get the plain mean of the workers' weights, and validations do not change what
    is learned. Buffers and optimizers stay with each worker. A resumed run begins without outer momentum.

    Args:
        every: the steps from one outer step to the next. `None` means 50, or on an emulated network as many more as
            keep the wait for the means below a third of the time.
        outer_lr: the learning rate of the outer step.
        outer_momentum: its momentum.
        **settings: the arguments of `DDP`.

    Source: Stich, ICLR 2019 (arXiv:1805.09767); Douillard et al., 2023 (arXiv:2311.08105).
    """

    def __init__(
        self, every: int | None = None, outer_lr: float = 1.0, outer_momentum: float = 0.0, **settings: Any
    ) -> None:
        super().__init__(**settings)
        self.every = None if every is None else check_integer("every", every, 1)
        self.outer_lr = check_number("outer_lr", outer_lr, "(0, inf)")
        self.outer_momentum = check_number("outer_momentum", outer_momentum, "[0, 1)")
        self._is_averaging = False
        self._reset()

    def _reset(self) -> None:
        self._local_steps = 0
        self._interval: int | None = None
        self._common: dict[Tensor, Tensor] = {}  # each trained parameter's value after the last outer step
        self._newcomers: list[Tensor] = []  # the values in `_common` that no mean has used yet
        self._outer: SGD | None = None
        self._set_aside: dict[Tensor, tuple[Tensor, Tensor]] = {}  # while the model is a mean: own values, and the mean

    @override
    def on_train_start(self) -> None:
        self._reset()

    @override
    def on_train_batch_start(self, *args: Any, **kwargs: Any) -> None:
        super().on_train_batch_start(*args, **kwargs)
        self._restore_own_weights()
        self._add_trained_parameters()

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        output = super().training_step(*args, **kwargs)
        if self.lightning_module is not None and not self.lightning_module.automatic_optimization:
            self._end_step()
        return output

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        self._add_trained_parameters()  # a GAN may unfreeze a player only for this step
        output = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self.lightning_module is not None and self.lightning_module.automatic_optimization:
            self._end_step()
        return output

    @override
    def on_validation_start(self) -> None:
        self._show_mean()

    @override
    def on_train_end(self) -> None:
        self._show_mean()
        self._reset()

    @override
    def _count(self, traffic: Traffic) -> None:
        if self._is_averaging:
            super()._count(traffic)

    def _add_trained_parameters(self) -> None:
        held = (each for optimizer in self.optimizers for group in optimizer.param_groups for each in group["params"])
        for parameter in held:
            if parameter.requires_grad and parameter not in self._common and not is_lazy(parameter):
                self._common[parameter] = parameter.detach().to(torch.float32, copy=True).contiguous()
                self._newcomers.append(self._common[parameter])

    def _end_step(self) -> None:
        self._local_steps += 1
        interval = self.every or self._fitting_interval()
        if interval != self._interval and self.is_global_zero:
            log.info("the workers average their weights every %d steps", interval)
        self._interval = interval
        if self._local_steps >= interval:
            self._take_outer_step()

    def _fitting_interval(self) -> int:
        if self.line is None:
            return _SHORTEST_INTERVAL
        size_bytes = torch.float16.itemsize * sum(map(Tensor.numel, self._common))
        wait_seconds = self.line.network.transfer_seconds(*all_reduce_traffic(size_bytes, self.world_size))
        return max(math.ceil(_TRAINING_PER_WAIT * wait_seconds / self.line.step_seconds), _SHORTEST_INTERVAL)

    @torch.no_grad()
    def _take_outer_step(self) -> None:
        self._local_steps = 0
        for common, change in zip(self._common.values(), self._mean_changes(), strict=True):
            common.grad = change
        if self._outer is not None:
            self._outer.step()
            self._outer.zero_grad()
        for parameter, common in self._common.items():
            parameter.copy_(common)

    @torch.no_grad()
    def _show_mean(self) -> None:
        """Put the workers' mean into the model until the next batch, so that an epoch's checkpoint holds it too."""
        if not self._local_steps or self._set_aside:
            return
        for (parameter, common), change in zip(self._common.items(), self._mean_changes(), strict=True):
            mean = (common - change).to(parameter.dtype)
            self._set_aside[parameter] = parameter.detach().clone(), mean
            parameter.copy_(mean)

    @torch.no_grad()
    def _restore_own_weights(self) -> None:
        """Undo `_show_mean`, but keep the numbers that the program has changed since."""
        while self._set_aside:
            parameter, (own, mean) = self._set_aside.popitem()
            parameter.copy_(torch.where(parameter == mean, own, parameter))

    def _mean_changes(self) -> list[Tensor]:
        """Return for each parameter its common value less the mean of the workers' values."""
        if not self._common:
            return []
        self._admit_newcomers()
        own = torch.cat([(common - parameter).flatten() for parameter, common in self._common.items()])
        changes = (own / self.world_size).half()
        with changed(self, _is_averaging=True):
            dist.all_reduce(changes)
        parts = changes.float().split([*map(Tensor.numel, self._common)])
        return [part.view_as(parameter) for part, parameter in zip(parts, self._common, strict=True)]

    def _admit_newcomers(self) -> None:
        """Give new parameters to the outer optimizer. A layer that was made during training may differ by worker."""
        if not self._newcomers:
            return
        for common in self._newcomers:
            dist.broadcast(common, src=0)
        if self._outer is None:
            self._outer = SGD(self._newcomers, self.outer_lr, self.outer_momentum, nesterov=self.outer_momentum > 0)
        else:
            self._outer.add_param_group({"params": self._newcomers})
        self._newcomers = []
