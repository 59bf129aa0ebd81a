"""Compression to a quarter of the bytes, by sending what has changed since the last message in eight bits a number."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.base import (
    CHUNK_ELEMENTS,
    Codec,
    check_state,
    message_size,
    real_sections,
    seeded,
    split_message,
)
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.utils.checks import check_integer

_LEVELS = 1 << 16  # the number of distinct noise values for stochastic rounding
_LARGEST_CODE = 126.99  # with noise of up to 1/2 it still rounds to 127
_SMALLEST_SCALE = 1e-30  # so that 1 / scale is finite where nothing has changed


@dataclass(frozen=True)
class Int8:
    """Send what has changed since the last message as 8-bit integers, with one scale for every `block` numbers.

    Both ends keep a replica of what each has told the other so far, and a message adds to it, as in CHOCO-SGD:

        codes = round((s - replica) / scale + noise),    scale = max |s - replica| of the block / 127
        replica += scale * codes
        difference = replica_neighbor - replica_own

    A rounding error is part of the next change. Replicas take two copies of the model for each neighbour.

    Args:
        block: how many numbers share a scale, from 1 to 16384.

    Source: Koloskova et al., ICML 2019 (arXiv:1902.00340), Algorithm 1 with step size 1.
    """

    block: int = 256

    def __post_init__(self) -> None:
        check_integer("block", self.block, 1, 16_384)

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge."""
        return _Int8Codec(self.block, vector, edge, seed)


class _Int8Codec(Codec):
    def __init__(self, block: int, vector: FlatVector, edge: tuple[int, int], seed: int) -> None:
        sections = real_sections(vector.outline())
        self._key = seed, *edge
        self._noise = _noise(seed)
        self._scratch = torch.zeros(CHUNK_ELEMENTS // block, block, dtype=torch.float32, device="cpu")
        # A message holds the codes and then the scales of each section.
        self._pieces = [
            piece
            for flat in sections
            for piece in ((torch.int8, flat.numel()), (torch.float32, math.ceil(flat.numel() / block)))
        ]
        self.message_bytes = message_size(self._pieces)
        self._own, self._theirs = _new_replicas(sections), _new_replicas(sections)

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        # Both ends add the same noise: equal snapshots get equal codes.
        generator = seeded("int8", *self._key, number)
        for values, replica, codes, scales in self._chunks(real_sections(snapshot), self._own, message):
            start = int(torch.randint(_LEVELS, (), generator=generator, device="cpu"))
            change = self._scratch[: len(scales)]
            change[-1:].zero_()  # the last block may extend beyond the last number
            torch.sub(values, replica, out=change.view(-1)[: len(values)])
            torch.amax(change.abs(), 1, out=scales)
            scales.mul_(1 / _LARGEST_CODE).clamp_(min=_SMALLEST_SCALE)  # NaN and infinity pass through
            noise = self._noise[start : start + change.numel()].view_as(change)
            change.mul_(scales.reciprocal().unsqueeze(1)).add_(noise).round_()
            codes.copy_(change.view(-1)[: len(values)])

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        sections = real_sections(difference)
        my_chunks = self._chunks(sections, self._own, sent)
        their_chunks = self._chunks(sections, self._theirs, received)
        for my_chunk, their_chunk in zip(my_chunks, their_chunks, strict=True):
            target, my_replica, my_codes, my_scales = my_chunk
            _, their_replica, their_codes, their_scales = their_chunk
            self._add(my_replica, my_codes, my_scales)
            self._add(their_replica, their_codes, their_scales)
            torch.sub(their_replica, my_replica, out=target)
        return difference.weigh_(weight)

    def reset(self) -> None:
        for replica in (*self._own, *self._theirs):
            replica.zero_()

    def state_dict(self) -> dict[str, Any]:
        return {
            "own": [replica.clone() for replica in self._own],
            "theirs": [replica.clone() for replica in self._theirs],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        expected = [(replica.dtype, replica.shape) for replica in self._own]
        own, theirs = state.get("own", ()), state.get("theirs", ())
        for replicas in (own, theirs):
            check_state([(replica.dtype, replica.shape) for replica in replicas] == expected)
        self._own = [replica.clone() for replica in own]
        self._theirs = [replica.clone() for replica in theirs]

    def _chunks(self, flats: list[Tensor], replicas: list[Tensor], message: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield numbers with their replicas, codes and scales, in chunks of whole blocks."""
        pieces = split_message(message, self._pieces)
        for flat, replica, codes, scales in zip(flats, replicas, pieces[::2], pieces[1::2], strict=True):
            split = [part.split(self._scratch.numel()) for part in (flat, replica, codes)]
            yield from zip(*split, scales.split(len(self._scratch)), strict=True)

    def _add(self, replica: Tensor, codes: Tensor, scales: Tensor) -> None:
        """Add a message to a replica: a product and a sum, each rounded once, so that all processors agree."""
        change = self._scratch[: len(scales)]
        change.view(-1)[: len(codes)].copy_(codes)
        replica.add_(change.mul_(scales.unsqueeze(1)).view(-1)[: len(codes)])


def _new_replicas(sections: list[Tensor]) -> list[Tensor]:
    """Return zeros for each section, in main memory and in at least single precision."""
    return [
        torch.zeros(len(flat), dtype=torch.promote_types(flat.dtype, torch.float32), device="cpu") for flat in sections
    ]


@functools.lru_cache(maxsize=4)
def _noise(seed: int) -> Tensor:
    """Return noise in (-1/2, 1/2) for stochastic rounding: 65,536 levels in random order, repeated twice.

    Fresh noise for each parameter would cost more than the rest of a round. A chunk takes a stretch that begins at a
    random place: so every parameter meets every level equally often, and rounding is right on average.
    """
    levels = torch.randperm(_LEVELS, generator=seeded("int8 noise", seed), device="cpu")
    return ((levels.float() + 0.5) / _LEVELS - 0.5).repeat(2)
