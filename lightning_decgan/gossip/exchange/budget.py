"""Limits the exchanges of `compression="auto"` to the bytes that a link carries in a step, and to little CPU time."""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter, deque
from typing import TYPE_CHECKING, NamedTuple

from lightning_decgan.gossip.compression.line import Line
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks

if TYPE_CHECKING:
    from lightning_decgan.gossip.compression.auto import AutoCodec
    from lightning_decgan.gossip.events import EventLog
    from lightning_decgan.peers.transport.speed import Speed

_CORE_SECONDS = 0.02  # the CPU time for one exchange, which is clamped to these fractions of a step:
_LEAST_PART, _MOST_PART = 1 / 15, 1 / 3
_EXCHANGES = 9  # the cost of an exchange is averaged over this many
_MESSAGES = 120  # the fraction of messages that leave the machine is counted over this many
_LOG_RATIO = 3.0  # the message size is logged again when it has grown or shrunk by this factor


class _Cost(NamedTuple):
    """The cost of one exchange: CPU time, wall time without waits, the blocks and messages sent, and blocks read."""

    core_seconds: float
    busy_seconds: float
    blocks: int
    links: int
    decoded_blocks: int = 0


def core_seconds(step_seconds: float) -> float:
    """Return the CPU time that an exchange may use, given the duration of a step.

    Example:
        >>> [round(core_seconds(seconds), 3) for seconds in (0.03, 0.1, 0.3, 3.0)]
        [0.01, 0.02, 0.02, 0.2]
    """
    return min(max(_CORE_SECONDS, _LEAST_PART * step_seconds), _MOST_PART * step_seconds)


class Budget:
    """Measures the cost of a worker's exchanges, and tells its codecs which message size to request.

    Args:
        events: the log that records the chosen message sizes.
        rounds: the number of rounds in an exchange.
        device_bytes: the memory for the fragments of one exchange if a device such as a GPU processes them; None if the
            CPU does. It holds the snapshot first, and then the increments. Open swaps wait packed in main memory.

    Attributes:
        step_seconds: the duration of a batch; 0 until it is known.
        every: the number of batches from one exchange to the next.
        has_rounds: whether a swap begins only after the previous one has ended. Otherwise latencies overlap, and do not
            reduce the message size.
        may_send_ahead: whether a link may have a second open swap.
        codec_part: the fraction of a message's bytes that are the codec's; the rest is for sites and buffers.
    """

    def __init__(self, events: EventLog, rounds: int, device_bytes: int | None = None) -> None:
        self._events, self._rounds, self._device_bytes = events, rounds, device_bytes
        self.step_seconds = 0.0
        self.every, self.codec_part = 1, 1.0
        self.has_rounds, self.may_send_ahead = True, False
        self._costs = deque[_Cost](maxlen=_EXCHANGES)
        self._spent_seconds, self._blocks, self._links = 0.0, 0, 0  # summed since the last entry in `_costs`
        self._is_remote = deque[bool](maxlen=_MESSAGES)  # whether each recent message has left the machine
        self._clocks = deque[tuple[float, float]](maxlen=2 * _EXCHANGES)  # wall time and the training thread's CPU time
        self._pauses = deque[float](maxlen=_EXCHANGES)
        self._is_core_idle = False  # whether the training thread mostly waits, as it does for Apple's GPU
        self._logged_sizes: list[int] = []  # the last two message sizes that were logged, in bytes
        # Per neighbour, the exchanges since the bandwidth was measured; message sizes adapt with a delay.
        self._exchanges_since_measured = Counter[int]()

    def spend(self, core_seconds: float) -> None:
        """Add CPU time that the training thread has spent on an exchange. Call this on that thread."""
        self._clocks.append((time.perf_counter(), time.thread_time()))
        (began, core_began), (now, core_now) = self._clocks[0], self._clocks[-1]
        self._is_core_idle = core_now - core_began < (now - began) / 2
        self._spent_seconds += core_seconds

    def count_pause(self, steps: float) -> None:
        """Record the part of a step for which training has paused for gossip. Open swaps use the line meanwhile."""
        if self._device_bytes is None:  # a device would have gone on with its batch
            self._pauses.append(steps)

    def count_post(self, codec: AutoCodec | None, is_ahead: bool = False) -> None:
        """Count a message that is about to be encoded, and its blocks."""
        if codec:
            self._blocks += (codec.span_ahead if is_ahead else codec.span).blocks
            self._is_remote.append(not codec.is_local)
        self._links += 1

    def end_exchange(self, core_seconds: float, busy_seconds: float, decoded_blocks: int = 0) -> None:
        """Record the cost of an exchange when the gossip thread has finished it."""
        self._spent_seconds += core_seconds
        if self._blocks:
            self._costs.append(_Cost(self._spent_seconds, busy_seconds, self._blocks, self._links, decoded_blocks))
            self._spent_seconds, self._blocks, self._links = 0.0, 0, 0

    def most_blocks(self, blocks: Blocks) -> float:
        """Return how many blocks the snapshot or the increments of one exchange may hold."""
        return math.inf if self._device_bytes is None else self._device_bytes / (BLOCK * blocks.dtype.itemsize)

    def follow(self, codec: AutoCodec, neighbor: int, speed: Speed | None, step: int, all_links: int = 1) -> None:
        """Pass a link's measured speed and the compute limit to its codec, and log large changes of message size.

        Args:
            codec: the codec of the link.
            neighbor: the worker at the other end.
            speed: the link's bandwidth and latency; None until they are measured.
            step: the number of batches so far, for the log.
            all_links: the most links in a round, which share the device's memory. Without rounds they take turns.
        """
        if speed is None or not self.step_seconds:
            return
        costs = self._costs or [_Cost(0.0, 0.0, 1, 1)]
        spent_seconds, busy_seconds, blocks, links, _ = map(statistics.fmean, zip(*costs, strict=True))
        period_seconds = self.every * self.step_seconds
        if self._device_bytes is None:
            most_blocks = core_seconds(period_seconds) / spent_seconds * blocks / links if spent_seconds else math.inf
            if self._is_core_idle and spent_seconds:  # wall time counts too, as other processes may want that core
                in_idle_time = _MOST_PART * period_seconds / max(spent_seconds, busy_seconds) * blocks / links
                most_blocks = max(most_blocks, in_idle_time)
        else:  # a device only has to finish in time, and to hold the fragments
            # The slowest recent exchange counts, because a single late one makes the device stand still.
            # Without rounds it may have sent a small message on one link, and read a large one of another.
            block_seconds = max(cost.busy_seconds / max(cost.blocks, cost.decoded_blocks) for cost in costs)
            blocks_in_time = _MOST_PART * period_seconds / block_seconds / links if block_seconds else math.inf
            blocks_in_memory = self.most_blocks(codec.blocks) / (all_links if self.has_rounds else 1)
            most_blocks = min(blocks_in_time, blocks_in_memory)
        line = Line(speed.bytes_a_second, speed.latency_seconds, self.step_seconds, busy_seconds, self.every)
        paused_part = min(statistics.median_low([*self._pauses] or [0.0]) / self.every, _MOST_PART)
        usable_line = line._replace(
            bytes_a_second=(1 + paused_part) * self.codec_part * speed.bytes_a_second / self._rounds,
            latency_seconds=self._rounds * speed.latency_seconds if self.has_rounds else 0.0,
            busy_seconds=busy_seconds if self.has_rounds else 0.0,
        )
        remote_part = (sum(self._is_remote) + 1) / (len(self._is_remote) + 1)  # errs upwards, and is never zero
        codec.follow(usable_line, most_blocks, remote_part * links / self.codec_part, self.may_send_ahead)

        size_bytes = codec.size.bytes
        has_changed = all(not 1 / _LOG_RATIO < size_bytes / logged < _LOG_RATIO for logged in self._logged_sizes)
        if not speed.is_lower_bound:
            self._exchanges_since_measured[neighbor] += 1
        is_measured = codec.is_measured and not speed.is_lower_bound
        has_settled = is_measured and self._exchanges_since_measured[neighbor] >= _EXCHANGES
        # Only the end with the lower number logs.
        if has_settled and has_changed and len(self._costs) == _EXCHANGES and self._events.worker < neighbor:
            self._logged_sizes = [*self._logged_sizes[-1:], size_bytes]
            detail = f"{line}: {codec.size.describe(codec.blocks.count)} (chosen by compression='auto')"
            self._events.add("network", step, neighbor, detail)
