"""TCP on the virtual clock, as asyncio's streams show it: uplinks, latency, routers, and paths that drop packets."""

import asyncio
import errno
import itertools
import math
from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

RETRY_SECONDS = 0.7  # how often TCP sends a lost packet again
WINDOW_BYTES = 1 << 17  # a writer waits while this many bytes have not left its machine
END = b""  # the packet that closes a connection


@dataclass(eq=False)
class Machine:
    """A host. One that is behind a router can call others, but cannot be called."""

    address: str
    mbit: float = 20.0
    latency_seconds: float = 0.012  # a packet takes the sum of its two machines' latencies
    is_behind_router: bool = False
    busy_until: float = 0.0  # when the uplink will have sent what is queued
    sent_bytes: int = 0  # to other machines


class Network:
    def __init__(self, kernel):
        self.kernel, self.machines, self.sockets = kernel, {}, []
        self._listeners, self._cut_until = {}, {}
        self._ports = itertools.count(40_000)

    def add(self, **settings):
        machine = Machine(f"192.0.2.{len(self.machines) + 1}", **settings)
        return self.machines.setdefault(machine.address, machine)

    def cut(self, side, seconds, others=None):
        """Drop all packets between the machines of `side` and `others`, which are by default all the rest."""
        others = others or [machine for machine in self.machines.values() if machine not in side]
        for pair in map(frozenset, itertools.product(side, others)):
            self._cut_until[pair] = max(self._cut_until.get(pair, 0.0), self.kernel.now + seconds)

    def is_cut(self, one, other):
        return one is not other and self._cut_until.get(frozenset((one, other)), 0.0) > self.kernel.now

    def reset(self, machine):
        """End a machine's connections to other machines, as a router does when it restarts."""
        for socket in self.sockets:
            if (socket.machine is machine) != (socket.peer.machine is machine):
                socket.fail(ConnectionResetError())

    def close_all(self, process):
        """Close what a process has left open at its end."""
        self._listeners = {place: its for place, its in self._listeners.items() if its.process is not process}
        for socket in self.sockets:
            if socket.process is process:
                socket.abort()

    def listen(self, port):
        process = self.kernel.process
        place = process.machine.address, port or next(self._ports)
        if place in self._listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self._listeners[place] = Listener(process, place, lambda: self._listeners.pop(place))
        return self._listeners[place]

    async def start_server(self, greet, sock, **_):
        sock.greet, sock.loop = greet, asyncio.get_running_loop()
        return sock

    async def open_connection(self, address, port, **_):
        process = self.kernel.process
        here = process.machine
        if address not in ("127.0.0.1", *self.machines):
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        there = here if address == "127.0.0.1" else self.machines[address]
        while self.is_cut(here, there) or (there.is_behind_router and there is not here):
            await asyncio.sleep(1.0)
        await asyncio.sleep(2 * latency(here, there))
        listener = self._listeners.get((there.address, port))
        if listener is None or listener.loop is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        own_address = address if there is here else here.address
        caller = Socket(self, process, asyncio.get_running_loop(), (own_address, next(self._ports)))
        called = Socket(self, listener.process, listener.loop, (address, port))
        caller.peer, called.peer = called, caller
        self.sockets += [caller, called]
        called.tell(lambda: listener.tasks.append(asyncio.create_task(listener.greet(called.reader, called))))
        return caller.reader, caller


def latency(one, other):
    return 5e-5 if one is other else one.latency_seconds + other.latency_seconds


class Listener:
    def __init__(self, process, place, close):
        self.process, self.getsockname, self.close = process, lambda: place, close
        self.greet, self.loop, self.tasks = None, None, []


class Socket:
    """One end of a connection. It stands in for a `StreamWriter` and its transport."""

    def __init__(self, network, process, loop, name):
        self._network, self._kernel, self._loop = network, network.kernel, loop
        self.process, self.machine, self.name, self.transport = process, process.machine, name, self
        self.reader = asyncio.StreamReader(loop=loop)
        self._packets = deque()  # each with the time at which it arrives, unless the path is cut
        self._is_closed, self.has_failed, self._timeout_seconds = False, False, math.inf

    def get_extra_info(self, name):
        socket = SimpleNamespace(setsockopt=self._set_user_timeout)
        return {"sockname": self.name, "peername": self.peer.name, "socket": socket}[name]

    def _set_user_timeout(self, level, option, milliseconds):
        self._timeout_seconds = milliseconds / 1000

    def is_closing(self):
        return self._is_closed

    def write(self, content):
        machine, leaves = self.machine, self._kernel.now
        if machine is not self.peer.machine:
            machine.sent_bytes += len(content)
            leaves = machine.busy_until = max(machine.busy_until, leaves) + len(content) * 8e-6 / machine.mbit
        self._packets.append((leaves + latency(machine, self.peer.machine), bytes(content)))
        if len(self._packets) == 1:
            self._kernel.later(self._packets[0][0] - self._kernel.now, self._deliver)

    async def drain(self):
        queued_seconds = self.machine.busy_until - self._kernel.now - WINDOW_BYTES * 8e-6 / self.machine.mbit
        if queued_seconds > 0 and self.machine is not self.peer.machine:
            await asyncio.sleep(queued_seconds)
        if self._is_closed:
            raise ConnectionResetError

    def abort(self):
        if not self._is_closed:
            self._is_closed = True
            self.write(END)
            self.tell(self.reader.feed_eof)

    def fail(self, error):
        self._packets.clear()
        if not self._is_closed:
            self._is_closed = self.has_failed = True
            self.tell(self.reader.set_exception, error)

    def tell(self, function, *arguments):
        if self.process.is_alive and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *arguments)

    def _deliver(self):
        if not self._packets:
            return
        peer, (due, content) = self.peer, self._packets[0]
        if self._network.is_cut(self.machine, peer.machine):
            if self._kernel.now - due > self._timeout_seconds:
                self.fail(TimeoutError(errno.ETIMEDOUT, "Connection timed out"))
            self._kernel.later(RETRY_SECONDS, self._deliver)
            return
        self._packets.popleft()
        if peer._is_closed:
            self._kernel.later(latency(self.machine, peer.machine), self.fail, ConnectionResetError())
        elif content == END:
            peer.tell(peer.reader.feed_eof)
        else:
            peer.tell(peer.reader.feed_data, content)
        if self._packets:
            self._kernel.later(max(self._packets[0][0] - self._kernel.now, 0.0), self._deliver)
