"""The mean of large tensors on a slow line, in a few bits a number. All workers get exactly the same result.

A worker sends the rounded difference between its tensor and a reference that all workers have:

    "point"     the public point of the link between two workers, which gossip keeps near both (`compression/auto.py`)
    "origin"    the weights with which the run began
    a source    for a moving average, the mean of the trained tensor that it follows
    "zero"      for trained tensors, if nothing better is common to all

Each tensor takes the reference that needs the fewest bits to keep the error below a tolerance. That is a third of the
workers' distance from their mean, so that the result is much nearer to the exact mean than any worker. Where workers
nearly agree, it is what 8 bits lose of the way from the origin. Both shrink with the learning rate. A moving average
has 0.6 of its source's tolerance: the workers' averages are nearer to each other, and are what users sample from.

In the last mean of a run that keeps a moving average, the trained tensors may be off by two thirds of that distance.
This shortens the wait for the moving average, and they are still better to resume from than a worker's own.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Parameter

from lightning_decgan.gossip.model.inventory import find_sources
from lightning_decgan.gossip.tensors.fragments import BLOCK, read_elements
from lightning_decgan.gossip.tensors.rounding import (
    LEVELS_OF_A_BYTE,
    MOST_LEVELS,
    expected_bytes,
    restore_blocks,
    round_blocks,
)
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.peers.protocols.all_reduce import Encoder, Weights, all_reduce, senders, squared_norm
from lightning_decgan.peers.protocols.collectives import Collectives, Share
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.checksum import checksum

References = Mapping[str, Mapping[str, Tensor]]
"""Tensors in main memory that the other workers may have too, by their kind and then by their name."""

_LEAST_NUMBERS = 4096  # smaller tensors, such as biases and the statistics of normalization layers, stay exact
_DTYPES = torch.float32, torch.bfloat16, torch.float16
_SAMPLED_NUMBERS, _SAMPLED_BLOCKS = 128, 64  # of each tensor: to estimate the workers' distance, and a rounding error
_TOLERANCE, _LAST_TOLERANCE, _OF_SOURCE = 1 / 3, 2 / 3, 0.6
_STEP_BY_ERROR = math.sqrt(12)  # rounding errors are spread evenly over one step
_LENGTH_BYTES = 4
_SOURCE_DISTANCE = 0.8  # many workers' weights wander far from their moving averages; see `find_sources`
_NEGLIGIBLE = 1e-4  # a worker sends nothing if its weight is below this fraction of the largest


class _Precision(NamedTuple):
    """The arguments of `round_blocks` that keep a tolerance."""

    levels: float
    most_step: float


class _Rounded(Encoder):
    """Sends a tensor's rounded difference from a reference, after its length. It may have any shape and device."""

    is_exact = False

    def __init__(self, own: Tensor, mean: Tensor, reference: Tensor, weights: Weights, precision: _Precision) -> None:
        super().__init__(own, mean.view(-1), weights)
        self._reference, self._precision = reference.reshape(-1), precision

    def size_bytes(self, count: int) -> int:
        return expected_bytes(count, self._precision.levels)

    def read(self, numbers: slice) -> Tensor:
        return convert(read_elements(self.own, numbers), "cpu", torch.float32) - self._reference[numbers]

    def encode(self, values: Tensor) -> Tensor:
        content = round_blocks(values, *self._precision)
        return torch.cat([content.new_tensor([*len(content).to_bytes(_LENGTH_BYTES)]), content])

    def decode(self, unread: Tensor, count: int) -> tuple[Tensor, Tensor]:
        end = _LENGTH_BYTES + int.from_bytes(unread[:_LENGTH_BYTES].tolist())
        return restore_blocks(unread[_LENGTH_BYTES:end], count), unread[end:]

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

    def plan(self, references: References, is_last: bool) -> None:
        """Agree on which tensors are rounded, against which reference, and how finely. `is_last` ends the run."""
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
        spreads = self._spreads(shares)
        tolerances = {name: max(_TOLERANCE * each, self._least_error(name, known)) for name, each in spreads.items()}
        sources = find_sources(self._untrained, self._trained, within=_SOURCE_DISTANCE)
        has_moving_average = any("own" not in known[name] for name in sources)  # a frozen copy is the same everywhere
        fraction = _LAST_TOLERANCE if is_last and has_moving_average else _TOLERANCE
        offers = []
        for name in known:
            if name in tolerances:
                offers.append(self._offer(name, known[name], max(tolerances[name], fraction * spreads[name])))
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

    def _spreads(self, shares: Mapping[int, Share]) -> dict[str, float]:
        """Estimate the workers' root mean square distance from the mean of each trained tensor, and `distance`."""
        sizes = [len(sample(tensor, _SAMPLED_NUMBERS)) for tensor in self._trained.values()]
        samples = {worker: share.body.view(torch.float32).split(sizes) for worker, share in shares.items()}
        spreads, squared_distance = {}, 0.0
        for index, name in enumerate(self._trained):
            own, weights = self._tensors[name], senders(self._weights[name], [*shares])
            total = sum(weights.values())
            mean = sum(weight * samples[worker][index].double() for worker, weight in weights.items()) / total
            squares = {worker: float((each[index] - mean).square().mean()) for worker, each in samples.items()}
            squared_distance += own.numel() * sum(squares.values()) / len(squares)
            spreads[name] = math.sqrt(sum(weight * squares[worker] for worker, weight in weights.items()) / total)
        self.distance = math.sqrt(squared_distance)
        return spreads

    def _least_error(self, name: str, common: References) -> float:
        """Return the tolerance of a trained tensor on which the workers nearly agree."""
        origin = common[name].get("origin")
        levels = MOST_LEVELS if origin is None else LEVELS_OF_A_BYTE
        return _peak(self._tensors[name], origin) / levels / _STEP_BY_ERROR

    def _offer(self, name: str, references: Mapping[str, Tensor], tolerance: float) -> dict[str, _Precision]:
        """Return the precision that this worker needs with each reference that is near enough."""
        own = self._tensors[name]
        if self._weights[name] is None or not math.isfinite(squared_norm(own)):
            return {}
        peaks = {kind: _peak(own, each) for kind, each in references.items()} | {"zero": _peak(own, None)}
        step = max(_STEP_BY_ERROR * tolerance, torch.finfo(torch.float32).tiny)
        return {kind: _Precision(peak / step, step) for kind, peak in peaks.items() if peak < (MOST_LEVELS + 1) * step}

    def _choose(self, name: str, references: Mapping[str, Tensor], offers: Sequence[Mapping[str, list[float]]]) -> None:
        """Take the best reference that all senders offer for a tensor, if there is one."""
        own = self._tensors[name]
        if "own" in references:
            self.means[name] = torch.empty(own.shape, dtype=own.dtype, device="cpu").copy_(own)
            return
        references = {**references, "zero": torch.zeros((), device="cpu").expand(own.numel())}
        kinds = [kind for kind in offers[0] if kind in references and all(kind in offer for offer in offers)]
        if kinds:
            (levels, step), kind = min((max(offer[kind] for offer in offers), kind) for kind in kinds)
            precision = _Precision(max(round(levels), 1), step)
            self.means[name] = torch.empty(own.shape, dtype=own.dtype, device="cpu")
            self._encoders[name] = _Rounded(own, self.means[name], references[kind], self._weights[name], precision)


def _without_negligible(weights: Weights) -> Weights:
    if not weights:
        return weights
    return {worker: weight for worker, weight in weights.items() if weight > _NEGLIGIBLE * max(weights.values())}


def _peak(tensor: Tensor, reference: Tensor | None) -> float:
    """Estimate the root mean square over blocks of a tensor's largest difference from a reference."""
    blocks = _sample(tensor, _SAMPLED_BLOCKS, BLOCK)
    if reference is not None:
        blocks = blocks - _sample(reference, _SAMPLED_BLOCKS, BLOCK)
    return float(blocks.view(-1, BLOCK).abs().amax(1).double().square().mean().sqrt())


def _sample(tensor: Tensor, count: int, length: int = 1) -> Tensor:
    return convert(sample(tensor, count, length), "cpu", torch.float32)
