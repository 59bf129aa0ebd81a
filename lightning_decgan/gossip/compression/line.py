"""Chooses from a link's speed how many blocks a message holds, in how many bits, and how late it may arrive."""

from __future__ import annotations

import math
from typing import NamedTuple

from lightning_decgan.gossip.compression.levels import BITS
from lightning_decgan.gossip.tensors.fragments import BLOCK
from lightning_decgan.utils.terminal import short

_FILL = 0.8  # the fraction of the time to use: a link is sometimes slower, and carries other messages too
_STREAM_FILL = 0.96  # the same if the next message need not wait for a late one
_LEAST_FILL = 0.5  # if latency would leave a smaller fraction for sending, an exchange takes one more step
# A message is sent unrounded only if the link could carry this many times its size in the available time. Without that
# margin it might arrive late, and would then be no better than a message in 8 bits.
_EXACT_ROOM = 4
# One swap at a time gets through in about two of three steps. So half of the model in each step is more, unless one
# message could hold this part of it.
_MOST_STREAMED = 0.75
_LEAST_KEPT = 0.8  # a message that would leave the line partly idle takes a second bit if this part of its blocks fits
_LEAST_BYTES = 512  # a smaller message would not arrive any sooner


class Line(NamedTuple):
    """The speed of a link and the timing of a worker, which determine the size of a message.

    Attributes:
        bytes_a_second: the bandwidth that may be used.
        latency_seconds: the one-way latency.
        step_seconds: the duration of a batch.
        busy_seconds: the time that a worker needs to encode and decode a message.
        every: the least number of batches from one exchange to the next.
        lead_seconds: on a GPU, how long before a batch's end the host needs the result. That margin is the same however
            many steps an exchange takes, so the rest of the time is filled as with streamed messages.
        most_seconds: the longest that a message may be on the line.
    """

    bytes_a_second: float
    latency_seconds: float
    step_seconds: float
    busy_seconds: float = 0.0
    every: int = 1
    lead_seconds: float = 0.0
    most_seconds: float = math.inf

    def __str__(self) -> str:
        if math.isfinite(self.bytes_a_second):
            speed = f"{short(8e-6 * self.bytes_a_second)} Mbit/s, latency {short(1e3 * self.latency_seconds)} ms"
        else:
            speed = "one machine"
        return f"{speed}, steps of {short(1e3 * self.step_seconds)} ms"

    @property
    def steps(self) -> int:
        """The number of training steps that an exchange takes."""
        idle_steps = self._idle_seconds / self.step_seconds
        return max(self.every, math.ceil(idle_steps / (self._fill - _LEAST_FILL)))

    @property
    def _fill(self) -> float:
        return _STREAM_FILL if self.lead_seconds else _FILL

    @property
    def _idle_seconds(self) -> float:
        return self.latency_seconds + self.busy_seconds + self.lead_seconds

    @property
    def room_bytes(self) -> float:
        """The size of the largest message that arrives within `steps` steps.

        Example: 10 Mbit/s and steps of 0.1 s, with latencies of 0, 20 and 50 ms.
            >>> [(line.steps, round(line.room_bytes)) for line in (Line(1.25e6, s, 0.1) for s in (0, 0.02, 0.05))]
            [(1, 100000), (1, 75000), (2, 137500)]
        """
        seconds = self._fill * self.steps * self.step_seconds - self._idle_seconds
        return self.bytes_a_second * min(seconds, self.most_seconds)

    def allowed_bytes(self, most_bytes_a_second: float) -> float:
        """Return the size of the largest message with which the average rate stays below a limit.

        The next message follows after `every` steps, or when this one has arrived. Waiting does not use up the limit.

        Example: a limit of 8 Mbit/s on a line that is ten times as fast, with latencies of 0 and 1 s.
            >>> [round(Line(1e7, latency, 0.1).allowed_bytes(1e6)) for latency in (0, 1)]
            [96000, 1061947]
        """
        rate = _STREAM_FILL * most_bytes_a_second
        if rate >= self.bytes_a_second:
            return math.inf
        return rate * max(self.every * self.step_seconds, self.latency_seconds / (1 - rate / self.bytes_a_second))


class Interval(NamedTuple):
    """The steps from one exchange to the next, and about how many exchanges ago a worker has last asked for so many."""

    steps: int = 1
    age: int = 0


class Size(NamedTuple):
    """The blocks in a message, and its bits per number; more than 8 bits means that the numbers are exact."""

    blocks: int
    bits: int

    @property
    def is_exact(self) -> bool:
        """Whether nothing is rounded."""
        return self.bits not in BITS

    @property
    def bytes(self) -> int:
        """The size of a message's body: its numbers and, if they are quantized, each block's step."""
        step_size_bytes = 0 if self.is_exact else 2  # a bfloat16
        return self.blocks * (BLOCK * self.bits // 8 + step_size_bytes)

    def describe(self, all_blocks: int) -> str:
        """Describe this size for the log; `all_blocks` is the number of blocks in the model.

        Example:
            >>> Size(1000, 1).describe(3000)
            'messages of 34 kB carry 33 % of the model in 1 bit a number'
        """
        percent = min(100 * self.blocks / max(all_blocks, 1), 99)
        part = "the whole model" if self.blocks == all_blocks else f"{percent:.2g} % of the model"
        unit = "bits" if self.bits > 1 else "bit"
        precision = "exactly" if self.is_exact else f"in {self.bits} {unit} a number"
        return f"messages of {short(self.bytes / 1e3)} kB carry {part} {precision}"


def choose(room_bytes: float, blocks: int, exact_bits: int) -> Size:
    """Return the size with the most bits at which `blocks` fit into `room_bytes`, or fewer blocks at one bit.

    Example: 11 MB in messages of 50 MB, 1 MB and 100 kB.
        >>> [tuple(choose(room, 10_000, 32)) for room in (50e6, 1e6, 1e5)]
        [(10000, 32), (10000, 2), (2941, 1)]
    """
    if _EXACT_ROOM * Size(blocks, exact_bits).bytes <= room_bytes:
        return Size(blocks, exact_bits)
    room_bytes = max(room_bytes, _LEAST_BYTES)
    for bits in reversed(BITS):
        if Size(blocks, bits).bytes <= room_bytes:
            return Size(blocks, bits)
    fitting_blocks = int(room_bytes // Size(blocks=1, bits=1).bytes)
    return Size(fitting_blocks, bits=1)


def choose_streamed(
    room_bytes: float, blocks: int, all_blocks: int, exact_bits: int, allowed_bytes: float = math.inf
) -> Size | None:
    """Return the size for messages of which two may be under way at once, or None if one at a time is better.

    Two such messages must not share a block, so each holds at most half of `all_blocks`. They fill more of the line
    than `room_bytes`, but never more than `allowed_bytes`.

    Example: the line is the limit; the time for 2,000 blocks is the limit; the whole model fits.
        >>> [choose_streamed(room, blocks, 10_000, 32) for room, blocks in [(1e5, 10_000), (1e5, 2000), (1e6, 10_000)]]
        [Size(blocks=3529, bits=1), Size(blocks=1818, bits=2), None]
    """
    single = choose(min(room_bytes, allowed_bytes), blocks, exact_bits)
    if single.bits >= 8 or single.blocks >= _MOST_STREAMED * all_blocks:
        return None
    room_bytes = min(room_bytes * (_STREAM_FILL / _FILL), allowed_bytes)
    size = choose(room_bytes, min(blocks, all_blocks // 2), exact_bits)
    if blocks < all_blocks // 2:  # time is the limit, and further bits would cost more of it than they help training
        size = size._replace(bits=min(size.bits, 2))
    finer = Size(int(room_bytes // Size(blocks=1, bits=2).bytes), bits=2)
    return finer if size.bits == 1 and finer.blocks >= _LEAST_KEPT * size.blocks else size
