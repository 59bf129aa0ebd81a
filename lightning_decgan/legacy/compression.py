"""What `lightning_decgan.gossip.compression` once offered."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gossip import compression
from lightning_decgan.gossip.compression import Codec, PowerGossip
from lightning_decgan.gossip.compression.base import message_size, seeded, split_message
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.checks import check_integer, check_number

_MOST_RUNS = 32_704  # of neighbouring coordinates, which are drawn together: permuting millions would take too long


@dataclass(frozen=True)
class RandomSubset:
    """Swap the same random part of the coordinates at both ends, a new one every round, and leave the rest alone.

    Both ends draw from the seed, the edge and the round, so no index travels.

    Args:
        fraction: the chance of each coordinate, in (0, 1].
    """

    fraction: float = 0.1

    def __post_init__(self) -> None:
        if check_number("fraction", self.fraction, "(0, inf)") > 1:
            raise ValueError(f"fraction must be at most 1, found {self.fraction}")

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """The codec of one end of an edge."""
        return _SubsetCodec(self.fraction, vector, (seed, *edge))


class _Draw:
    """How the coordinates of one section are drawn."""

    def __init__(self, count: int, fraction: float) -> None:
        self._count, self._run = count, max(1, math.ceil(count / _MOST_RUNS))
        self._runs = math.ceil(count / self._run)
        self._taken = math.ceil(fraction * self._runs - 1e-9)
        self._last_counts = 1 - (self._taken - fraction * self._runs)  # by this chance, as `_taken` was rounded up
        self.size = self._taken * self._run

    def __call__(self, generator: torch.Generator) -> Tensor:
        runs = torch.randperm(self._runs, generator=generator)[: self._taken, None]
        runs = runs if float(torch.rand((), generator=generator)) < self._last_counts else runs[:-1]
        # Beyond the end stands the last coordinate again.
        return (runs * self._run + torch.arange(self._run)).view(-1).clamp_(max=self._count - 1)


class _SubsetCodec(Codec):
    def __init__(self, fraction: float, vector: FlatVector, key: tuple[int, ...]) -> None:
        sections = vector.outline().sections
        self._key, self._draws = key, [_Draw(len(section), fraction) for section in sections]
        self._pieces = [(section.dtype, draw.size) for section, draw in zip(sections, self._draws, strict=True)]
        self.message_bytes = message_size(self._pieces)

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        generator = seeded("random subset", *self._key, number)
        self._drawn = [draw(generator) for draw in self._draws]
        pieces = split_message(message, self._pieces)
        for section, drawn, piece in zip(snapshot.sections, self._drawn, pieces, strict=True):
            piece[: len(drawn)] = section[drawn]

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        messages = (split_message(message, self._pieces) for message in (received, sent))
        for section, drawn, theirs, mine in zip(difference.sections, self._drawn, *messages, strict=True):
            section.zero_().index_copy_(0, drawn, (theirs - mine)[: len(drawn)])
        return difference.weigh_(weight)


@restore.around(PowerGossip, "__init__", ["iterations"], ["rank", "iterations"])
def _power_gossip(construct: Function, self: PowerGossip, rank: int = 1, iterations: int | None = None) -> None:
    """A round has one message now. It carries as many directions as all iterations together did."""
    if iterations is not None:
        restore.warn("PowerGossip(iterations=...)", "PowerGossip(rank * iterations)")
        rank = check_integer("rank", rank, 1) * check_integer("iterations", iterations, 1)
        vars(self)["iterations"] = iterations
    construct(self, rank)


@restore.around(PowerGossip, "codec")
def _power_codec(make: Function, self: PowerGossip, *args: Any, **kwargs: Any) -> Codec:
    codec = make(self, *args, **kwargs)
    if vars(self).get("iterations", 1) > 1:
        load = codec.load_state_dict

        def load_or_begin_anew(state: Mapping[str, Any]) -> None:
            try:
                load(state)
            except ValueError:  # an old checkpoint has fewer directions
                codec.reset()

        codec.load_state_dict = load_or_begin_anew
    return codec


restore.attribute(PowerGossip, "iterations", "rank", lambda self: 1)
restore.names(compression, {"RandomSubset": (RandomSubset, "Sparse")})
