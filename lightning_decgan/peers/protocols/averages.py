"""Applies collectives to a whole model: it takes the exact mean, or broadcasts the first worker's weights.

The mean costs two network latencies for each 16 MB.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.peers.protocols.checksum import checksum
from lightning_decgan.peers.protocols.collectives import Attempt, Collectives, Share

_PIECE_ELEMENTS = 65_536  # elements that are averaged at a time, so that they stay in the CPU core's cache
_LEAST_PASSED_BYTES, _MOST_PIECES = 1 << 17, 256  # limits on the pieces in which `_spread` sends the weights
_FIRST_FREE_PHASE = 2  # `Collectives` uses the phases 0 and 1 of a call itself
MOST_PIECE_BYTES = 1 << 24
"""The most bytes in one collective of a mean, because the parts in transit take memory."""
WORTH_ASKING_BYTES = 1 << 20
"""Below this size, sending the weights costs less than asking which workers already have them."""


class Average(NamedTuple):
    """The result of averaging tensors over all workers.

    Attributes:
        own: copies of this worker's tensors. They are in CPU memory, because a GPU may have no room for them.
        means: the mean of each tensor, also in CPU memory.
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over the first `counted` tensors.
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
    is_trained: Callable[[Tensor], bool] = lambda tensor: tensor.requires_grad,
    weight: float = 1.0,
    piece_bytes: int = MOST_PIECE_BYTES,
) -> Average:
    """Return the mean of every tensor, and the workers' distance from it. Each worker averages one shard.

    Sums are taken in float64 (complex128), so that the mean of equal values is exactly that value. A worker whose
    trained parameters are not finite is left out.

    Args:
        collectives: the collectives through which all workers take part.
        tensors: floating-point or complex tensors, with the same shapes on all workers. They are not modified.
        counted: how many tensors, from the start of the list, count towards the distance and the norm.
        is_trained: returns whether a tensor is trained. Other tensors, such as masks, need not be finite.
        weight: this worker's weight in the mean.
        piece_bytes: the most bytes in one collective.
    """
    own, means = list(tensors), list(tensors)
    distance_squared = norm_squared = 0.0
    trained = [tensor for tensor in tensors[:counted] if is_trained(tensor)]
    # The norm is a one-pass test, but it overflows for large values. `isfinite` decides those cases.
    is_finite = all(math.isfinite(squared_norm(tensor)) or bool(tensor.isfinite().all()) for tensor in trained)
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
        indices = [index for index, tensor in enumerate(tensors) if tensor.dtype == dtype]
        flat = _join([tensors[index] for index in indices]).view(dtype)
        counted_elements = sum(tensors[index].numel() for index in indices if index < counted)
        what = f"the average of {len(flat)} {str(dtype).removeprefix('torch.')}"
        mean, worker = torch.empty_like(flat), collectives.mesh.worker
        length = piece_bytes // dtype.itemsize
        for piece, target in zip(flat.split(length), mean.split(length), strict=True):
            average_shard = partial(_average_part, worker, piece, counted_elements, weight if is_finite else None)
            shares = collectives.gather(what, average_shard)
            if collectives.is_alone:  # the one shard is the whole piece, and `gather` repeats it for every rank
                shares = {worker: shares[worker]}
            squares = [share.value for share in shares.values()]
            distance_squared += sum(distance for distance, _ in squares)
            norm_squared += sum(norm for _, norm in squares)
            torch.cat([share.body for share in shares.values()], out=target.view(torch.uint8))
            collectives.count_bytes(piece.nbytes)
        sizes = [tensors[index].numel() for index in indices]
        for index, flat_copy, flat_mean in zip(indices, flat.split(sizes), mean.split(sizes), strict=True):
            own[index] = flat_copy.view_as(tensors[index])
            means[index] = flat_mean.view_as(tensors[index])
    return Average(own, means, distance_squared**0.5, norm_squared**0.5)


def _average_part(worker: int, flat: Tensor, counted: int, weight: float | None, attempt: Attempt) -> Share:
    """Return this worker's shard of the mean, with the shard's squared distance and squared norm.

    Only the first `counted` elements of the storage behind `flat` count towards distance and norm. A worker whose
    `weight` is None is left out of the mean, unless that is so for all workers.
    """
    shares = [*attempt.scatter(flat, weight).values()]
    shares = [share for share in shares if share.value is not None] or shares
    parts = [share.body.view(flat.dtype) for share in shares]
    weights = [share.value or 0.0 for share in shares]
    if len({*weights}) == 1:  # weights of 1 add no rounding error, and do not sum to 0
        weights = [1.0] * len(parts)
    mean = torch.empty_like(parts[0])
    own_shard = flat.tensor_split(len(attempt.workers))[attempt.workers.index(worker)]
    left_to_count = max(counted - int(own_shard.storage_offset()), 0)
    distance_squared = norm_squared = 0.0
    exact_dtype = torch.complex128 if flat.is_complex() else torch.float64
    for target, *pieces in zip(*(part.split(_PIECE_ELEMENTS) for part in [mean, *parts]), strict=True):
        exact = pieces[0].to(exact_dtype, copy=True).mul_(weights[0])
        for piece, piece_weight in zip(pieces[1:], weights[1:], strict=True):
            exact.add_(piece, alpha=piece_weight)
        target.copy_(exact.div_(sum(weights)))
        # Using `target` here is four times as fast as using `exact`.
        distance_squared += sum(squared_norm(piece[:left_to_count] - target[:left_to_count]) for piece in pieces)
        norm_squared += squared_norm(target[:left_to_count])
        left_to_count = max(left_to_count - len(target), 0)
    return Share([distance_squared / len(parts), norm_squared], mean.view(torch.uint8))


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
        with collectives.metered("copying the first worker's weights to all", len(joined)):
            for size_bytes in _spread(attempt, worker, joined):
                collectives.count_bytes(size_bytes)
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


def squared_norm(flat: Tensor) -> float:
    """Return the squared L2 norm. It is summed in float32, or in float64 for a tensor of double precision."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    wide = torch.float64 if real.dtype == torch.float64 else torch.float32
    norm = float(torch.linalg.vector_norm(real.detach(), dtype=wide))
    return norm * norm  # norm ** 2 raises OverflowError where this is infinite


def _join(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate the bytes of the tensors into one tensor on the CPU."""
    joined = torch.empty(sum(tensor.nbytes for tensor in tensors), dtype=torch.uint8, device="cpu")
    for target, tensor in zip(joined.split([tensor.nbytes for tensor in tensors]), tensors, strict=True):
        target.copy_(_bytes(tensor))  # copy one by one, or tensors from a GPU would be in memory twice
    return joined


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().reshape(-1).contiguous().view(torch.uint8)
