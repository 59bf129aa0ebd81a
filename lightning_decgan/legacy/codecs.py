"""A user's codec with the first interface, on today's.

Such a codec has a tuple `message_bytes`, one size for each turn of a round, and the methods
`encode(turn, number, snapshot, sent, received)` and `decode(number, snapshot, sent, received, difference)`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gossip.compression import Codec
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.legacy import restore


class AnyCompression:
    """Stands for a user's compression, whose codecs may have either interface."""

    def __init__(self, compression: Any) -> None:
        self._compression = compression

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """The user's codec, adapted if it is an old one."""
        own = self._compression.codec(vector, edge, worker, seed)
        if not isinstance(own.message_bytes, tuple | list):
            return own
        if len(own.message_bytes) == 1:
            restore.warn(f"the interface of {type(own).__name__}", "that of lightning_decgan.gossip.compression.Codec")
            return _OneTurn(own)
        restore.warn("a codec with several turns", "a Codec with one message a round; until then nothing is compressed")
        return _SeveralTurns(own, self._compression.codec(vector, edge, sum(edge) - worker, seed), vector)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pickle asks before there is a `_compression`
            raise AttributeError(name)
        return getattr(self._compression, name)

    def __eq__(self, other: object) -> bool:
        return bool(self._compression == other)

    def __repr__(self) -> str:
        return str(self._compression)


class _OneTurn(Codec):
    def __init__(self, codec: Any) -> None:
        self._codec = codec
        (self.message_bytes,) = codec.message_bytes

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        self._snapshot = snapshot
        self._codec.encode(0, number, snapshot, [message], [torch.empty_like(message)])

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        self._codec.decode(number, self._snapshot, [sent], [received], difference)
        return difference.weigh_(weight)

    def reset(self) -> None:
        self._codec.reset()

    def state_dict(self) -> dict[str, Any]:
        return self._codec.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._codec.load_state_dict(state)


class _SeveralTurns(Codec):
    """A round has one message now. So the ends swap their snapshots, and each plays the turns of both."""

    def __init__(self, own: Any, other: Any, vector: FlatVector) -> None:
        self._codecs, self._vector, self.message_bytes = (own, other), vector, vector.size_bytes

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        message.copy_(snapshot.bytes)

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        own, other = self._codecs
        mine, theirs = ([torch.zeros(size, dtype=torch.uint8) for size in own.message_bytes] for _ in range(2))
        # This end comes last: its difference stays.
        ends = (other, self._vector.over(received), theirs, mine), (own, self._vector.over(sent), mine, theirs)
        for turn in range(len(mine)):
            for codec, *its in ends:
                codec.encode(turn, number, *its)
        for codec, *its in ends:
            codec.decode(number, *its, difference)
        return difference.weigh_(weight)

    def reset(self) -> None:
        for codec in self._codecs:
            codec.reset()

    def state_dict(self) -> dict[str, Any]:
        return {"both_ends": [codec.state_dict() for codec in self._codecs]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # An old checkpoint has the state of one end only: then both begin anew.
        for codec, its in zip(self._codecs, state.get("both_ends", ()), strict=False):
            codec.load_state_dict(its)


@restore.method(FlatBuffer, "add_(other, alpha=-1)")
def sub_(self: FlatBuffer, other: FlatBuffer) -> FlatBuffer:
    """`self -= other`."""
    return self.add_(other, alpha=-1)


@restore.method(FlatBuffer, "weigh_")
def mul_(self: FlatBuffer, factor: float) -> FlatBuffer:
    """`self *= factor`."""
    self.weigh_(factor)
    return self


def _names(vector: FlatVector) -> tuple[str, ...]:
    return tuple(line.removeprefix("tensor ").rpartition(": shape ")[0] for line in vector.layout)


restore.attribute(FlatVector, "names", "layout", _names)
