"""DDP with torch's PowerSGD, in a form that is fair to programs with several backward passes in a step.

torch's hook keeps its error feedback for each of DDP's buckets, which mix the networks of a GAN. A pass through one
network would then spoil the other's state. The hook also begins its three all-reduces from callbacks, in an order that
can differ between workers and abort the run. So here it runs once for each pass, on the gradients of that pass alone.
"""

from collections.abc import Sequence
from typing import Any, override

import torch
from torch import Tensor
from torch.distributed import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from lightning_decgan.baselines.ddp import DDP
from lightning_decgan.utils.checks import check_integer


class PowerSGD(DDP):
    """DDP that sends each matrix of gradients as a product of two thin ones, with error feedback.

    Args:
        rank: the rank of that product. A matrix of n x m numbers then takes `rank * (n + m)`.
        warm_up: the number of backward passes at the start whose gradients are sent whole.
        **settings: the arguments of `DDP`.

    Source: Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization", NeurIPS 2019 (arXiv:1905.13727).
    """

    def __init__(self, rank: int = 4, warm_up: int = 10, **settings: Any) -> None:
        super().__init__(**settings)
        self.rank = check_integer("rank", rank, 1)
        self.warm_up = check_integer("warm_up", warm_up, 2)

    @override
    def _register_ddp_hooks(self) -> None:
        assert isinstance(self.model, DistributedDataParallel)
        state = PowerSGDState(
            process_group=None,
            matrix_approximation_rank=self.rank,
            start_powerSGD_iter=self.warm_up,
            orthogonalization_epsilon=1e-8,  # or a gradient of zero gives NaN
        )
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.model.register_comm_hook(state, _Passes(trained).reduce)


class _Passes:
    """Collects DDP's buckets until a backward pass has filled the last one."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._reached: set[Tensor] = set()  # the parameters that have got a gradient since the last reduction
        self._gradients: dict[Tensor, Tensor] = {}
        self._waiting: list[tuple[Future[Tensor], Tensor]] = []
        self._kinds: dict[frozenset[Tensor], int] = {}  # a number for each set of parameters that a pass has reached
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(self._reached.add)

    def reduce(self, state: PowerSGDState, bucket: GradBucket) -> Future[Tensor]:
        """Be DDP's communication hook."""
        future: Future[Tensor] = Future()
        self._waiting.append((future, bucket.buffer()))
        self._gradients.update(zip(bucket.parameters(), bucket.gradients(), strict=True))
        if bucket.is_last():
            gradients = [self._gradients[parameter] for parameter in self._parameters if parameter in self._reached]
            whole: Any = _Bucket(gradients, self._kinds.setdefault(frozenset(self._reached), len(self._kinds)))
            powerSGD_hook(state, whole).wait()
            torch._foreach_copy_(gradients, whole.gradients())
            self._reached.clear()
            while self._waiting:
                waiting, buffer = self._waiting.pop()
                waiting.set_result(buffer)
        return future


class _Bucket:
    """A copy of some gradients, with the methods of `GradBucket` that torch's hook calls."""

    def __init__(self, gradients: Sequence[Tensor], index: int) -> None:
        self._buffer = torch.cat([gradient.flatten() for gradient in gradients])
        parts = self._buffer.split([gradient.numel() for gradient in gradients])
        self._gradients = [part.view_as(gradient) for part, gradient in zip(parts, gradients, strict=True)]
        self._index = index

    def buffer(self) -> Tensor:
        return self._buffer

    def gradients(self) -> list[Tensor]:
        return self._gradients

    def index(self) -> int:
        return self._index

    def is_last(self) -> bool:
        return True
