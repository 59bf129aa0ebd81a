"""Chooses how large the messages of `compression="auto"` are, and how many steps lie between two exchanges.

A message is as large as its link can carry in that time. What else limits it depends on where it is computed:

- On a CPU each block takes time from the training, so an exchange gets a small part of a step, and no more blocks.
- On a GPU blocks cost little, and most of an exchange's time is the same for any size. So a message may take all the
  memory for fragments, and if steps are too short for an exchange, it spans several. Messages shrink only if the device
  is too slow even at the longest interval.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter, deque
from typing import TYPE_CHECKING, NamedTuple

from lightning_decgan.gossip.compression.line import Interval, Line, Size
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors.device import LEAD_PART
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

# On a GPU:
_HOST_PART = 0.1  # the fraction of the steps that exchanges may take from a host that has no time to spare
_HOST_BYTES_A_SECOND = 1.25e9  # the host copies each message several times, so no link counts as faster than this
_MOST_INTERVAL_STEPS, _MOST_INTERVAL_SECONDS = 16, 0.5
_LEAST_WINDOW = 0.15  # a message may take this fraction of a step, even if a collective must wait for it
_WORTH_DOUBLING = 1.1  # the interval doubles if the line then carries this many times as much
_STEADY, _IN_A_ROW = 5, 3  # the exchanges whose median cost chooses the interval, and those that shrink the messages
_MOST_AGE = 20  # an interval that no worker asks for any more is forgotten at this age


class _Cost(NamedTuple):
    """The cost of one exchange: CPU time, wall time without waits, the blocks and messages sent, and blocks read."""

    core_seconds: float
    busy_seconds: float
    blocks: float
    links: float
    decoded_blocks: float = 0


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
        keeps_swaps_open: whether a swap may begin before the previous one has ended. Latencies then overlap, and do not
            reduce the message size.
        may_send_ahead: whether a link may have a second open swap.
    """

    def __init__(
        self,
        events: EventLog,
        rounds: int,
        device_bytes: int | None = None,
        *,
        keeps_swaps_open: bool = False,
        may_send_ahead: bool = False,
    ) -> None:
        self._events, self._rounds, self._device_bytes = events, rounds, device_bytes
        self._keeps_swaps_open, self._may_send_ahead = keeps_swaps_open, may_send_ahead
        self._step = FinishedStep()  # the step after which the last exchange has begun
        self._interval = Interval()
        self._costs = deque[_Cost](maxlen=_EXCHANGES)
        self._spent_seconds, self._blocks, self._links = 0.0, 0, 0  # summed since the last entry in `_costs`
        self._is_remote = deque[bool](maxlen=_MESSAGES)  # whether each recent message has left the machine
        self._clocks = deque[tuple[float, float]](maxlen=2 * _EXCHANGES)  # wall time and the training thread's CPU time
        self._pauses = deque[float](maxlen=_EXCHANGES)
        self._began = 0.0  # when the last exchange has begun
        self._windows = deque([math.inf], maxlen=_EXCHANGES)  # the time from each exchange to the next collective
        self._is_core_idle = False  # whether the training thread mostly waits, as it does for Apple's GPU
        self._logged_sizes: list[int] = []  # the last two message sizes that were logged, in bytes
        # Per neighbour, the exchanges since the bandwidth was measured; message sizes adapt with a delay.
        self._exchanges_since_measured = Counter[int]()

    @property
    def interval_steps(self) -> int:
        """The number of batches from one exchange to the next."""
        return max(self._step.every, self._interval.steps)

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

    def begin_exchange(self, after: FinishedStep) -> None:
        """Note that the training thread starts an exchange after this step. No other exchange may be running."""
        self._step = after
        self._began = time.perf_counter()
        self._windows.append(math.inf)

    def see_collective(self) -> None:
        """Note that the training thread has come to a collective, which waits for the exchange in flight."""
        self._windows[-1] = min(self._windows[-1], time.perf_counter() - self._began)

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
            self._interval = self._interval._replace(age=self._interval.age + 1)
            self._costs.append(_Cost(self._spent_seconds, busy_seconds, self._blocks, self._links, decoded_blocks))
            self._spent_seconds, self._blocks, self._links = 0.0, 0, 0

    def most_blocks(self, blocks: Blocks) -> float:
        """Return how many blocks the snapshot or the increments of one exchange may hold."""
        return math.inf if self._device_bytes is None else self._device_bytes / (BLOCK * blocks.dtype.itemsize)

    def follow(
        self,
        codec: AutoCodec,
        neighbor: int,
        speed: Speed | None,
        step: int,
        all_links: int = 1,
        codec_part: float = 1.0,
    ) -> None:
        """Pass a link's measured speed and the compute limit to its codec, and log large changes of message size.

        Args:
            codec: the codec of the link.
            neighbor: the worker at the other end.
            speed: the link's bandwidth and latency; None until they are measured.
            step: the number of batches so far, for the log.
            all_links: the most links in a round, which share the device's memory. Without rounds they take turns.
            codec_part: the fraction of a message's bytes that are the codec's; the rest is for sites and buffers.
        """
        if speed is None or not self._step.seconds:
            return
        cost = self._usual_cost()
        line = Line(
            speed.bytes_a_second, speed.latency_seconds, self._step.seconds, cost.busy_seconds, self._step.every
        )
        usable_line = self._usable(line, codec_part)
        remote_part = (sum(self._is_remote) + 1) / (len(self._is_remote) + 1)  # errs upwards, and is never zero
        links = remote_part * cost.links / codec_part  # `max_mbit` is divided among these
        if self._device_bytes is None:
            most_blocks = self._blocks_on_cpu(cost)
            wanted_steps = self._step.every
        else:
            blocks_in_memory = self.most_blocks(codec.blocks) / (1 if self._keeps_swaps_open else all_links)
            most_blocks = min(self._blocks_in_time() / cost.links, blocks_in_memory)
            wanted_steps = self._steps_that_fill(
                usable_line._replace(every=self._steps_for(cost)), codec, links, most_blocks
            )
        self._choose_interval(wanted_steps, codec.their_interval)
        usable_line = usable_line._replace(every=self.interval_steps)
        codec.follow(usable_line, most_blocks, links, self._may_send_ahead, self._interval.age)
        self._log(codec, neighbor, line, speed, step)

    def _usual_cost(self) -> _Cost:
        """Return the mean cost of the last exchanges. On a GPU it is their median, as the first ones load kernels."""
        costs = [*self._costs] or [_Cost(0.0, 0.0, 1, 1)]
        mean = _Cost._make(map(statistics.fmean, zip(*costs, strict=True)))
        if self._device_bytes is None:
            return mean
        if len(costs) < _STEADY:
            return mean._replace(core_seconds=0.0, busy_seconds=0.0)
        return mean._replace(
            core_seconds=statistics.median(cost.core_seconds for cost in costs[-_STEADY:]),
            busy_seconds=statistics.median(cost.busy_seconds for cost in costs[-_STEADY:]),
        )

    def _usable(self, line: Line, codec_part: float) -> Line:
        """Return the part of a measured line that the codec's messages can use."""
        paused_part = min(statistics.median_low([*self._pauses] or [0.0]) / self._step.every, _MOST_PART)
        rate = (1 + paused_part) * codec_part * line.bytes_a_second / self._rounds
        if self._device_bytes is not None:
            rate = min(rate, _HOST_BYTES_A_SECOND)
        if self._keeps_swaps_open:
            return line._replace(bytes_a_second=rate, latency_seconds=0.0, busy_seconds=0.0)
        line = line._replace(bytes_a_second=rate, latency_seconds=self._rounds * line.latency_seconds)
        if self._device_bytes is None:
            return line
        # If a collective follows most exchanges, the device stands still for as long as a message takes beyond it.
        free_seconds = statistics.median_high([*self._windows]) - line.latency_seconds - line.busy_seconds
        most_seconds = max(free_seconds, _LEAST_WINDOW * self._step.seconds)
        return line._replace(lead_seconds=LEAD_PART * self._step.seconds, most_seconds=most_seconds)

    def _blocks_on_cpu(self, cost: _Cost) -> float:
        """Return how many blocks of one link a CPU can process without holding up the training."""
        if not cost.core_seconds:
            return math.inf
        interval_seconds = self.interval_steps * self._step.seconds
        growth = core_seconds(interval_seconds) / cost.core_seconds
        if self._is_core_idle:  # wall time counts too, as other processes may want that core
            growth = max(growth, _MOST_PART * interval_seconds / max(cost.core_seconds, cost.busy_seconds))
        return growth * cost.blocks / cost.links

    def _blocks_in_time(self) -> float:
        """Return how many blocks a GPU can process in the longest interval; infinitely many unless it falls behind.

        A quick exchange says nothing about that, because its time may not depend on its size at all.
        """
        allowed_seconds = _MOST_PART * self._intervals()[-1] * self._step.seconds
        costs = [*self._costs][-_IN_A_ROW:]
        if len(costs) < _IN_A_ROW or any(cost.busy_seconds <= allowed_seconds / 2 for cost in costs):
            return math.inf
        # Without rounds an exchange may have sent a small message on one link, and read a large one of another.
        return allowed_seconds * max(max(cost.blocks, cost.decoded_blocks) / cost.busy_seconds for cost in costs)

    def _intervals(self) -> list[int]:
        """Return the steps that an exchange on a GPU may span. They double, as the bits of a message do."""
        intervals = [self._step.every]
        most_steps = min(_MOST_INTERVAL_STEPS, _MOST_INTERVAL_SECONDS / self._step.seconds)
        while self._step.may_span and 2 * intervals[-1] <= most_steps:
            intervals.append(2 * intervals[-1])
        return intervals

    def _steps_for(self, cost: _Cost) -> int:
        """Return the shortest interval in which a GPU and its host have the time for an exchange of this cost."""
        host_seconds = _HOST_PART * self._step.seconds + self._step.spare_seconds / 2
        least_steps = max(cost.core_seconds / host_seconds, cost.busy_seconds / (_MOST_PART * self._step.seconds))
        intervals = self._intervals()
        return next((steps for steps in intervals if steps >= least_steps), intervals[-1])

    def _steps_that_fill(self, line: Line, codec: AutoCodec, links: float, most_blocks: float) -> int:
        """Return an interval from `line.every` on, in which the line is seldom idle.

        With rounds the line rests from the arrival of one message until the next is encoded. Fewer and larger messages
        then carry more of the model in a step, as long as each holds no more than half of it.
        """
        largest_bytes = Size(int(min(most_blocks, codec.blocks.count / 2)), bits=1).bytes

        def bytes_a_step(steps: int) -> float:
            longer = line._replace(every=steps)
            return min(longer.room_bytes, codec.allowed_bytes(longer, links), largest_bytes) / longer.steps

        steps = line.every
        while 2 * steps in self._intervals() and bytes_a_step(2 * steps) > _WORTH_DOUBLING * bytes_a_step(steps):
            steps *= 2
        return steps

    def _choose_interval(self, wanted_steps: int, theirs: Interval) -> None:
        """Take the longest interval that was asked for lately: by this worker, or with rounds by any worker.

        Workers go through the rounds together, so one with a shorter interval would only wait for the others.
        """
        known = [Interval(wanted_steps), self._interval]
        if not self._keeps_swaps_open:
            known.append(theirs._replace(age=theirs.age + 1))
        recent = (interval for interval in known if interval.age <= _MOST_AGE)
        self._interval = max(recent, key=lambda interval: (interval.steps, -interval.age))

    def _log(self, codec: AutoCodec, neighbor: int, line: Line, speed: Speed, step: int) -> None:
        """Log the size of a link's messages once it has settled, and again after a large change."""
        size_bytes = codec.size.bytes
        has_changed = all(not 1 / _LOG_RATIO < size_bytes / logged < _LOG_RATIO for logged in self._logged_sizes)
        if not speed.is_lower_bound:
            self._exchanges_since_measured[neighbor] += 1
        is_measured = codec.is_measured and not speed.is_lower_bound
        has_settled = is_measured and self._exchanges_since_measured[neighbor] >= _EXCHANGES
        # Only the end with the lower number logs.
        if has_settled and has_changed and len(self._costs) == _EXCHANGES and self._events.worker < neighbor:
            self._logged_sizes = [*self._logged_sizes[-1:], size_bytes]
            choice = codec.size.describe(codec.blocks.count)
            if self.interval_steps > self._step.every:
                choice += f", every {self.interval_steps} steps"
            detail = f"{line}: {choice} (chosen by compression='auto')"
            self._events.add("network", step, neighbor, detail)
