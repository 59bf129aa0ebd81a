"""Applies collectives to a whole model: it takes the exact mean, or broadcasts the first worker's weights."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.launch.activity import Activity, count_bytes
from lightning_decgan.peers.protocols.all_reduce import Encoder, Weights, all_reduce
from lightning_decgan.peers.protocols.collectives import Attempt, Collectives, Share
from lightning_decgan.utils.casting import as_bytes
from lightning_decgan.utils.checksum import checksum

_LEAST_PASSED_BYTES, _MOST_PIECES = 1 << 17, 256  # limits on the pieces in which `_spread` sends the weights
_FIRST_FREE_PHASE = 2  # `Collectives` uses the phases 0 and 1 of a call itself


class Average(NamedTuple):
    """The result of averaging tensors over all workers.

    Attributes:
        own: copies of this worker's tensors. They are in CPU memory, because a GPU may have no room for them.
        means: the mean of each tensor, also in CPU memory.
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over the tensors that count.
        norm: `|x_mean|` over the same tensors.
    """

    own: list[Tensor]
    means: list[Tensor]
    distance: float
    norm: float


def average(
    collectives: Collectives,
    tensors: Sequence[Tensor],
    counted: int,
    weights: Sequence[Weights] = (),
    bytes_a_second: float = math.inf,
) -> Average:
    """Return the exact mean of every tensor, and the workers' distance from it.

    On a fast line this is one collective for each 16 MB, whatever the tensors' dtypes and weights.

    Args:
        collectives: the collectives through which all workers take part.
        tensors: floating-point or complex tensors, with the same shapes on all workers. They are not modified.
        counted: how many tensors, from the start of the list, count towards the distance and the norm.
        weights: the workers' weights for each tensor. By default all are equal.
        bytes_a_second: the bandwidth of the slowest worker's line.
    """
    weights = weights or [{}] * len(tensors)
    groups = defaultdict[object, list[int]](list)  # the indices of tensors that are averaged alike
    for index, (tensor, its_weights) in enumerate(zip(tensors, weights, strict=True)):
        groups[tensor.dtype, index < counted, repr(its_weights)].append(index)
    own, means, encoders = list(tensors), list(tensors), []
    for indices in groups.values():
        first, sizes = indices[0], [tensors[index].numel() for index in indices]
        flat = _join([tensors[index] for index in indices]).view(tensors[first].dtype)
        mean = torch.empty_like(flat)
        real = flat.dtype.to_real()  # a complex number counts as two
        encoders.append(Encoder(flat.view(real), mean.view(real), weights[first], first < counted))
        for index, its_copy, its_mean in zip(indices, flat.split(sizes), mean.split(sizes), strict=True):
            own[index], means[index] = its_copy.view_as(tensors[index]), its_mean.view_as(tensors[index])
    encoders.sort(key=lambda encoder: -encoder.own.itemsize)  # so that all numbers in a message are aligned
    what = f"the average of {sum(tensor.nbytes for tensor in tensors)} bytes"
    return Average(own, means, *all_reduce(collectives, what, encoders, bytes_a_second))


@torch.no_grad()
def copy_from_first(collectives: Collectives, tensors: Sequence[Tensor]) -> None:
    """Overwrite every tensor, in place, with that of the first worker."""
    if collectives.is_alone or len(collectives.world.workers) == 1:
        return
    digests_by_worker = collectives.gather_values("a comparison of weights", [*map(checksum, tensors)]).values()
    differing = [tensor for tensor, *digests in zip(tensors, *digests_by_worker, strict=True) if len({*digests}) > 1]
    worker = collectives.mesh.worker

    def take_copy(attempt: Attempt) -> Share:  # the first worker may change during the transfer
        joined = _join(differing)
        with Activity("copying the first worker's weights to all", len(joined), is_shown=collectives.mesh.is_speaker):
            for size_bytes in _spread(attempt, worker, joined):
                count_bytes(size_bytes)
        for tensor, value in zip(differing, joined.split([tensor.nbytes for tensor in differing]), strict=True):
            if worker != attempt.workers[0]:
                tensor.copy_(value.clone().view(tensor.dtype).view(tensor.shape))
        return Share()

    if differing:  # all workers may have initialised or loaded the same weights
        collectives.gather("a copy of the first worker's weights", take_copy)


def _spread(attempt: Attempt, worker: int, joined: Tensor) -> Iterator[int]:
    """Overwrite `joined` with the first worker's bytes, and yield the size of each piece that has been passed.

    Each worker forwards every piece to the next as it arrives. The second confirms them to the first, but for the last.
    """
    rank = attempt.workers.index(worker)
    next_workers = attempt.workers[rank + 1 : rank + 2]  # one worker, or none after the last
    pieces = joined.tensor_split(min(len(joined) // _LEAST_PASSED_BYTES + 1, _MOST_PIECES))
    for phase, piece in enumerate(pieces, start=_FIRST_FREE_PHASE):
        if rank > 0:
            previous = attempt.workers[rank - 1]
            piece.copy_(attempt.receive([previous], phase)[previous].body)
        attempt.send(dict.fromkeys(next_workers, Share(body=piece)), phase)
        if rank == 1 and piece is not pieces[-1]:
            attempt.send({attempt.workers[0]: Share()}, phase)
        if rank > 0:
            yield len(piece)
    if rank == 0 and next_workers:
        for phase, piece in enumerate(pieces[:-1], start=_FIRST_FREE_PHASE):
            attempt.receive(next_workers, phase)
            yield len(piece)


def _join(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate the bytes of the tensors into one tensor on the CPU."""
    joined = torch.empty(sum(tensor.nbytes for tensor in tensors), dtype=torch.uint8, device="cpu")
    for target, tensor in zip(joined.split([tensor.nbytes for tensor in tensors]), tensors, strict=True):
        target.copy_(as_bytes(tensor))  # copy one by one, or tensors from a GPU would be in memory twice
    return joined
