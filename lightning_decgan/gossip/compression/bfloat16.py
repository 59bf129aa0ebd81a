"""Compression to half the bytes, by sending parameters as bfloat16."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.base import CHUNK_ELEMENTS, Codec, message_size, real_sections, split_message
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.peers.protocols.all_reduce import squared_norm


@dataclass(frozen=True)
class BFloat16:
    """Send every number as a bfloat16: half the bytes of float32.

    Workers may stay 2^-7 of a parameter apart. Use `Int8` where that is too coarse.
    """

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge."""
        return _CastCodec(vector, dtype=torch.bfloat16)


class _CastCodec(Codec):
    """Sends numbers unchanged or, if `dtype` is given, casts those of more than 16 bits to it."""

    def __init__(self, vector: FlatVector, dtype: torch.dtype | None = None) -> None:
        sections = real_sections(vector.outline())
        self.pieces = [(dtype if dtype and flat.itemsize != 2 else flat.dtype, flat.numel()) for flat in sections]
        self.message_bytes = message_size(self.pieces)

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        for piece, section in zip(split_message(message, self.pieces), real_sections(snapshot), strict=True):
            piece.copy_(section)

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        squares = 0.0
        messages = (split_message(message, self.pieces) for message in (received, sent))
        for flats in zip(real_sections(difference), *messages, strict=True):
            for target, theirs, mine in zip(*(flat.split(CHUNK_ELEMENTS) for flat in flats), strict=True):
                squares += squared_norm(target.copy_(theirs).sub_(mine))
                target.mul_(weight)
        return squares**0.5
