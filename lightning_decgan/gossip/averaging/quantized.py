"""The mean of large tensors on a slow line, in a few bits a number. All workers get exactly the same result.

A worker sends the rounded difference between its tensor and a reference that all workers have:

    "point"     the public point of the link between two workers, which gossip keeps near both (`compression/auto.py`)
    "origin"    the weights with which the run began
    a source    for a moving average, the mean of the trained tensor that it follows
    "zero"      for trained tensors, if nothing better is common to all

Each tensor takes the reference that needs the fewest bits to keep the error below a tolerance. That is a third of the
workers' distance from their mean, so that the result is much nearer to the exact mean than any worker. Where workers
nearly agree, it is what 8 bits lose of the way from the origin. Both shrink with the learning rate.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.gossip.model.inventory import find_sources
from lightning_decgan.gossip.tensors.fragments import BLOCK
from lightning_decgan.gossip.tensors.rounding import restore_blocks, round_blocks, rounded_bytes
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.peers.protocols.averages import squared_norm
from lightning_decgan.peers.protocols.checksum import checksum
from lightning_decgan.peers.protocols.collectives import Attempt, Collectives, Share, Shares
from lightning_decgan.utils.casting import convert

References = Mapping[str, Mapping[str, Tensor]]
"""Tensors in main memory that the other workers may have too, by their kind and then by their name."""

Weights = Mapping[int, float]
"""Each worker's weight in a mean."""

_LEAST_NUMBERS = 4096  # smaller tensors, such as biases and the statistics of normalization layers, stay exact
_DTYPES = torch.float32, torch.bfloat16, torch.float16
_SAMPLED_NUMBERS, _SAMPLED_BLOCKS = 128, 64  # of each tensor: to estimate the workers' distance, and a rounding error
_TOLERANCE = 1 / 3
_BITS = (4, 5, 6, 7, 8, 10, 12, 14, 16)
_PASS_BITS = 8  # the most bits of one rounding; with more, its error is rounded and sent as well
_SOURCE_DISTANCE = 0.5  # a moving average is at most this fraction of its norm away from its source
_NEGLIGIBLE = 1e-4  # a worker sends nothing if its weight is below this fraction of the largest
_PART_NUMBERS = 1 << 18  # most numbers that are rounded at a time, so that they stay in the CPU's cache


class _Part(NamedTuple):
    """Consecutive numbers of a tensor, and the bits in which each is sent."""

    name: str
    numbers: slice
    bits: int

    @property
    def length(self) -> int:
        return int(self.numbers.stop - self.numbers.start)

    @property
    def size_bytes(self) -> int:
        return sum(rounded_bytes(self.length, bits) for bits in _passes(self.bits))


class QuantizedAverage:
    """One rounded mean. All workers must call `plan`, and then `send`.

    Args:
        collectives: the collective operations among all workers.
        tensors: all tensors of the mean by name. They are not modified.
        weights: the workers' weights for each of them.
        gossiped: the names of those that workers exchange between their steps.

    Attributes:
        means: the tensors that are averaged here, in main memory. `send` fills them. The rest need an exact mean.
        distance: an estimate of `sqrt(mean_i |x_i - x_mean|^2)` over the trained ones.
    """

    def __init__(
        self,
        collectives: Collectives,
        tensors: Mapping[str, Tensor],
        weights: Mapping[str, Weights],
        gossiped: Collection[str],
    ) -> None:
        self._collectives, self._worker = collectives, collectives.mesh.worker
        self._tensors, self._weights = tensors, weights
        large = {
            name: each for name, each in tensors.items() if each.dtype in _DTYPES and each.numel() >= _LEAST_NUMBERS
        }
        self._trained = {name: each for name, each in large.items() if name in gossiped and isinstance(each, Parameter)}
        self._untrained = {name: each for name, each in large.items() if name not in gossiped}
        self.means: dict[str, Tensor] = {}
        self.distance = 0.0
        self._references: dict[str, Tensor] = {}
        self._bits: dict[str, int] = {}  # of the tensors that must be sent
        self._unread: list[tuple[list[_Part], Shares]] = []  # a piece that has arrived
        self._ahead: tuple[object, Shares] = None, {}  # a piece and its workers, with their `_outgoing` shares

    @property
    def size_bytes(self) -> int:
        """The size of one worker's rounded tensors."""
        return sum(
            _Part(name, slice(0, self.means[name].numel()), bits).size_bytes for name, bits in self._bits.items()
        )

    # ---- choosing references and bits ----

    def plan(self, references: References) -> None:
        """Agree on which tensors are rounded, against which reference, and to how many bits."""
        if not self._trained:
            return
        known = {name: self._known(name, references) for name in (*self._trained, *self._untrained)}
        # The kind "own" shows whether the workers have the same values already.
        checksums = [{kind: checksum(each) for kind, each in known[name].items()} for name in known]
        body = torch.cat([_sample(tensor, _SAMPLED_NUMBERS) for tensor in self._trained.values()]).view(torch.uint8)
        is_finite = all(math.isfinite(squared_norm(each)) for each in self._tensors.values() if each.requires_grad)
        shares = self._collectives.gather("a comparison of weights", Share([is_finite, checksums], body))
        are_finite, checksums_by_worker = zip(*(share.value for share in shares.values()), strict=True)
        if not all(are_finite):
            return  # the exact mean leaves such a worker out
        for name, own, *theirs in zip([*known], checksums, *checksums_by_worker, strict=True):
            known[name] = {
                kind: known[name][kind] for kind in own if all(each.get(kind) == own[kind] for each in theirs)
            }
        tolerances = self._tolerances(shares, known)
        sources = find_sources(self._untrained, self._trained, within=_SOURCE_DISTANCE)
        offers = []
        for name in known:
            if name in tolerances:
                offers.append(self._offer(name, known[name], tolerances[name]))
            elif source := sources.get(name):
                offers.append(self._offer(name, {f"mean of {source}": self._tensors[source]}, tolerances[source]))
            else:
                offers.append({})
        offers_by_worker = self._collectives.gather_values("a comparison of weights", offers)
        source_means: dict[str, Tensor] = {}
        for index, name in enumerate(known):
            senders = _senders(self._weights[name], [*offers_by_worker])
            self._choose(name, known[name] | source_means, [offers_by_worker[worker][index] for worker in senders])
            if name in self.means:
                source_means[f"mean of {name}"] = self.means[name]

    def _known(self, name: str, references: References) -> dict[str, Tensor]:
        """Return this worker's tensor and the references that it has for it."""
        own = self._tensors[name]
        found = {kind: by_name[name] for kind, by_name in references.items() if name in by_name}
        return {"own": own} | {kind: each for kind, each in found.items() if each.numel() == own.numel()}

    def _tolerances(self, shares: Mapping[int, Share], common: References) -> dict[str, float]:
        """Return the allowed root mean square error of each trained tensor, and estimate `distance`."""
        sizes = [len(sample(tensor, _SAMPLED_NUMBERS)) for tensor in self._trained.values()]
        samples = {worker: share.body.view(torch.float32).split(sizes) for worker, share in shares.items()}
        tolerances, squared_distance = {}, 0.0
        for index, name in enumerate(self._trained):
            own, senders = self._tensors[name], _senders(self._weights[name], [*shares])
            mean = sum(weight * samples[worker][index].double() for worker, weight in senders.items())
            squares = {worker: float((each[index] - mean).square().mean()) for worker, each in samples.items()}
            squared_distance += own.numel() * sum(squares.values()) / len(squares)
            spread = math.sqrt(sum(weight * squares[worker] for worker, weight in senders.items()))
            origin = common[name].get("origin")
            least = _error(_peak(own, origin), _BITS[-1] if origin is None else _PASS_BITS)
            tolerances[name] = max(_TOLERANCE * spread, least)
        self.distance = math.sqrt(squared_distance)
        return tolerances

    def _offer(self, name: str, references: Mapping[str, Tensor], tolerance: float) -> dict[str, tuple[int, float]]:
        """Return the bits that this worker needs with each reference, and the error that it expects."""
        own = self._tensors[name]
        if not math.isfinite(squared_norm(own)):
            return {}
        peaks = {kind: _peak(own, each) for kind, each in references.items()} | {"zero": _peak(own, None)}
        offer = {}
        for kind, peak in peaks.items():
            if enough := [bits for bits in _BITS if bits < 8 * own.itemsize and _error(peak, bits) <= tolerance]:
                offer[kind] = enough[0], _error(peak, enough[0])
        return offer

    def _choose(self, name: str, references: Mapping[str, Tensor], offers: Sequence[Mapping[str, list[int]]]) -> None:
        """Take the best reference that all senders offer for a tensor, if there is one."""
        own = self._tensors[name]
        if "own" in references:
            self.means[name] = torch.empty(own.shape, dtype=own.dtype, device="cpu").copy_(own)
            return
        references = {**references, "zero": torch.zeros((), device="cpu").expand(own.numel())}
        kinds = [kind for kind in offers[0] if kind in references and all(kind in offer for offer in offers)]
        if kinds:
            (self._bits[name], _), kind = min((max(offer[kind] for offer in offers), kind) for kind in kinds)
            self._references[name] = references[kind].reshape(-1)
            self.means[name] = torch.empty(own.shape, dtype=own.dtype, device="cpu")

    # ---- sending ----

    def send(self, piece_bytes: int) -> None:
        """Fill `means`, in one collective for about each `piece_bytes`. A broken connection repeats only that one."""
        for names in (self._trained, self._untrained):  # the means of the first are references for the second
            pieces = self._pieces([name for name in names if name in self._bits], piece_bytes)
            for piece, following in itertools.pairwise([*pieces, []]):
                shares = self._collectives.gather("a rounded mean", partial(self._share, piece, following))
                if self._collectives.is_alone or len(shares) == 1:
                    for part in piece:
                        self.means[part.name].view(-1)[part.numbers] = self._own(part)
                else:
                    self._unread.append((piece, shares))
                self._collectives.count_bytes(sum(part.size_bytes for part in piece))
            self._work_ahead([], ())

    def _pieces(self, names: Sequence[str], piece_bytes: int) -> Iterator[list[_Part]]:
        piece, size_bytes = [], 0
        for name in names:
            count, bits = self.means[name].numel(), self._bits[name]
            # A piece has several parts for each worker, so that their shards are about equal.
            length = min(max(2 * piece_bytes // bits // len(self._weights[name]) // BLOCK, 1) * BLOCK, _PART_NUMBERS)
            for start in range(0, count, length):
                piece.append(_Part(name, slice(start, min(start + length, count)), bits))
                size_bytes += piece[-1].size_bytes
                if size_bytes >= piece_bytes:
                    yield piece
                    piece, size_bytes = [], 0
        if piece:
            yield piece

    def _share(self, piece: list[_Part], following: list[_Part], attempt: Attempt) -> Share:
        """Return this worker's own numbers if there are two workers. With more, each averages a shard for all."""
        workers = attempt.workers
        if len(workers) == 1:
            return Share()
        outgoing = self._outgoing(piece, workers)
        attempt.meanwhile = partial(self._work_ahead, following, workers)
        if len(workers) == 2:
            return outgoing[self._worker]
        shard = piece[workers.index(self._worker) :: len(workers)]
        return _joined([_encode(mean, part) for part, mean in self._averaged(shard, attempt.all_to_all(outgoing, 0))])

    def _outgoing(self, piece: list[_Part], workers: Sequence[int]) -> Shares:
        """Return the rounded numbers that each worker gets from this one. The last result is kept."""
        if self._ahead[0] != (piece, workers):
            if len(workers) == 2:
                shares = dict.fromkeys(workers, self._rounded(piece, workers))
            else:
                shares = {
                    each: self._rounded(piece[rank :: len(workers)], workers) for rank, each in enumerate(workers)
                }
            self._ahead = (piece, workers), shares
        return self._ahead[1]

    def _work_ahead(self, following: list[_Part], workers: Sequence[int]) -> None:
        """While a piece is under way, read the one before it and round the one after it."""
        while self._unread:
            self._read(*self._unread.pop())
        self._outgoing(following, workers)

    def _read(self, piece: list[_Part], shares: Mapping[int, Share]) -> None:
        """Write a piece of the means, from what `_share` has returned on all workers."""
        if len(shares) == 2:
            shards = [(piece, shares)]
        else:
            shards = [(piece[rank :: len(shares)], {worker: shares[worker]}) for rank, worker in enumerate(shares)]
        for shard, its_shares in shards:
            for part, mean in self._averaged(shard, its_shares):
                self.means[part.name].view(-1)[part.numbers] = mean.add_(self._references[part.name][part.numbers])

    def _own(self, part: _Part) -> Tensor:
        own = self._tensors[part.name].detach()
        width = own.numel() // len(own)  # take whole rows first, as flattening may copy a tensor
        first_row, skipped = divmod(part.numbers.start, width)
        rows = own[first_row : math.ceil(part.numbers.stop / width)]
        return convert(rows.reshape(-1)[skipped : skipped + part.length], "cpu", torch.float32)

    def _rounded(self, parts: list[_Part], workers: Sequence[int]) -> Share:
        """Return this worker's differences from the references, for the parts in which it has weight."""
        sent = (part for part in parts if self._worker in _senders(self._weights[part.name], workers))
        return _joined([_encode(self._own(part) - self._references[part.name][part.numbers], part) for part in sent])

    def _averaged(self, parts: list[_Part], shares: Mapping[int, Share]) -> Iterator[tuple[_Part, Tensor]]:
        """Yield each part with the weighted mean of the differences that the workers have sent for it."""
        unread = {worker: share.body for worker, share in shares.items()}
        for part in parts:
            mean = torch.zeros(part.length, dtype=torch.float32, device="cpu")
            for worker, weight in _senders(self._weights[part.name], [*shares]).items():
                for bits in _passes(part.bits):
                    content, unread[worker] = unread[worker].tensor_split([rounded_bytes(part.length, bits)])
                    # These are two operations, because only some processors would fuse them, and round differently.
                    mean.add_(restore_blocks(content, part.length, bits).mul_(weight))
            yield part, mean


def _senders(weights: Weights, workers: Sequence[int]) -> dict[int, float]:
    """Return those of the workers that count, with weights that sum to 1. If none has a weight, all count equally."""
    least = _NEGLIGIBLE * max(weights.get(worker, 0.0) for worker in workers)
    counted = {worker: weights[worker] for worker in workers if weights.get(worker, 0.0) > least}
    counted = counted or dict.fromkeys(workers, 1.0)
    total = math.fsum(counted.values())
    return {worker: weight / total for worker, weight in counted.items()}


def _passes(bits: int) -> list[int]:
    return [bits] if bits <= _PASS_BITS else [_PASS_BITS, bits - _PASS_BITS]


def _encode(difference: Tensor, part: _Part) -> Tensor:
    bits, *further = _passes(part.bits)
    content = round_blocks(difference, bits)
    if not further:
        return content
    return torch.cat([content, round_blocks(difference - restore_blocks(content, part.length, bits), *further)])


def _joined(contents: list[Tensor]) -> Share:
    return Share(body=torch.cat(contents)) if contents else Share()


def _error(peak: float, bits: int) -> float:
    """Return the root mean square error of rounding blocks whose largest magnitude is `peak`."""
    return float(peak / math.prod(2**each - 2 for each in _passes(bits)) / math.sqrt(3))


def _peak(tensor: Tensor, reference: Tensor | None) -> float:
    """Estimate the root mean square over blocks of a tensor's largest difference from a reference."""
    blocks = _sample(tensor, _SAMPLED_BLOCKS, BLOCK)
    if reference is not None:
        blocks = blocks - _sample(reference, _SAMPLED_BLOCKS, BLOCK)
    return float(blocks.view(-1, BLOCK).abs().amax(1).double().square().mean().sqrt())


def _sample(tensor: Tensor, count: int, length: int = 1) -> Tensor:
    return convert(sample(tensor, count, length), "cpu", torch.float32)
