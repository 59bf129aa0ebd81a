"""The interface of codecs, and what they share."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector

CHUNK_ELEMENTS = 32_704  # elements processed at a time, so that they stay in the core's cache

_ALIGNMENT_BYTES = 16


class Codec(ABC):
    """One end of one edge: turns snapshots into messages, and the messages of both ends into a difference.

    In a round both ends `encode` a message, swap the two, and `decode` them. The two results must be exact opposites,
    bit for bit: then the mean over workers stays, whatever the compression loses.

    A codec that remembers earlier rounds overrides `reset`, `state_dict` and `load_state_dict` as well.

    Attributes:
        message_bytes: the size of the next round's message.
    """

    message_bytes: int

    @abstractmethod
    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        """Encode a snapshot into `message`.

        Args:
            number: the number of the round, which is the same at both ends.
            snapshot: this worker's parameters.
            message: the `uint8` tensor to fill, of `message_bytes` elements.
        """

    @abstractmethod
    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        """Overwrite `difference` with `weight * d`, where d approximates `s_neighbor - s_own`; returns the norm of d.

        If what was sent of a snapshot is not finite, the difference must not be finite either, at both ends.
        """

    def reset(self) -> None:  # noqa: B027  nothing to do without a memory
        """Recover from a round whose difference was rejected.

        Both ends call this, and must have the same state afterwards. The round may have ended before `decode`.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to continue bit for bit, as tensors and plain values."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`.

        Raises:
            ValueError: the state belongs to another codec or to other tensors.
        """
        check_state(not state)


class Compression(Protocol):
    """The settings of a codec: a small object that can be pickled."""

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge.

        Args:
            vector: the layout of what is gossiped.
            edge: the two workers, the lower number first.
            worker: the worker that uses this codec.
            seed: the strategy's seed, which is the same on every worker.
        """


def check_state(fits: bool) -> None:
    """Raise a ValueError unless a checkpoint's state `fits` the codec."""
    if not fits:
        raise ValueError("the state was written with another compression or for other parameters")


def message_size(pieces: Iterable[tuple[torch.dtype, int]]) -> int:
    """Return the size in bytes of a message whose pieces are given as pairs of dtype and number of elements."""
    return sum(map(_padded, pieces))


def split_message(message: Tensor, pieces: Sequence[tuple[torch.dtype, int]]) -> list[Tensor]:
    """Split a `uint8` message into flat views of its memory; `pieces` gives the dtype and the length of each.

    Example:
        >>> pieces = [(torch.int8, 3), (torch.float32, 2)]
        >>> [piece.tolist() for piece in split_message(torch.zeros(message_size(pieces), dtype=torch.uint8), pieces)]
        [[0, 0, 0], [0.0, 0.0]]
    """
    parts = message[: message_size(pieces)].split([_padded(piece) for piece in pieces])
    return [part[: count * dtype.itemsize].view(dtype) for part, (dtype, count) in zip(parts, pieces, strict=True)]


def _padded(piece: tuple[torch.dtype, int]) -> int:
    """Return the bytes of a piece, rounded up to the alignment."""
    dtype, count = piece
    return -(-count * dtype.itemsize // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES


def real_sections(buffer: FlatBuffer) -> list[Tensor]:
    """Return a buffer's flat sections, one per dtype, with each complex number viewed as two real ones."""
    return [torch.view_as_real(flat).view(-1) if flat.is_complex() else flat for flat in buffer.sections]


def seeded(purpose: str, *numbers: int) -> torch.Generator:
    """Return a random generator that is the same in every process for the same purpose and numbers."""
    key = ":".join([purpose, *map(str, numbers)])
    return torch.Generator().manual_seed(int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) >> 1)
