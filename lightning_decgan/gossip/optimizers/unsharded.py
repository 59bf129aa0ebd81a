"""Lets an optimizer that divides the parameters among the ranks step all of them on every worker.

Such an optimizer, like the original Muon, relies on DDP's equal gradients. Under gossip it would train each parameter
on one worker's data, and send the whole model in every step. So during its step, torch's default process group is
replaced by one in which this worker is alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.utils._pytree import tree_leaves

from lightning_decgan.gossip.optimizers.probe import SIZE
from lightning_decgan.utils.temporary import changed


def sharding_error(name: str) -> ValueError:
    """Return the error for an optimizer whose sharding cannot be turned off."""
    return ValueError(
        f"the optimizer {name} shards its step among the workers, so each parameter would be trained on the data of one"
        " worker only: use its form for a single device, or the optimizer that it wraps"
    )


class CollectiveCalled(BaseException):
    """Ends a probe's step at its first collective. It is no `Exception`, so that the step does not catch it."""

    def __init__(self, spreads_weights: bool) -> None:
        self.spreads_weights = spreads_weights


class _LocalGroup:
    """A process group in which this worker has rank 0, and which sends nothing."""

    group_name = "local"
    bound_device_id = None

    def rank(self) -> int:
        return 0


class ListeningGroup(_LocalGroup):
    """A group of two workers for a probe, which raises `CollectiveCalled` at any collective."""

    def size(self) -> int:
        """Return the number of workers."""
        return 2

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)

        def collective(*args: Any, **_: Any) -> NoReturn:
            has_weights = any(isinstance(each, Tensor) and each.numel() >= SIZE // 2 for each in tree_leaves(args))
            raise CollectiveCalled(has_weights and ("gather" in name or "broadcast" in name))

        return collective


class GroupOfOne(_LocalGroup):
    """A group of this worker alone. It refuses an optimizer that remembers the real number of workers."""

    def __init__(self, optimizer_name: str) -> None:
        self._optimizer_name = optimizer_name

    def size(self) -> int:
        """Return the number of workers."""
        return 1

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], *_: Any) -> _Done:
        """Copy the input to the only output."""
        if len(outputs[0]) != 1:
            raise sharding_error(self._optimizer_name)
        return self.all_gather_single(outputs[0][0], inputs[0])

    def all_gather_single(self, output: Tensor, tensor: Tensor, *_: Any) -> _Done:
        """Copy a tensor to an output of its size."""
        if output.numel() != tensor.numel():
            raise sharding_error(self._optimizer_name)
        output.detach().copy_(tensor.detach().reshape(output.shape))
        return _Done()

    _allgather_base = all_gather_single  # its name in older versions of torch

    def broadcast(self, tensors: list[Tensor], options: Any) -> _Done:
        """Leave the tensors as they are."""
        if options.rootRank:
            raise sharding_error(self._optimizer_name)
        return _Done()


class _Done:
    """The handle of a collective that has finished."""

    def wait(self, *_: Any) -> bool:
        return True

    def get_future(self) -> Future[None]:
        future: Future[None] = Future()
        future.set_result(None)
        return future


@contextmanager
def default_group(group: Any) -> Iterator[None]:
    """Replace torch's default process group within the block, if there is one."""
    if not (dist.is_available() and dist.is_initialized()):
        yield
        return
    # If a collective raises, torch looks up the group's backend, and a failure of that would hide the error.
    backends: dict[Any, Any] = dist.distributed_c10d._world.pg_map
    backends[group] = group.group_name, None
    try:
        with changed(dist.group, WORLD=group):
            yield
    finally:
        del backends[group]
