"""The mean of large tensors on a slow line, in a few bits a number. All workers get exactly the same result.

A worker sends the rounded difference between its tensor and a reference that all workers have:

    "point"     the public point of the link between two workers, which gossip keeps near both (`compression/auto.py`)
    "origin"    the weights with which the run began
    a source    for a moving average, the mean of the trained tensor that it follows
    "zero"      for trained tensors, if nothing better is common to all

Each tensor takes the reference that needs the fewest bits to keep the error below a tolerance. That is two thirds of
the workers' distance from their mean, so that the result is nearer to the exact mean than any worker. Where workers
nearly agree, it is what 8 bits lose of the way from the origin. Both shrink with the learning rate. A moving average
has half the tolerance of its source: the workers' averages are nearer to each other, and are what users sample from.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.gossip.model.inventory import find_sources
from lightning_decgan.gossip.tensors.fragments import BLOCK, read_elements
from lightning_decgan.gossip.tensors.rounding import restore_blocks, round_blocks, rounded_bytes
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.peers.protocols.all_reduce import Encoder, Weights, all_reduce, senders, squared_norm
from lightning_decgan.peers.protocols.checksum import checksum
from lightning_decgan.peers.protocols.collectives import Collectives, Share
from lightning_decgan.utils.casting import convert

References = Mapping[str, Mapping[str, Tensor]]
"""Tensors in main memory that the other workers may have too, by their kind and then by their name."""

_LEAST_NUMBERS = 4096  # smaller tensors, such as biases and the statistics of normalization layers, stay exact
_DTYPES = torch.float32, torch.bfloat16, torch.float16
_SAMPLED_NUMBERS, _SAMPLED_BLOCKS = 128, 64  # of each tensor: to estimate the workers' distance, and a rounding error
_TOLERANCE, _OF_SOURCE = 2 / 3, 1 / 2
_BITS = (2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16)
_PASS_BITS = 8  # the most bits of one rounding; with more, its error is rounded and sent as well
_SOURCE_DISTANCE = 0.5  # a moving average is at most this fraction of its norm away from its source
_NEGLIGIBLE = 1e-4  # a worker sends nothing if its weight is below this fraction of the largest


class _Rounded(Encoder):
    """Sends a tensor's difference from a reference, in `bits` a number. It may have any shape and device."""

    is_exact = False

    def __init__(self, own: Tensor, mean: Tensor, reference: Tensor, weights: Weights, bits: int) -> None:
        super().__init__(own, mean.view(-1), weights)
        self._reference, self._passes = reference.reshape(-1), _passes(bits)

    def size_bytes(self, count: int) -> int:
        return sum(rounded_bytes(count, bits) for bits in self._passes)

    def read(self, numbers: slice) -> Tensor:
        return convert(read_elements(self.own, numbers), "cpu", torch.float32) - self._reference[numbers]

    def encode(self, values: Tensor) -> Tensor:
        bits, *further = self._passes
        content = round_blocks(values, bits)
        if not further:
            return content
        return torch.cat([content, round_blocks(values - restore_blocks(content, len(values), bits), *further)])

    def decode(self, content: Tensor, count: int) -> Tensor:
        bits, *further = self._passes
        first, rest = content.tensor_split([rounded_bytes(count, bits)])
        values = restore_blocks(first, count, bits)
        return values.add_(restore_blocks(rest, count, *further)) if further else values

    def write(self, numbers: slice, mean: Tensor) -> None:
        self.mean[numbers] = mean + self._reference[numbers]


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
        self._collectives, self._tensors = collectives, tensors
        self._weights = {name: _without_negligible(each) for name, each in weights.items()}
        large = {
            name: each for name, each in tensors.items() if each.dtype in _DTYPES and each.numel() >= _LEAST_NUMBERS
        }
        self._trained = {name: each for name, each in large.items() if name in gossiped and isinstance(each, Parameter)}
        self._untrained = {name: each for name, each in large.items() if name not in gossiped}
        self.means: dict[str, Tensor] = {}
        self.distance = 0.0
        self._encoders: dict[str, Encoder] = {}  # of the tensors that must be sent

    @property
    def size_bytes(self) -> int:
        """The size of one worker's rounded tensors."""
        return sum(encoder.size_bytes(len(encoder.mean)) for encoder in self._encoders.values())

    def send(self, bytes_a_second: float) -> None:
        """Fill `means`."""
        for names in (self._trained, self._untrained):  # the means of the first are references for the second
            encoders = [encoder for name, encoder in self._encoders.items() if name in names]
            all_reduce(self._collectives, "a rounded mean", encoders, bytes_a_second)

    def plan(self, references: References) -> None:
        """Agree on which tensors are rounded, against which reference, and to how many bits."""
        if not self._trained:
            return
        known = {name: self._known(name, references) for name in (*self._trained, *self._untrained)}
        # The kind "own" shows whether the workers have the same values already.
        checksums = [{kind: checksum(each) for kind, each in known[name].items()} for name in known]
        body = torch.cat([_sample(tensor, _SAMPLED_NUMBERS) for tensor in self._trained.values()]).view(torch.uint8)
        shares = self._collectives.gather("a comparison of weights", Share(checksums, body))
        checksums_by_worker = [share.value for share in shares.values()]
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
                tolerance = _OF_SOURCE * tolerances[source]
                offers.append(self._offer(name, {f"mean of {source}": self._tensors[source]}, tolerance))
            else:
                offers.append({})
        offers_by_worker = self._collectives.gather_values("a comparison of weights", offers)
        source_means: dict[str, Tensor] = {}
        for index, name in enumerate(known):
            counted = senders(self._weights[name], [*offers_by_worker])
            self._choose(name, known[name] | source_means, [offers_by_worker[worker][index] for worker in counted])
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
            own, weights = self._tensors[name], senders(self._weights[name], [*shares])
            total = sum(weights.values())
            mean = sum(weight * samples[worker][index].double() for worker, weight in weights.items()) / total
            squares = {worker: float((each[index] - mean).square().mean()) for worker, each in samples.items()}
            squared_distance += own.numel() * sum(squares.values()) / len(squares)
            spread = math.sqrt(sum(weight * squares[worker] for worker, weight in weights.items()) / total)
            origin = common[name].get("origin")
            least = _error(_peak(own, origin), _BITS[-1] if origin is None else _PASS_BITS)
            tolerances[name] = max(_TOLERANCE * spread, least)
        self.distance = math.sqrt(squared_distance)
        return tolerances

    def _offer(self, name: str, references: Mapping[str, Tensor], tolerance: float) -> dict[str, tuple[int, float]]:
        """Return the bits that this worker needs with each reference, and the error that it expects."""
        own = self._tensors[name]
        if self._weights[name] is None or not math.isfinite(squared_norm(own)):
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
            (bits, _), kind = min((max(offer[kind] for offer in offers), kind) for kind in kinds)
            self.means[name] = torch.empty(own.shape, dtype=own.dtype, device="cpu")
            self._encoders[name] = _Rounded(own, self.means[name], references[kind], self._weights[name], bits)


def _without_negligible(weights: Weights) -> Weights:
    if not weights:
        return weights
    return {worker: weight for worker, weight in weights.items() if weight > _NEGLIGIBLE * max(weights.values())}


def _passes(bits: int) -> list[int]:
    return [bits] if bits <= _PASS_BITS else [_PASS_BITS, bits - _PASS_BITS]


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
