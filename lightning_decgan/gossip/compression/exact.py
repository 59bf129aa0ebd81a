"""The setting that turns compression off, however slow the network is."""

from __future__ import annotations

from dataclasses import dataclass

from lightning_decgan.gossip.compression.base import Codec
from lightning_decgan.gossip.compression.bfloat16 import _CastCodec
from lightning_decgan.gossip.tensors.vector import FlatVector


@dataclass(frozen=True)
class Exact:
    """Send the whole model in full precision, also where that takes longer than a step. Such a run is repeatable."""

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge. An exchange does without it, and sends the snapshot's bytes."""
        return _CastCodec(vector)
