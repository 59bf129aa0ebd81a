"""A virtual clock with processes and threads. One thread runs at a time, and time passes only while all wait."""

import asyncio
import heapq
import itertools
import math
import random
from collections import deque
from concurrent import futures
from types import SimpleNamespace

import torch
from greenlet import getcurrent, greenlet

PREEMPTED = 0.01  # the chance that a thread loses its core just before it takes a lock
READ_SECONDS = 1e-7  # reading the clock takes this long, so that no duration is zero


class Kernel:
    """Runs events in the order of their times.

    Attributes:
        variables: a function that reads, and one that writes, each global of which every process has its own.
    """

    def __init__(self, seed):
        self.now, self.random = 0.0, random.Random(seed)
        self.variables, self.threads = [], []
        self.process = None  # the process that is running
        self._owner = None  # the process whose globals are in place
        self.hub = getcurrent()
        self._events, self._serial = [], itertools.count()

    def later(self, seconds, happen, *arguments):
        heapq.heappush(self._events, (self.now + seconds, next(self._serial), happen, arguments))

    def run(self, seconds, until=lambda: False):
        """Let at most `seconds` pass, and return whether `until()` has become true."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            if until():
                return True
            due, _, happen, arguments = heapq.heappop(self._events)
            self.now = max(self.now, due)
            happen(*arguments)
        self.now = max(self.now, end)
        return bool(until())

    def enter(self, thread):
        """Switch to a thread's process. Only main threads use the `variables`, which saves much time."""
        self.process = thread.process
        if thread.name == "main" and thread.process is not self._owner:
            if self._owner is not None:
                self._owner.values = [read() for read, _ in self.variables]
            for (_, write), value in zip(self.variables, thread.process.values, strict=True):
                write(value)
            self._owner = thread.process

    def clock(self):
        self.now += READ_SECONDS
        return self.now - self.process.unnoticed_seconds


class Process:
    """Threads that share their globals, and are frozen and killed together."""

    def __init__(self, kernel, values):
        self.kernel, self.values = kernel, values
        self.is_alive, self.frozen_until, self.unnoticed_seconds = True, 0.0, 0.0

    def freeze(self, seconds, stops_clock=False):
        """Stop all threads for a time. The clock of a suspended laptop stops too; after SIGSTOP it does not."""
        if self.frozen_until <= self.kernel.now:
            self.frozen_until = self.kernel.now + seconds
            self.unnoticed_seconds += seconds * stops_clock


class Thread(greenlet):
    """Stands in for `threading.Thread`. An error that its target does not catch ends the simulation."""

    def __init__(self, target, args=(), name="", daemon=True, process=None):
        self.process = process or getcurrent().process
        self.kernel, self.name = self.process.kernel, name
        super().__init__(parent=self.kernel.hub)
        self._target, self._arguments = target, args
        self._waits = 0  # tells a wake-up for the current wait from one that was meant for an earlier wait
        self._ended = Signal()
        self._locals = None, True  # what asyncio and torch keep for each thread

    def start(self):
        self.kernel.threads.append(self)
        self.wake()

    def run(self):
        self._target(*self._arguments)
        self._ended.send()

    def is_alive(self):
        return not self.dead

    def join(self, timeout=None):
        if not self.dead:
            self._ended.wait(timeout)

    def wake(self, seconds=0.0):
        self.kernel.later(seconds, self._resume, self._waits)

    def block(self, seconds=None):
        if seconds is not None and seconds < math.inf:
            self.wake(max(seconds, 0.0))
        loop = asyncio._get_running_loop()
        self._locals = loop, torch.is_grad_enabled()
        # From Python 3.14 on, the running task belongs to the real thread, which all threads here share.
        task = loop and asyncio.current_task(loop)
        if task:
            asyncio._leave_task(loop, task)
        self.kernel.hub.switch()
        if task:
            asyncio._enter_task(loop, task)

    def _resume(self, wait):
        if wait != self._waits or not self.process.is_alive:
            return
        if self.process.frozen_until > self.kernel.now:  # threads thaw in any order
            self.wake(self.process.frozen_until - self.kernel.now + self.kernel.random.uniform(0, 0.01))
            return
        self._waits += 1
        self.kernel.enter(self)
        loop, has_grad = self._locals
        asyncio._set_running_loop(loop)
        torch._C._set_grad_enabled(has_grad)
        self.switch()


def sleep(seconds):
    getcurrent().block(seconds)


class Signal:
    """Wakes the threads that are waiting for it."""

    def __init__(self):
        self._waiting = []

    def wait(self, seconds=None):
        self._waiting.append(thread := getcurrent())
        thread.block(seconds)
        if thread in self._waiting:
            self._waiting.remove(thread)

    def send(self):
        while self._waiting:
            self._waiting.pop(0).wake()


class Condition:
    """Stands in for `threading.Condition` with a reentrant lock."""

    def __init__(self, lock=None):
        self._owner, self._depth = None, 0
        self._released, self._notified = Signal(), Signal()
        self.notify_all = self._notified.send

    def acquire(self):
        thread = getcurrent()
        if self._owner is not thread:
            if thread.kernel.random.random() < PREEMPTED:
                thread.block(thread.kernel.random.expovariate(2000))
            while self._owner is not None:
                self._released.wait()
            self._owner = thread
        self._depth += 1

    def release(self, *error):
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._released.send()

    __enter__, __exit__ = acquire, release

    def wait(self, timeout=None):
        assert self._owner is getcurrent()
        depth, self._depth = self._depth, 1
        self.release()
        self._notified.wait(timeout)
        self.acquire()
        self._depth = depth

    def wait_for(self, predicate, timeout=None):
        clock = getcurrent().kernel.clock
        end = clock() + (math.inf if timeout is None else timeout)
        while not (result := predicate()) and clock() < end:
            self.wait(end - clock())
        return result


class Future(futures.Future):
    def result(self):
        wait([self])
        return super().result()


def wait(awaited, timeout=None):
    """Stands in for `concurrent.futures.wait` with one future."""
    (future,), ended = awaited, Signal()
    if not future.done():
        future.add_done_callback(lambda _: ended.send())
        ended.wait(timeout)
    return SimpleNamespace(done=future.done())


class Executor:
    """Stands in for a `ThreadPoolExecutor` with one thread."""

    def __init__(self, max_workers, thread_name_prefix):
        self._jobs, self._has_job = deque(), Signal()
        Thread(self._work, name=thread_name_prefix).start()

    def submit(self, function, *arguments):
        self._jobs.append((future := Future(), function, arguments))
        self._has_job.send()
        return future

    def shutdown(self):
        self.submit(int).result()

    def _work(self):
        while True:
            while not self._jobs:
                self._has_job.wait()
            future, function, arguments = self._jobs.popleft()
            try:
                future.set_result(function(*arguments))
            except Exception as error:
                future.set_exception(error)


class EventLoop(asyncio.BaseEventLoop):
    """asyncio's own loop, which waits on the virtual clock in the place of `select`."""

    def __init__(self):
        super().__init__()
        self._selector, self._has_work = self, Signal()
        self._write_to_self, self.time = self._has_work.send, getcurrent().kernel.clock

    def select(self, timeout):
        if timeout != 0:
            self._has_work.wait(timeout)

    def _process_events(self, events):
        pass
