"""Compression to a 270th of the bytes, by sending positions and signs of the largest deviations from a common point."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.compression.base import (
    CHUNK_ELEMENTS,
    Codec,
    check_state,
    message_size,
    real_sections,
    split_message,
)
from lightning_decgan.gossip.compression.bfloat16 import _CastCodec
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.utils.checks import check_number

_GAIN = 1.25  # over-relaxation: a worker moves this many times as far as the decoded difference alone would move it
_SMALLEST_NORM = 1e-3  # the least norm to assume for a tensor, because biases start at zero
_TAG_BYTES = 8  # every message begins with the tag of its public point, an int64
_HEADER_BYTES = 16  # the tag and its padding, in a message that carries everything
_THRESHOLD_DECAY = 0.9  # lowers the threshold after a swap in which too few coordinates were above it
_LEAST_BYTES = 512  # the least size of a message; a smaller one would not arrive any sooner
_PIECE_ELEMENTS = 65_536  # elements of a tensor that are scanned together, so that they stay in the core's cache
_PARTS = 4  # a large tensor is divided into at most this many parts, and each swap scans one
_SAMPLED = 16  # the first threshold is estimated from one coordinate in this many

# Coordinates are sent as Elias-Fano codes: the low 7 bits of each share a byte with its sign, and the high ones are a
# string of bits, a 1 for each coordinate and a 0 for each step of 128. That is 9 bits a coordinate that is sent and
# one for every 128 there are.
_LOW_BITS = 7
_COORDINATE_BITS = 9


@dataclass(frozen=True)
class Sparse:
    """Send only the largest deviations from a point that both ends know, and of each only the sign.

    With s the snapshot of a worker, and z the edge's public point (a reference that both ends know), a message holds q:

        e = s - z
        K = the coordinates with the largest |e| / |s_T|         T: the tensor of a coordinate
            as many as fit, or fewer where that brings q nearer to e
        q = sign(e) * (mean |e| over K in T)  on K, 0 elsewhere

    and both ends go on with

        difference = 1.25 (q_neighbor - q_own)
        z += (q_own + q_neighbor) / 2

    What is not sent remains in e. The first swap of two workers carries everything as bfloat16. The point takes one
    copy of the parameters for each neighbour, so choose a topology whose workers have few neighbours and keep them.

    Args:
        share: the size of a message as a fraction of the parameters' size, in (0, 1). A message never has fewer than
            512 bytes, nor fewer coordinates than there are tensors.

    Source: sending the error later is from Stich et al., NeurIPS 2018 (arXiv:1809.07599).
    """

    share: float = 1 / 270

    def __post_init__(self) -> None:
        check_number("share", self.share, "(0, 1)")

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge."""
        return _SparseCodec(self.share, vector, worker == min(edge))


class _SparseCodec(Codec):
    def __init__(self, share: float, vector: FlatVector, is_lower: bool) -> None:
        buffer = vector.outline()
        self._is_lower = is_lower  # whether this end has the lower worker number
        self._whole = _CastCodec(vector, dtype=torch.bfloat16)  # for the first swap, which carries everything
        self._section_sizes = [flat.numel() for flat in real_sections(buffer)]
        # Coordinates are numbered through all sections of a buffer. Each section holds some tensors:
        self._tensor_sizes = [
            [view.numel() * (2 if view.is_complex() else 1) for view in buffer.views if view.dtype == section.dtype]
            for section in buffer.sections
        ]
        self._ends = np.cumsum([count for counts in self._tensor_sizes for count in counts], dtype=np.int64)
        coordinates = sum(self._section_sizes)
        zero_bits = coordinates >> _LOW_BITS  # the zeros in the string of high bits
        head = [(torch.int64, 1), (torch.bfloat16, len(self._ends))]  # the tag, and one magnitude for each tensor
        allowed_bytes = max(int(share * vector.size_bytes), _LEAST_BYTES)
        free_bits = 8 * (allowed_bytes - message_size(head)) - zero_bits
        # Without these lower limits the header could take up the whole message.
        free_bits = max(free_bits, zero_bits, _COORDINATE_BITS * len(self._ends))
        self._most_coordinates = max(1, min(free_bits // _COORDINATE_BITS, coordinates))  # in one message
        high_bytes = (self._most_coordinates + zero_bits) // 8 + 1
        self._pieces = [*head, (torch.uint8, self._most_coordinates), (torch.uint8, high_bytes)]
        self._scratch = np.empty((2, _PIECE_ELEMENTS), np.float32)
        self._swaps = 0
        self._begin_at(None, 0)

    def _begin_at(self, public: Tensor | None, tag: int) -> None:
        """Go on from a public point and its tag; without one, the next messages carry everything."""
        self._public, self._tag = public, tag
        # The coordinates that the last round has changed, their values before it, and the tag before it.
        self._undo: tuple[Tensor, Tensor, int] | None = None
        self._threshold = 0.0  # the threshold on |e| / |s_T| above which a coordinate may be worth sending
        self.message_bytes = _HEADER_BYTES + self._whole.message_bytes if public is None else message_size(self._pieces)

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        message[:_TAG_BYTES].view(torch.int64).fill_(self._tag)
        if self._public is None:
            self._whole.encode(number, snapshot, message[_HEADER_BYTES:])
            return
        coordinates, errors = self._largest(real_sections(snapshot), self._public.numpy())
        _, magnitudes, lows, highs = split_message(message, self._pieces)
        by_tensor = np.split(np.abs(errors), np.searchsorted(coordinates, self._ends[:-1]))
        means, masks = zip(*map(_common_magnitude, by_tensor), strict=True)
        magnitudes.copy_(torch.tensor(means, dtype=torch.float32, device="cpu"))
        is_sent = np.concatenate(masks)
        coordinates, errors = coordinates[is_sent], errors[is_sent]
        lows.numpy()[: len(coordinates)] = (coordinates << 1 & 0xFF) | (errors < 0)  # 7 low bits and the sign
        ones = np.zeros(8 * len(highs), dtype=bool)
        ones[(coordinates >> _LOW_BITS) + np.arange(len(coordinates))] = True
        highs.numpy()[:] = np.packbits(ones)

    def _largest(self, sections: list[Tensor], public: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the coordinates to send, in ascending order, and their deviations.

        One pass finds all coordinates above the threshold that the last swap has set. It scans only a quarter of a
        large tensor, the next quarter in each swap, which halves the time.
        """
        self._swaps += 1
        # Set the threshold so that more coordinates pass than are sent. Deviations change before the next swap, and
        # enough of them should still be above it then.
        wanted = self._most_coordinates * 5 // 4 + 16
        # Estimate a threshold, or all coordinates would be sorted, which takes as long as a step.
        if not self._threshold and len(public) > _PIECE_ELEMENTS:
            samples = []
            with np.errstate(invalid="ignore"):  # non-finite values are detected when the message is decoded
                for _, values, point, norm, parts in self._each_tensor(sections, public):
                    # The stride is odd, because an even one could sample the same corner of every 4 x 4 kernel.
                    stride = parts * _SAMPLED + 1
                    samples.append(np.abs(values[::stride] - point[::stride]) / norm)
            sample = np.concatenate(samples)
            above = wanted // _SAMPLED
            self._threshold = float(_nth_largest(sample, above)) if above < len(sample) else 0.0

        coordinate_pieces = [np.empty(0, np.int64)]
        error_pieces = [np.empty(0, np.float32)]
        score_pieces = [np.empty(0, np.float32)]
        for first, values, point, norm, parts in self._each_tensor(sections, public):
            for begin in range(self._swaps % parts * _PIECE_ELEMENTS, len(values), parts * _PIECE_ELEMENTS):
                piece = slice(begin, begin + _PIECE_ELEMENTS)
                errors, magnitudes = self._scratch[:, : len(values[piece])]
                np.subtract(values[piece], point[piece], out=errors)
                np.abs(errors, out=magnitudes)
                chosen = np.flatnonzero(~(magnitudes <= self._threshold * norm))  # written so that NaN is chosen too
                coordinate_pieces.append(chosen + (first + begin))
                error_pieces.append(errors[chosen])
                with np.errstate(invalid="ignore"):
                    score_pieces.append(magnitudes[chosen] / norm)
        coordinates = np.concatenate(coordinate_pieces)
        errors = np.concatenate(error_pieces)
        scores = np.concatenate(score_pieces)

        if len(coordinates) > wanted:
            self._threshold = float(_nth_largest(scores, wanted))
        else:
            self._threshold *= _THRESHOLD_DECAY
        if len(coordinates) > self._most_coordinates:
            least_score = _nth_largest(scores, self._most_coordinates)
            best = np.flatnonzero(~(scores < least_score))[: self._most_coordinates]
            coordinates, errors = coordinates[best], errors[best]
        return coordinates, errors

    def _each_tensor(
        self, sections: list[Tensor], public: np.ndarray
    ) -> Iterator[tuple[int, np.ndarray, np.ndarray, float, int]]:
        """Yield each tensor's first coordinate, values, public values, norm, and the number of parts to scan it in."""
        first = 0
        for flat, counts in zip(sections, self._tensor_sizes, strict=True):
            for values in flat.split(counts):
                norm = max(float(torch.linalg.vector_norm(values)), _SMALLEST_NORM)
                parts = min(_PARTS, max(len(values) - 1, 0) // _PIECE_ELEMENTS + 1)  # none of them is empty
                yield first, values.float().numpy(), public[first : first + len(values)], norm, parts
                first += len(values)

    def _read(self, message: Tensor) -> tuple[Tensor, Tensor]:
        """Return the coordinates of a message, in ascending order, and their values."""
        _, magnitudes, lows, highs = split_message(message, self._pieces)
        ones = np.flatnonzero(np.unpackbits(highs.numpy()).view(bool))
        low = lows.numpy()[: len(ones)]
        coordinates = ((ones - np.arange(len(ones))) << _LOW_BITS) + (low >> 1)
        counts_by_tensor = np.diff(np.searchsorted(coordinates, self._ends), prepend=0)
        values = np.repeat(magnitudes.float().numpy(), counts_by_tensor)
        signs = 1 - 2 * (low & 1).view(np.int8)
        return torch.from_numpy(coordinates), torch.from_numpy(values * signs)

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        # Both ends add in the same order, so that they get the same numbers.
        low, high = (sent, received) if self._is_lower else (received, sent)
        if not torch.equal(low[:_TAG_BYTES], high[:_TAG_BYTES]):  # the two public points differ
            difference.bytes.zero_()
            self._begin_at(None, 0)
            return 0.0
        tag = zlib.crc32(high.numpy().data, zlib.crc32(low.numpy().data)) + 1
        if self._public is None:
            norm = self._whole.decode(number, sent[_HEADER_BYTES:], received[_HEADER_BYTES:], difference, weight)
            ends = [split_message(message[_HEADER_BYTES:], self._whole.pieces) for message in (low, high)]
            public = torch.empty(sum(self._section_sizes), dtype=torch.float32, device="cpu")
            for flats in zip(public.split(self._section_sizes), *ends, strict=True):
                for flat, one, other in zip(*(flat.split(CHUNK_ELEMENTS) for flat in flats), strict=True):
                    flat.copy_(one).add_(other).mul_(0.5)
            self._begin_at(public, tag)
            return norm
        difference.bytes.zero_()
        messages = [self._read(low), self._read(high)]
        changed = torch.cat([coordinates for coordinates, _ in messages])
        self._undo = changed, self._public.index_select(0, changed), self._tag
        self._tag = tag
        gain = weight * _GAIN
        factors = (-gain, gain) if self._is_lower else (gain, -gain)  # this end's own message is subtracted
        squares = 0.0
        for factor, (coordinates, values) in zip(factors, messages, strict=True):
            self._public.index_add_(0, coordinates, 0.5 * values)
            first = 0
            for target in real_sections(difference):
                bounds = torch.tensor([first, first + len(target)], device="cpu")
                inside = slice(*torch.searchsorted(coordinates, bounds))
                indices = coordinates[inside] - first
                change = (factor * values[inside]).to(target.dtype)
                before = target.index_select(0, indices)
                # This is |before + change|^2 - |before|^2, which saves a pass over the whole difference.
                squares += float(change.double().dot(change.double() + 2 * before.double()))
                target.index_add_(0, indices, change)
                first += len(target)
        return max(squares, 0.0) ** 0.5 / weight

    def reset(self) -> None:
        """Undo the last round, as the other end does; if there is none to undo, start from a new public point."""
        if self._public is None or self._undo is None:
            self._begin_at(None, 0)
        else:
            changed, before, tag = self._undo
            self._public[changed] = before
            self._begin_at(self._public, tag)

    def state_dict(self) -> dict[str, Any]:
        public = None if self._public is None else self._public.clone()
        return {"public": public, "tag": self._tag, "bound": self._threshold, "swaps": self._swaps}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        check_state(state.keys() == {"public", "tag", "bound", "swaps"})
        public = state["public"]
        check_state(public is None or len(public) == sum(self._section_sizes))
        self._begin_at(None if public is None else public.clone(), state["tag"])
        self._threshold, self._swaps = state["bound"], state["swaps"]


def _nth_largest(values: np.ndarray, n: int) -> np.floating:
    return np.partition(values, -n)[-n]


def _common_magnitude(magnitudes: np.ndarray) -> tuple[float, np.ndarray]:
    """Return the one magnitude to send for these deviations, and a mask of those to send, for the least squared error.

    If a few large ones were sent with many small ones, their mean would put noise into all the small ones. The mean of
    the n largest lowers the squared error by `sum ** 2 / n`.

    Example:
        >>> _common_magnitude(np.array([1.0, 9.0, 1.0, 11.0]))
        (10.0, array([False,  True, False,  True]))
    """
    if not len(magnitudes):
        return 0.0, np.empty(0, bool)
    descending = np.sort(magnitudes)[::-1]  # NaN first: it is sent
    sums = np.cumsum(descending, dtype=np.float64)
    last = int(np.argmax(sums * sums / np.arange(1, len(sums) + 1)))
    return float(sums[last] / (last + 1)), ~(magnitudes < descending[last])
