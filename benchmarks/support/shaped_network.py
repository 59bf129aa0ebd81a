"""A slow or far network on one machine: namespaces joined by a switch with a rate and a delay.

    with ShapedNetwork(workers=4, mbit=100, delay_ms=10) as network:
        run_workers(4, function, network=network)

Every node is a Linux network namespace with one interface, `eth0`: a TUN device whose other end is held by a small
program, the switch. It reads whole packets, keeps each for as long as uplink, way and downlink would take, and hands it
on. It drops a packet that would wait too long in a queue, as a router does. TCP keeps Linux's own
settings. Needs Linux, root, /dev/net/tun and iproute2, but no kernel module for traffic shaping.

Nothing outside the namespaces is changed. They are removed at the end, or by the next run if this one is killed.
Without a rate limit the switch carries about 5 Gbit/s in all on two cores.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import gc
import heapq
import itertools
import os
import random
import select
import shutil
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

_PREFIX = "shaped"
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0  # linux/if_tun.h
_IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4 = 0x01, 0x02
_CLONE_NEWNET = 0x40000000
_VIRTIO_HEADER_BYTES = 10  # struct virtio_net_hdr: flags, gso_type, hdr_len, gso_size, csum_start, csum_offset
_FRAMING_BYTES = 38  # of Ethernet: header 14, checksum 4, preamble 8, gap 12
_QUEUE_MS = 250.0
_serials = itertools.count()  # a process may hold several networks

HOME = {"mbit": 20.0, "down_mbit": 100.0, "delay_ms": 25.0, "queue_ms": 100.0}
"""The settings of a `ShapedNetwork` whose nodes are homes."""


class NetworkUnavailable(RuntimeError):
    """A shaped network cannot be made here; the message says what is missing."""


def why_unavailable() -> str | None:
    """What is missing on this machine for a shaped network, or `None`."""
    if not sys.platform.startswith("linux"):
        return f"a shaped network needs Linux; this is {sys.platform}"
    if os.geteuid() != 0:
        return f"a shaped network needs root, to make network namespaces; the user id is {os.geteuid()}"
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return (
            "a shaped network needs /dev/net/tun: try `modprobe tun`, or give the container that device and NET_ADMIN"
        )
    if shutil.which("ip") is None:
        return "a shaped network needs the command `ip` (package iproute2)"
    return None


class ShapedNetwork:
    """N nodes joined by a switch.

    Args:
        workers: N, 2 to 64.
        mbit: Mbit/s of each node's uplink and of its downlink, Ethernet framing included; `None` sets no limit.
        delay_ms: one-way delay between any two nodes.
        loss: the part of all packets that is dropped at random.
        down_mbit: Mbit/s of each downlink, if that differs from `mbit`.
        queue_ms: how long a packet may wait for an uplink or a downlink before it is dropped.
        bystanders: the number of further nodes, which run nothing and answer pings.

    Raises:
        NetworkUnavailable: this machine cannot make one; the message says what is missing.
    """

    interface = "eth0"

    def __init__(
        self,
        workers: int,
        mbit: float | None = None,
        delay_ms: float = 0.0,
        loss: float = 0.0,
        down_mbit: float | None = None,
        queue_ms: float = _QUEUE_MS,
        bystanders: int = 0,
    ) -> None:
        if (reason := why_unavailable()) is not None:
            raise NetworkUnavailable(reason)
        serial = next(_serials)
        self._names = [f"{_PREFIX}-{os.getpid()}-{serial}-{node}" for node in range(workers + bystanders)]
        self.mbit, self.delay_ms, self.loss = mbit, delay_ms, loss
        self.down_mbit, self.queue_ms = down_mbit, queue_ms
        self._undo = contextlib.ExitStack()

    @staticmethod
    def address(node: int) -> str:
        """The IPv4 address of a node."""
        return f"10.77.0.{node + 1}"

    def namespace(self, node: int) -> str:
        """The path by which a process can `enter` a node."""
        return f"/run/netns/{self._names[node]}"

    @staticmethod
    def enter(namespace: str) -> None:
        """Move this process, which must not have started threads yet, to a node."""
        with open(namespace) as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")

    def __enter__(self) -> ShapedNetwork:
        try:
            _remove_leftovers()
            devices = [self._make_node(node) for node in range(len(self._names))]
            settings = self.mbit or 0, self.delay_ms, self.loss, self.down_mbit or 0, self.queue_ms
            command = [sys.executable, __file__, *map(str, [*settings, *devices])]
            # It ends when its standard input does, also when this process is killed.
            switch = subprocess.Popen(command, pass_fds=devices, stdin=subprocess.PIPE, start_new_session=True)
            assert switch.stdin is not None
            self._commands = switch.stdin
            self._undo.callback(switch.wait)
            self._undo.callback(self._commands.close)
        except BaseException:
            self._undo.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def split(self, nodes: Iterable[int] = ()) -> None:
        """Cut these nodes off from the others; none: nobody is cut off any more."""
        here = set(nodes)
        self.cut([(one, other) for one in here for other in range(len(self._names)) if other not in here])

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Cut the ways between these pairs of nodes, and no others."""
        self._commands.write(" ".join(f"{one} {other}" for one, other in pairs).encode() + b"\n")
        self._commands.flush()

    def _make_node(self, node: int) -> int:
        """Make a namespace with its interface; returns the device's other end."""
        name, eth0 = self._names[node], self.interface
        _ip("netns", "add", name)
        self._undo.callback(_ip, "netns", "del", name, check=False)
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._undo.callback(os.close, device)
        label = f"s{threading.get_native_id()}n{node}"  # until it has moved; threads may make networks at once
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", label.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR))
        # One read then moves up to 64 KB, which the kernel would cut into packets only on real wires.
        # Where packets are lost, each must come by itself.
        fcntl.ioctl(device, _TUNSETOFFLOAD, _TUN_F_CSUM | (0 if self.loss else _TUN_F_TSO4))
        bytes_a_second = self.mbit * 1e6 / 8 if self.mbit else float("inf")
        # A burst takes 5 ms at most, so that a short message need not wait behind 64 KB.
        burst = int(min(65_536, max(3_000, 0.005 * bytes_a_second)))
        _ip("link", "set", label, "netns", name, "name", eth0)
        _ip("-n", name, "link", "set", "lo", "up")
        _ip("-n", name, "link", "set", eth0, "txqueuelen", "20000", "gso_max_size", str(burst), "up")
        _ip("-n", name, "addr", "add", f"{self.address(node)}/24", "dev", eth0)
        # Linux's default; the namespace would take over whatever this machine has chosen.
        _ip("-n", name, "route", "change", "10.77.0.0/24", "dev", eth0, "congctl", "cubic")
        return device


def _ip(*arguments: str, check: bool = True) -> None:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise NetworkUnavailable(
            f"`ip {' '.join(arguments)}` failed: {done.stderr.strip()}; a container needs NET_ADMIN and SYS_ADMIN"
        )


def _remove_leftovers() -> None:
    """Remove the namespaces of runs that were killed: the names hold the process that made them."""
    for path in Path("/run/netns").glob(f"{_PREFIX}-*-*-*"):
        if not Path("/proc", path.name.split("-")[1]).exists():
            _ip("netns", "del", path.name, check=False)


# ---- the switch, a process of its own ----


class Switch:
    """When does a packet that enters now arrive? It waits for uplink, way and downlink.

        left    = max(uplink free, now) + bytes / rate
        arrived = max(left + delay, downlink free + bytes / rate)

    An idle downlink adds nothing (the bits come in as they go out), and two senders to one receiver share it.

    Example: 12,500 bytes at 1 Mbit/s take 100 ms, and then 10 ms for the way.
        >>> switch = Switch(nodes=2, mbit=1, delay_ms=10)
        >>> switch.enter(0, 1, 12_500, b"packet", now=0.0)
        >>> switch.leave(now=0.109), switch.leave(now=0.111)
        ([], [(1, b'packet')])
    """

    def __init__(
        self,
        nodes: int,
        mbit: float,
        delay_ms: float,
        loss: float = 0.0,
        down_mbit: float = 0.0,
        queue_ms: float = _QUEUE_MS,
    ) -> None:
        self._loss, self._random = loss, random.Random(0)
        self._up_seconds_a_byte, self._delay = 8e-6 / mbit if mbit else 0.0, delay_ms / 1e3
        self._down_seconds_a_byte = 8e-6 / down_mbit if down_mbit else self._up_seconds_a_byte
        self._queue_seconds = queue_ms / 1e3
        self._uplink_free, self._downlink_free = [0.0] * nodes, [0.0] * nodes
        self._queue: list[tuple[float, int, int, int, bytes]] = []
        self._serial = itertools.count()  # packets of the same moment stay in their order
        self.apart: set[frozenset[int]] = set()
        """Pairs of nodes whose way is cut."""

    def enter(self, source: int, destination: int, wire_bytes: int, packet: bytes, now: float) -> None:
        """A node sends a packet."""
        free = max(self._uplink_free[source], self._downlink_free[destination] - self._delay)
        is_full = free > now + self._queue_seconds
        if is_full or {source, destination} in self.apart or self._random.random() < self._loss:
            return
        left = max(self._uplink_free[source], now) + wire_bytes * self._up_seconds_a_byte
        self._uplink_free[source] = left
        heapq.heappush(self._queue, (left + self._delay, next(self._serial), destination, wire_bytes, packet))

    def leave(self, now: float) -> list[tuple[int, bytes]]:
        """What has arrived by now, with its destinations, in order."""
        arrived = []
        while self._queue and self._queue[0][0] <= now:
            moment, _, destination, wire_bytes, packet = heapq.heappop(self._queue)
            if wire_bytes:
                free = self._downlink_free[destination] + wire_bytes * self._down_seconds_a_byte
                self._downlink_free[destination] = max(free, moment)
                if free > moment:  # the downlink is busy: come back when it is over; zero bytes mark that
                    heapq.heappush(self._queue, (free, next(self._serial), destination, 0, packet))
                    continue
            arrived.append((destination, packet))
        return arrived

    def seconds_to_next(self, now: float) -> float | None:
        """How long until something may arrive; `None` when nothing is on its way."""
        return max(0.0, self._queue[0][0] - now) if self._queue else None


def read_header(packet: bytes, nodes: int) -> tuple[int, int] | None:
    """To which node a packet goes and how many bytes it takes on a wire; `None` for what is not for any node.

    The kernel hands over up to 64 KB of TCP at a time, after a virtio header; a wire carries them in segments of
    `gso_size` bytes with all headers each.

    Example: 2,000 bytes of TCP in segments of 1,000, with headers of 20 + 20 bytes.
        >>> tcp, ip = bytes(12) + bytes([5 << 4]) + bytes(7), bytes([0x45]) + bytes(18) + bytes([2])
        >>> read_header(struct.pack("=BBHHHH", 1, 1, 40, 1000, 0, 0) + ip + tcp + bytes(2000), nodes=4)
        (1, 2156)
    """
    ip = _VIRTIO_HEADER_BYTES
    if len(packet) < ip + 20 or packet[ip] >> 4 != 4 or not 0 < packet[ip + 19] <= nodes:
        return None
    length, segments, headers = len(packet) - ip, 1, 0
    (gso_size,) = struct.unpack_from("=H", packet, 4)
    if packet[1] and gso_size:
        ip_header = (packet[ip] & 15) * 4
        headers = ip_header + (packet[ip + ip_header + 12] >> 4) * 4
        segments = max(1, -(-(length - headers) // gso_size))
    return packet[ip + 19] - 1, length + (segments - 1) * headers + segments * _FRAMING_BYTES


def carry(devices: Sequence[int], switch: Switch) -> None:
    """Carry packets between TUN devices until the standard input ends; each of its lines says which ways to cut."""
    clock = time.perf_counter
    while True:
        ready = select.select([*devices, sys.stdin.fileno()], [], [], switch.seconds_to_next(clock()))[0]
        if sys.stdin.fileno() in ready:
            if not (line := sys.stdin.buffer.readline()):
                return
            nodes = [int(number) for number in line.split()]
            switch.apart = set(map(frozenset, zip(nodes[::2], nodes[1::2], strict=True)))
        for device in set(devices).intersection(ready):
            for _ in range(16):
                try:
                    packet = os.read(device, 66_000)
                except BlockingIOError:
                    break
                header = read_header(packet, len(devices))
                if header is not None:
                    switch.enter(devices.index(device), *header, packet, clock())
        for destination, packet in switch.leave(clock()):
            with contextlib.suppress(OSError):  # a node that is being taken down
                os.write(devices[destination], packet)


if __name__ == "__main__":
    gc.disable()  # a pause here would be a pause of the network
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(50))  # a wire does not wait for a processor
    settings, devices = map(float, sys.argv[1:6]), [*map(int, sys.argv[6:])]
    carry(devices, Switch(len(devices), *settings))
