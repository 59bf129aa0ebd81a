"""Counts the bytes and rounds of the collectives that run over gloo or NCCL, also those that DDP calls from C++."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from torch import Tensor
from torch.distributed import ProcessGroup, distributed_c10d
from torch.utils._pytree import tree_leaves

from lightning_decgan.compat.patches import patched


class Traffic(NamedTuple):
    """What one worker sends in a collective, and in how many rounds that each wait for the one before."""

    size_bytes: float
    rounds: int


def _ring(size_bytes: int, workers: int) -> Traffic:
    """Pass all but one of the workers' parts of a tensor round a ring."""
    return Traffic(size_bytes * (workers - 1) / workers, workers - 1)


def all_reduce_traffic(size_bytes: int, workers: int) -> Traffic:
    """Reduce the parts in one pass round the ring, and spread them in a second."""
    return Traffic(2 * size_bytes * (workers - 1) / workers, 2 * (workers - 1))


def _tree(size_bytes: int, workers: int) -> Traffic:
    """Double the workers that have a tensor in each round. These are the bytes of the root."""
    rounds = math.ceil(math.log2(workers))
    return Traffic(size_bytes * rounds, rounds)


def _direct(size_bytes: int, workers: int) -> Traffic:
    return Traffic(size_bytes, 1)


# The algorithms are gloo's. Each gets the size of the method's largest argument. torch has renamed some methods.
_ALGORITHMS = {
    all_reduce_traffic: "allreduce allreduce_coalesced reduce",
    _ring: "allgather _allgather_base all_gather_single reduce_scatter _reduce_scatter_base reduce_scatter_single",
    _tree: "broadcast barrier",
    _direct: "send gather scatter alltoall alltoall_base all_to_all_single",
}


def _metered(name: str, algorithm: Callable[[int, int], Traffic]) -> Callable[..., Any]:
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        sizes = (sum(leaf.nbytes for leaf in tree_leaves(each) if isinstance(leaf, Tensor)) for each in args)
        type(self).count(algorithm(max(sizes, default=0), self.size()))
        return getattr(ProcessGroup, name)(self, *args, **kwargs)

    # pybind11 calls the C++ method only from a function of the same name, and would otherwise call this one again.
    method.__code__ = method.__code__.replace(co_name=name)
    return method


_METHODS = {name: _metered(name, algorithm) for algorithm, names in _ALGORITHMS.items() for name in names.split()}
_MeteredGroup: Any = type("MeteredGroup", (ProcessGroup,), _METHODS)


def metered_groups(count: Callable[[Traffic], None]) -> AbstractContextManager[None]:
    """Return a context within which torch makes metered process groups. All of those report to `count` from now on."""
    _MeteredGroup.count = count
    return patched(distributed_c10d, ProcessGroup=_MeteredGroup)
