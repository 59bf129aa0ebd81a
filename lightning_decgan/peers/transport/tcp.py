"""Makes TCP fill a home's line without filling its router's queue.

The usual congestion control, CUBIC, has two faults there. It takes every lost packet for a sign of congestion, so it
crawls on a line that loses packets at random. And it sends faster than the line until the router's queue overflows,
which delays everybody else in the house. So a connection asks for BBR, and watches the kernel's statistics: it limits
its rate when a queue builds up, and tells its link when losses hold it back. Only Linux offers all this.
"""

from __future__ import annotations

import asyncio
import math
import socket
import statistics
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

_SO_MAX_PACING_RATE, _NO_LIMIT = 47, 2**32 - 1  # asm-generic/socket.h; Python has no name for the option
_NOTSENT_LOWAT = 25  # linux/tcp.h; some builds of Python lack the name
_INFO = struct.Struct("=68xI8xI16xI44xI8xQ")  # the fields of `Sample` in Linux's `struct tcp_info`

_LOOK_SECONDS = 0.05  # the least time between two samples
_QUEUE_MICROSECONDS = 20_000  # a round trip that has grown by this much shows a queue
_FAR_MICROSECONDS = 10_000  # with a shorter round trip TCP recovers from a loss quickly enough
_SMALL_WINDOW, _LOSSES = 48, 3  # a connection is held back if it loses packets this often with a smaller window
# With a queue, the limit is these multiples of the best recent rate, each for some samples in turn. The first empties
# the queue. The second keeps that rate up, so that a queue of other traffic cannot starve this connection.
_FACTORS, _TURN_SAMPLES, _KEPT_RATES = (0.88, 1.05), 12, 30
_LEAST_BYTES_A_SECOND = 125_000  # an outage must not leave a limit under which no further sample is taken
_GROWTH_A_SECOND = 0.25  # of the limit, while there is no queue
# Bytes that wait to be sent delay urgent messages. But they keep a fast line busy while another thread holds Python's
# lock, which may last 5 ms, and larger frames need that lock less often.
_FRAME_SECONDS, _LEAST_FRAME_BYTES, _MOST_FRAME_BYTES, _LEAST_RATES = 0.01, 1 << 16, 1 << 20, 5


class Sample(NamedTuple):
    """What the kernel knows of a connection. Times are in microseconds."""

    round_trip: int
    window_packets: int
    resent_packets: int
    least_round_trip: int
    bytes_a_second: int


class Congestion:
    """Draws conclusions from the samples of one connection. It has no socket or clock inside.

    Attributes:
        most_bytes_a_second: the rate above which the connection would only fill a queue.
        frame_bytes: how much to send at a time, and to let wait in the kernel.
    """

    def __init__(self) -> None:
        self.most_bytes_a_second = math.inf
        self.frame_bytes = _LEAST_FRAME_BYTES
        self._rates = deque[int](maxlen=_KEPT_RATES)
        self._resent_packets = self._losses = 0
        self._queued_samples = 0  # counts consecutive samples only

    @property
    def is_lossy(self) -> bool:
        """Whether the connection keeps losing packets although the line is not full."""
        return self._losses >= _LOSSES

    def see(self, sample: Sample, seconds: float = _LOOK_SECONDS) -> None:
        """Take in a sample that comes `seconds` after the last one."""
        self._rates.append(sample.bytes_a_second)
        if len(self._rates) >= _LEAST_RATES:  # the median, because a line may let a short burst pass at a higher rate
            wanted_bytes = int(_FRAME_SECONDS * statistics.median_low(self._rates))
            self.frame_bytes = min(max(wanted_bytes, _LEAST_FRAME_BYTES), _MOST_FRAME_BYTES)
        best_rate = max(*self._rates, _LEAST_BYTES_A_SECOND)
        has_lost, self._resent_packets = sample.resent_packets > self._resent_packets, sample.resent_packets
        if sample.round_trip - sample.least_round_trip > _QUEUE_MICROSECONDS:
            self._losses = 0
            if len(self._rates) == _KEPT_RATES:
                self.most_bytes_a_second = best_rate * _FACTORS[self._queued_samples // _TURN_SAMPLES % 2]
                self._queued_samples += 1
        else:
            self._queued_samples = 0
            self.most_bytes_a_second = max(self.most_bytes_a_second, best_rate) * (1 + _GROWTH_A_SECOND * seconds)
            if has_lost and sample.window_packets < _SMALL_WINDOW and sample.least_round_trip > _FAR_MICROSECONDS:
                self._losses += 1


class Flow:
    """The sending side of a TCP connection to another machine.

    Attributes:
        transport: the connection's transport below TLS.
    """

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self.transport, self.socket = transport, transport.get_extra_info("socket")
        self._congestion, self._looked = Congestion(), -math.inf
        self._has_bbr = False
        with suppress(OSError):  # the system has not loaded BBR, or keeps it for root
            if sys.platform == "linux":
                option = socket.IPPROTO_TCP, socket.TCP_CONGESTION
                algorithm = self.socket.getsockopt(*option, 16)
                if algorithm.startswith((b"cubic", b"reno")):  # any other was chosen with care
                    self.socket.setsockopt(*option, b"bbr")
                self._has_bbr = self.socket.getsockopt(*option, 16).startswith(b"bbr")

    @property
    def is_held_back(self) -> bool:
        """Whether random losses keep this connection far below the speed of its line."""
        return self._congestion.is_lossy and not self._has_bbr

    @property
    def frame_bytes(self) -> int:
        """How much to send at a time. It grows with the connection's rate."""
        return self._congestion.frame_bytes

    def keep_unsent_below(self, size_bytes: int) -> None:
        """Limit what waits in the kernel, where no urgent message can overtake it."""
        with suppress(OSError):  # the connection has ended already
            option = _NOTSENT_LOWAT if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
            if option is not None:
                self.socket.setsockopt(socket.IPPROTO_TCP, option, size_bytes)

    def look(self) -> None:
        """Take a sample if one is due, and adjust the rate. Call this while a large message is being sent."""
        if sys.platform == "linux" and (seconds := time.perf_counter() - self._looked) > _LOOK_SECONDS:
            self._looked = time.perf_counter()
            with suppress(OSError, struct.error):  # the connection has ended, or the kernel is old or a sandbox
                info = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
                self._congestion.see(Sample(*_INFO.unpack(info)), seconds)
                limit = int(min(self._congestion.most_bytes_a_second, _NO_LIMIT))
                self.socket.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("I", limit))
