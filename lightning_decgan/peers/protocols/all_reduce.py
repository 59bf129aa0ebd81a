"""Takes the weighted mean of many numbers over all workers. All get the same bits, also on different machines.

The numbers travel in pieces, with one collective for each, so that a broken connection repeats only that piece. An
`Encoder` decides how they are written: as they are, or in a subclass rounded.
A piece takes two phases:

    1. each worker gets one shard of everybody's numbers, and averages it
    2. each worker sends that shard of the mean to all others

If the piece is small, each worker sends all its numbers to all, which saves one network latency. So do two workers that
round their numbers: they send no more bytes that way, and the mean need not be rounded again.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_decgan.launch.activity import count_bytes
from lightning_decgan.peers.protocols.collectives import Attempt, Collectives, Share, Shares

Weights = Mapping[int, float] | None
"""Each worker's weight in a mean, which is 0 if it is not listed. None takes the numbers of the first worker alone."""

_BLOCK = 256  # numbers are divided only at multiples of this, so that an encoder may round them in blocks
_PART_NUMBERS = 1 << 16  # most numbers that are averaged at a time, so that they stay in the CPU core's cache
_PIECE_SECONDS, _LEAST_PIECE_BYTES, _MOST_PIECE_BYTES = 1.5, 1 << 16, 1 << 24  # pieces in transit take memory
_THIN_BYTES_A_SECOND, _THIN_PIECE_SECONDS, _THIN_PIECE_BYTES = 125_000, 0.25, (8_000, 20_000)
_SPARE_SECONDS, _MOST_SPARE_BYTES = 0.05, 1 << 16  # what a worker may send in addition, to save a phase


class Encoder:
    """Turns this worker's numbers into bytes, and stores their mean. This class sends them exactly.

    Args:
        own: a flat tensor of reals in main memory.
        mean: a tensor like it, which gets the mean.
        weights: the workers' weights in the mean.
        is_counted: whether the numbers count towards the distance and the norm that `all_reduce` returns.
    """

    is_exact = True

    def __init__(self, own: Tensor, mean: Tensor, weights: Weights, is_counted: bool = False) -> None:
        self.own, self.mean, self.weights, self.is_counted = own, mean, weights, is_counted

    def size_bytes(self, count: int) -> int:
        """Return about how long `encode` makes `count` numbers.

        Pieces are cut by this size. So all workers must get the same, and it must add up exactly over blocks of 256.
        """
        return count * self.own.itemsize

    def read(self, numbers: slice) -> Tensor:
        """Return some of this worker's numbers."""
        return self.own[numbers]

    def encode(self, values: Tensor) -> Tensor:
        """Return the bytes of some numbers."""
        return values.view(torch.uint8)

    def decode(self, unread: Tensor, count: int) -> tuple[Tensor, Tensor]:
        """Return the numbers with which some bytes begin, and the bytes after them. All must get the same bits."""
        content, rest = unread.tensor_split([self.size_bytes(count)])
        return content.view(self.own.dtype), rest

    def write(self, numbers: slice, mean: Tensor) -> None:
        """Store the mean of some numbers."""
        self.mean[numbers] = mean


class _Part(NamedTuple):
    """Consecutive numbers of one encoder."""

    encoder: Encoder
    numbers: slice

    @property
    def length(self) -> int:
        return int(self.numbers.stop - self.numbers.start)

    @property
    def size_bytes(self) -> int:
        return self.encoder.size_bytes(self.length)


def all_reduce(
    collectives: Collectives, what: str, encoders: Sequence[Encoder], bytes_a_second: float
) -> tuple[float, float]:
    """Let each encoder `write` the mean of its numbers. All workers must call this, with the same arguments.

    Args:
        collectives: the collectives through which all workers take part.
        what: a description of the call.
        encoders: the numbers. Their bytes are joined in this order.
        bytes_a_second: the bandwidth of the slowest worker's line.

    Returns:
        The workers' distance from the mean, `sqrt(mean_i |x_i - x_mean|^2)`, and the norm `|x_mean|`.
    """
    parts = [_Part(encoder, slice(0, len(encoder.mean))) for encoder in encoders]
    workers = max((len(encoder.weights or ()) for encoder in encoders), default=0)
    pieces = _divide(parts, math.ceil(_size_bytes(parts) / _piece_bytes(bytes_a_second, workers)))
    return _AllReduce(collectives, min(_SPARE_SECONDS * bytes_a_second, _MOST_SPARE_BYTES)).run(what, pieces)


def _piece_bytes(bytes_a_second: float, workers: int) -> float:
    """Return the size of a piece. A long one makes up for its latencies.

    But the router of a very thin line queues only a few packets. Several connections that send at once overflow it, and
    then repeat a third of their bytes.
    """
    if workers > 2 and bytes_a_second < _THIN_BYTES_A_SECOND:
        least, most = _THIN_PIECE_BYTES
        return min(max(_THIN_PIECE_SECONDS * bytes_a_second, least), most)
    return min(max(_PIECE_SECONDS * bytes_a_second, _LEAST_PIECE_BYTES), _MOST_PIECE_BYTES)


class _AllReduce:
    """One mean. While a piece is under way, it reads the one before it and encodes the one after it."""

    def __init__(self, collectives: Collectives, spare_bytes: float) -> None:
        self._collectives, self._worker, self._spare_bytes = collectives, collectives.mesh.worker, spare_bytes
        self._squares = [0.0, 0.0]  # of the distance and the norm
        self._is_alone = False  # in the last attempt
        self._divided: dict[tuple[int, int], list[list[_Part]]] = {}
        self._unread: list[tuple[list[_Part], Shares]] = []  # a piece that has arrived
        self._ahead: tuple[object, Shares] = None, {}  # a piece and its workers, with their `_outgoing` shares

    def run(self, what: str, pieces: list[list[_Part]]) -> tuple[float, float]:
        for piece, following in itertools.pairwise([*pieces, []]):
            shares = self._collectives.gather(what, partial(self._share, piece, following))
            if self._is_alone:  # rounding would only add an error, and `gather` may repeat the share for every rank
                for encoder, numbers in piece:
                    encoder.write(numbers, own := encoder.read(numbers))
                    self._squares[1] += squared_norm(own) if encoder.is_counted else 0.0
            else:
                self._unread.append((piece, shares))
            count_bytes(_size_bytes(piece))
        self._work_ahead([], ())
        squared_distance, squared_mean = self._squares
        return math.sqrt(squared_distance), math.sqrt(squared_mean)

    def _shards(self, piece: list[_Part], workers: int) -> list[list[_Part]]:
        """Return each worker's shard of a piece. The result is kept, as sending, averaging and reading all need it."""
        if (key := (id(piece), workers)) not in self._divided:
            self._divided[key] = _divide(piece, workers)
        return self._divided[key]

    def _has_one_phase(self, piece: list[_Part], workers: int) -> bool:
        if workers == 1 or (workers == 2 and not all(part.encoder.is_exact for part in piece)):
            return True
        return _size_bytes(piece) * max(workers - 2, 1) <= self._spare_bytes

    def _share(self, piece: list[_Part], following: list[_Part], attempt: Attempt) -> Share:
        """Return what this worker sends in the last phase: its own numbers, or its shard of the mean."""
        workers = attempt.workers
        self._is_alone = len(workers) == 1
        outgoing = self._outgoing(piece, workers)
        attempt.meanwhile = partial(self._work_ahead, following, workers)
        if self._has_one_phase(piece, len(workers)):
            return outgoing[self._worker]
        shard, squares = self._shards(piece, len(workers))[workers.index(self._worker)], [0.0, 0.0]
        means = _means(shard, attempt.all_to_all(outgoing, 0), squares)
        body = _joined([part.encoder.encode(mean) for part, mean in means])
        return Share(squares, body)

    def _outgoing(self, piece: list[_Part], workers: Sequence[int]) -> Shares:
        """Return the numbers that each worker gets from this one in the first phase. The last result is kept."""

        def encoded(parts: list[_Part]) -> Share:
            sent = (part for part in parts if self._worker in senders(part.encoder.weights, workers))
            return Share(body=_joined([encoder.encode(encoder.read(numbers)) for encoder, numbers in _merged(sent)]))

        if self._ahead[0] != (piece, workers):
            if self._has_one_phase(piece, len(workers)):
                share = encoded(piece)
                # In a single phase this worker may finish, and change its numbers, before its message has left.
                if len(workers) > 1:
                    share = Share(body=share.body.clone())
                shares = dict.fromkeys(workers, share)
            else:
                shares = dict(zip(workers, map(encoded, self._shards(piece, len(workers))), strict=True))
            self._ahead = (piece, workers), shares
        return self._ahead[1]

    def _work_ahead(self, following: list[_Part], workers: Sequence[int]) -> None:
        while self._unread:
            self._read(*self._unread.pop())
        self._outgoing(following, workers)

    def _read(self, piece: list[_Part], shares: Shares) -> None:
        """Write a piece of the mean, from what `_share` has returned on all workers."""
        if self._has_one_phase(piece, len(shares)):
            for (encoder, numbers), mean in _means(piece, shares, self._squares):
                encoder.write(numbers, mean)
            return
        for shard, share in zip(self._shards(piece, len(shares)), shares.values(), strict=True):
            self._squares = [total + its for total, its in zip(self._squares, share.value, strict=True)]
            unread = share.body
            for part in shard:
                mean, unread = part.encoder.decode(unread, part.length)
                part.encoder.write(part.numbers, mean)


def senders(weights: Weights, workers: Sequence[int]) -> dict[int, float]:
    """Return those of the workers that count, with their weights. If none has a weight, all count equally."""
    if weights is None:
        return {workers[0]: 1.0}
    counted = {worker: weights[worker] for worker in workers if weights.get(worker, 0.0) > 0}
    # Weights of 1 add no rounding error.
    return counted if len({*counted.values()}) > 1 else dict.fromkeys(counted or workers, 1.0)


def _means(parts: list[_Part], shares: Shares, squares: list[float]) -> Iterator[tuple[_Part, Tensor]]:
    """Yield each part with the mean of what the workers have sent. Add the squared distance and norm to `squares`.

    Sums are taken in float64, so that the mean of equal values is exactly that value.
    """
    unread = {worker: share.body for worker, share in shares.items()}
    for part in parts:
        weights, values = senders(part.encoder.weights, [*shares]), []
        for worker in weights:
            numbers, unread[worker] = part.encoder.decode(unread[worker], part.length)
            values.append(numbers)
        # Products and sums are separate operations, as only some processors would fuse them, and round differently.
        terms = (
            each if weight == 1 else each.double() * weight
            for each, weight in zip(values, weights.values(), strict=True)
        )
        total = next(terms).to(torch.float64, copy=True)
        for term in terms:
            total.add_(term)
        mean = total.div_(sum(weights.values())).to(values[0].dtype)
        if part.encoder.is_counted:
            squares[0] += sum(squared_norm(each - mean) for each in values) / len(values)
            squares[1] += squared_norm(mean)
        yield part, mean


def _merged(parts: Iterable[_Part]) -> Iterator[_Part]:
    """Join the consecutive parts of each exact encoder, whose numbers can then be sent without a copy."""
    for encoder, group in itertools.groupby(parts, lambda part: part.encoder):
        alike = [*group]
        yield from (
            [_Part(encoder, slice(alike[0].numbers.start, alike[-1].numbers.stop))] if encoder.is_exact else alike
        )


def _divide(parts: list[_Part], count: int) -> list[list[_Part]]:
    """Divide the numbers of some parts into `count` consecutive lists of about the same size in bytes."""
    lists: list[list[_Part]] = [[] for _ in range(count)]
    total_bytes, done_bytes = _size_bytes(parts), 0
    for encoder, numbers in parts:
        start = numbers.start
        while start < numbers.stop:
            index = done_bytes * count // total_bytes
            room_bytes = (index + 1) * total_bytes / count - done_bytes
            length = min(math.ceil(room_bytes / encoder.size_bytes(_BLOCK)) * _BLOCK, _PART_NUMBERS)
            lists[index].append(part := _Part(encoder, slice(start, min(start + length, numbers.stop))))
            start, done_bytes = part.numbers.stop, done_bytes + part.size_bytes
    return lists


def _size_bytes(parts: list[_Part]) -> int:
    return sum(part.size_bytes for part in parts)


def _joined(contents: list[Tensor]) -> Tensor:
    return torch.cat(contents) if len(contents) > 1 else next(iter(contents), Share().body)


def wide_norm(flat: Tensor) -> Tensor:
    """Return the L2 norm, on the tensor's device. It is summed in float32, or in float64 for double precision."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    wide = torch.float64 if real.dtype == torch.float64 else torch.float32
    norm: Tensor = torch.linalg.vector_norm(real.detach(), dtype=wide)
    return norm


def squared_norm(flat: Tensor) -> float:
    """Return the square of `wide_norm` as a number."""
    norm = float(wide_norm(flat))
    return norm * norm  # norm ** 2 raises OverflowError where this is infinite
