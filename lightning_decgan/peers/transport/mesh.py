"""Connects a worker to all other workers: it sends messages, waits for them, and tracks who is alive.

One thread, the mesh's thread, runs an event loop that serves all links, sends heartbeats and calls the message
handlers (`dispatcher.py`). Other threads use the `Mesh` to send messages and to wait for the ones that they need.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import secrets
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple, override

import numpy as np
import psutil

from lightning_decgan.launch.activity import current_transfer
from lightning_decgan.peers.errors import GivenUp, PeerError, WorkerFailed, name_of_failure
from lightning_decgan.peers.membership.members import FAILED, FINISHED, TICK_SECONDS, Endpoint, Members, Row, State
from lightning_decgan.peers.transport.dispatcher import Dispatcher, Message
from lightning_decgan.peers.transport.link import NOTHING, Lane, Link
from lightning_decgan.peers.transport.place import Place, machine_name
from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.peers.transport.switchboard import Switchboard
from lightning_decgan.peers.transport.waits import Wait, waiting

_log = logging.getLogger("lightning_decgan")

NEWS_SECONDS = 10.0
"""How long a worker waits before it logs what it is waiting for."""

_OPEN_NEWS_SECONDS = 4.0  # the same in an elastic run, where each machine has a terminal and somebody who watches it
_MOST_LOOK_SECONDS = 4 * TICK_SECONDS  # a wait looks every tick, so beyond this its own process has slept
_MEASURE_SECONDS = 10.0  # interval between two measurements of a fast link
_FIRST_PAUSE_LATENCIES = 10  # the interval between the first ones, as a multiple of the latency
_PROBE_SECONDS, _MOST_PROBE_BYTES = 0.02, 1 << 22  # limit how much a measurement delays other messages
_FILLER = np.zeros(_MOST_PROBE_BYTES, np.uint8)  # all probes send a part of it, whatever size is asked for
_MOST_TRACEBACK_CHARACTERS = 60_000
_THREAD = "peers"
_POLLS_A_TICK = 20  # how often the mesh's thread looks for changes while a run starts or ends
_BUSY_CPU_SHARE = 0.1  # a silent worker on this machine counts as alive if it uses more than this share of a core


class ConnectionState(NamedTuple):
    """The state of the connection to a worker. As long as it does not change, no message between the two is lost.

    Attributes:
        name: the ID of the other worker's process.
        incarnations: the incarnation numbers of the other worker and of this one.
        breaks: how often either end has seen the link between them end.
    """

    name: int
    incarnations: tuple[int, int]
    breaks: int


class Mesh(Dispatcher):
    """One worker's connections to all others. It listens as soon as it is created; without a `place` it is alone.

    Args:
        place: this worker's number, where it listens, and how it finds the run.
        timeout: seconds of silence after which a worker is evicted.
        world_timeout: seconds to wait for a worker that is alive but does not do its part; see `wait`.
        name: this worker's ID in the membership table; by default a random one.

    Attributes:
        board: opens and closes the links.
        worker: this worker's number as the training program sees it. The table may assign another number at any time,
            which takes effect at the next `World.refresh`.
        session: the number of the current `fit`, `test` or similar call. All workers count these calls alike.
        error_name: the type of the error that has ended this session, if any. The others learn it when this one leaves.
        errand: returns work that others need from this worker while it waits, or None. It is done without the lock.
        interrupt: is called in a wait that has lasted `NEWS_SECONDS` while no large message travels. It may raise.
    """

    def __init__(
        self, place: Place | None = None, timeout: float = 30.0, world_timeout: float = 1800.0, name: int = 0
    ) -> None:
        self.place = place or Place()
        self.world_timeout, self.session, self.error_name = world_timeout, 0, ""
        listener = place and place.listen()
        port = listener.getsockname()[1] if listener else 0
        endpoint = Endpoint(self.place.address, port, machine_name(), socket.gethostname(), os.getpid())
        name = name or secrets.randbits(62) + 1  # 0 stands for no particular worker
        own = Row(name, self.place.worker, endpoint=endpoint, given=self.place.workers)
        super().__init__(Members(own, timeout, is_open=not self.place.workers))
        self.worker = own.number
        self.interrupt: Callable[[], None] = lambda: None
        self.errand: Callable[[], Callable[[], None] | None] = lambda: None
        self.board = Switchboard(self, self.place)
        self._handlers |= {
            "ping": lambda message: True,
            "probe": self._hear_probe,
            "answer": self._hear_answer,
            "failed": self._hear_failure,
        }
        self._answers: dict[int, Any] = {}  # the answers to pending questions, by question number
        self._questions = itertools.count(1)
        self._failed: dict[tuple[int, int], str] = {}  # other workers' tracebacks, by session and worker
        self._has_failed = False
        self._cpu_seconds: dict[int, float] = {}  # CPU time of the silent workers on this machine, by name
        # How long a wait lasts before it is logged. It doubles with each line, or a straggler would fill the log.
        self._warn_after_seconds = NEWS_SECONDS
        if listener:
            # The default loop of Windows closes a listener when one caller resets its connection (cpython#93821).
            self._loop, self._is_closed = asyncio.SelectorEventLoop(), asyncio.Event()
            self._thread = threading.Thread(target=self._run, args=(self._loop, listener), name=_THREAD, daemon=True)
            self._thread.start()

    def label(self, *workers: int) -> str:
        """Name workers for a message, as in "anna (worker 1)". Without arguments, name this one."""
        return self.members.label(*workers or [self.worker])

    @property
    def is_speaker(self) -> bool:
        """Whether this worker logs what all workers on its terminal would say alike. The oldest that gossips does."""
        with self.changed:
            view, own = self.members.view, self.members.own
            rows = [self.members.rows.get(view.rows[worker].name, own) for worker in view.workers]
        leaders = [row for row in (own, *rows) if (row.status.get("group") or [row.name])[0] == row.name]
        return own.number == min((row.number for row in leaders if row.terminal == own.terminal), default=None)

    def evict(self, worker: int, reason: str) -> None:
        """Evict a worker. If `worker` is this worker, it leaves and the others go on without it."""
        with self.changed:
            if worker == self.worker:
                self.update(state=State.LEFT, reason=reason)
            elif worker in self.members.view.rows:
                self.dispatch(self.members.evict(self.members.view.rows[worker].name, reason))

    def join_again(self, reason: str) -> None:
        """Make this worker join its elastic run again, as if the others had evicted it."""
        self.members.shared_steps = self.members.trained.steps
        self.update(state=State.JOINING, incarnation=self.members.own.incarnation + 1, reason=reason)

    # ---- requests, and the connection to a worker ----

    def ask(
        self, worker: int, topic: str, head: Any, seconds: float, lane: Lane = Lane.CONTROL, body: np.ndarray = NOTHING
    ) -> Any:
        """Send a request to a worker, and return the result of its handler for the topic.

        Returns None if the worker is gone or does not answer within `seconds`.
        """
        with self.changed:
            if (row := self.members.view.rows.get(worker)) is None:
                return None
            question = next(self._questions)
            self._answers[question] = None
            self._post(row.name, {"topic": topic, "head": head, "question": question}, body, lane)
            self.changed.wait_for(lambda: self._answers[question] is not None or row.name in self.members.lost, seconds)
            return self._answers.pop(question)

    def link_to(self, worker: int) -> Link | None:
        """Return the direct link to a worker, or None if there is none."""
        with self.changed:
            row = self.members.view.rows.get(worker)
            return self.links.get(row.name) if row else None

    def connection_to(self, worker: int) -> ConnectionState | None:
        """Return the state of the connection to a worker, or None if the worker is gone."""
        with self.changed:
            if (row := self.members.view.rows.get(worker)) is None:
                return None
            return ConnectionState(row.name, (row.incarnation, self.members.own.incarnation), self._breaks[row.name])

    def can_reach(self, worker: int) -> bool:
        """Whether there is a route to a worker, direct or through others."""
        with self.changed:
            row = self.members.view.rows.get(worker)
            return row is not None and self.router.first_hop(row.name) is not None

    def is_local(self, worker: int) -> bool:
        """Whether a worker runs on this machine, and does not stand for another on an emulated network."""
        with self.changed:
            row = self.members.view.rows.get(worker)
            is_here = row is not None and row.endpoint.machine == self.members.own.endpoint.machine
            return is_here and self.line is None

    def is_busy(self, worker: int) -> bool:
        """Whether a large message is in transit to or from a worker."""
        with self.changed:
            return worker in self.members.view.rows and self.router.is_busy(self.members.view.rows[worker].name)

    def measure(self, worker: int, every: float = _MEASURE_SECONDS) -> Speed | None:
        """Return the bandwidth and latency of the connection to a worker, or None if they are not known yet.

        This also starts a new measurement if the last one is `every` seconds old. A slow connection is measured less
        often, and one of unknown speed at least once a tick.
        """
        with self.changed:
            if not self.can_reach(worker):
                return None
            if self.line is not None:
                return self.line.network.speed
            if self.place.file is not None:  # all workers are on one machine
                return Speed(math.inf, 0.0)
            meter = self.router.speedometer(self.members.view.rows[worker].name)
            speed, size, pause = meter.speed, meter.timed_bytes, TICK_SECONDS
            if speed:  # a probe that takes longer than `_PROBE_SECONDS` is sent correspondingly less often
                size = int(min(max(size, _PROBE_SECONDS * speed.bytes_a_second), _MOST_PROBE_BYTES))
                pause = every * max(1.0, size / speed.bytes_a_second / _PROBE_SECONDS)
            elif meter.latencies:  # messages stay small until three probes are back, so these follow each other quickly
                pause = min(pause, _FIRST_PAUSE_LATENCIES * meter.latencies[-1])
            if time.perf_counter() - meter.probed > pause:
                meter.probed = time.perf_counter()
                is_direct = self.link_to(worker) is not None
                # A link times the messages that it receives, whereas a tunnel times those that it sends.
                self.send(worker, "probe", {"sent": meter.probed, "bytes": size if is_direct else 0})
                if not is_direct:
                    self.send(worker, "ping", None, _FILLER[:size], Lane.SWAPS)
            return speed

    # ---- waiting ----

    def wait[T](
        self,
        ready: Callable[[], T],
        missing: Callable[[], Iterable[int]],
        purpose: str,
        timeout: float | None = None,
        *,
        is_in_background: bool = False,
    ) -> T:
        """Wait until `ready` returns a true value, and return it. Both functions are called with the lock held.

        Args:
            ready: checks whether the awaited messages have arrived.
            missing: returns the workers that this worker still waits for. In a run that others can join, they are
                evicted if they take too long.
            purpose: the words that complete "has waited for workers 1, 2 ..." in the log and in errors.
            timeout: in seconds; by default the mesh's `world_timeout`. The time that this process sleeps is left out.
            is_in_background: whether the program goes on meanwhile. Such a wait is logged ever more rarely.

        Raises:
            TimeoutError: a worker is alive but did not do its part in time.
            GivenUp, WorkerFailed: this worker was evicted, or a worker that it waits for has failed.
        """
        looked = time.perf_counter()
        seconds = shown_seconds = 0.0
        is_watched = self.members.is_open and not is_in_background
        timeout = self.world_timeout if timeout is None else timeout
        with waiting(Wait.WORKERS), self.changed:
            # `ready` comes before `check`, so that if all workers hit the same error, each raises its own.
            while not (result := ready()):
                if errand := self.errand():
                    self.changed.release()
                    try:
                        errand()
                    finally:
                        self.changed.acquire()
                    continue
                waited_for = [worker for worker in missing() if worker != self.worker]
                self.check(waited_for)
                now = time.perf_counter()
                seconds, looked = seconds + min(now - looked, _MOST_LOOK_SECONDS), now
                if seconds > NEWS_SECONDS and not any(map(self.is_busy, waited_for)):
                    self.interrupt()
                is_logged = bool(waited_for) and current_transfer() is None  # the lines of a transfer say more
                if seconds > timeout and not any(map(self.is_busy, waited_for)):
                    if not self.members.is_open or not waited_for:
                        raise TimeoutError(
                            f"{self.label()} has waited {seconds:.0f} s for {self.members.label(*waited_for)}"
                            f" {purpose}; they are alive, but have not come so far"
                        )
                    for worker in waited_for:
                        self.evict(worker, "the others have waited too long for it")
                    seconds = shown_seconds = 0.0
                elif is_logged and is_watched and seconds - shown_seconds >= _OPEN_NEWS_SECONDS:
                    shown_seconds = seconds
                    self._warn_of_wait(waited_for, seconds, purpose)
                elif is_logged and not is_watched and seconds > self._warn_after_seconds:
                    self._warn_after_seconds = min(2 * self._warn_after_seconds, self.world_timeout)
                    self._warn_of_wait(waited_for, seconds, purpose)
                else:
                    self.changed.wait(min(TICK_SECONDS, max(timeout - seconds, 0.01)))
            return result

    def _warn_of_wait(self, workers: list[int], seconds: float, purpose: str) -> None:
        """Log whom this worker is waiting for; call this with the lock held."""
        rows = self.members.view.rows
        own = self.members.own
        leader, *_ = own.status.get("group") or [own.name]
        if leader != own.name and all(rows[worker].name != leader for worker in workers if worker in rows):
            return  # the group's leader waits for them too, and says so
        level = logging.INFO if seconds < NEWS_SECONDS else logging.WARNING
        self.changed.release()  # logging may block
        try:
            _log.log(level, "%s has waited %.0f s for %s %s", self.label(), seconds, self.label(*workers), purpose)
        finally:
            self.changed.acquire()

    def check(self, needed: Iterable[int] | None = None) -> None:
        """Raise the error that ends this run, if there is one.

        Another worker's failure counts only if that worker is in `needed`, or if `needed` is None.
        """
        own = self.members.own
        if isinstance(self._error, PeerError):
            raise self._error
        if self._error is not None:
            raise RuntimeError(f"{self.label()} could not handle a message: {self._error!r}") from self._error
        if own.state is State.LEFT:
            raise GivenUp(f"{self.label()} was evicted: {own.reason}. The others go on without it.")
        if self._has_failed:
            raise PeerError("this worker has failed")
        for (session, worker), traceback in [*self._failed.items()]:
            if session == self.session and (needed is None or worker in needed):
                raise WorkerFailed(f"{self.label(worker)} has failed:\n\n{traceback}")

    # ---- beginning and end ----

    def begin_session(self) -> None:
        """Start the next session, and clear this worker's failure: the user's code may have caught that error."""
        self.session, self._has_failed = self.session + 1, False
        self.error_name = ""
        self.limits.model_bytes = math.inf  # the new session may have another model

    def fail(self, traceback: str) -> None:
        """Tell all workers that this worker's code has failed, so that they stop waiting for it and it for them."""
        self.send_all("failed", [self.session, traceback[-_MOST_TRACEBACK_CHARACTERS:]])
        self._has_failed = True
        self.notify()

    def close(self, at_once: bool = False) -> None:
        """Leave the run and stop the thread. Repeated calls do nothing.

        Unless `at_once` is true, this first waits for the last messages to arrive.
        """
        # A forked child inherits the mesh, but must not leave the run in its parent's name.
        if self._loop is None or not self._thread.is_alive() or self.members.own.endpoint.pid != os.getpid():
            return
        until = time.perf_counter() + (0 if at_once else self.members.timeout)
        with self.changed:
            if self.members.own.state is not State.LEFT:
                # Other workers relay the news that this one has left, so it could overtake a large message. The answer
                # to a ping in the least urgent lane shows that all earlier messages have arrived.
                heard = [row.name for row in self.members.living if self._is_heard(row.name)]
                questions = {name: next(self._questions) for name in heard}
                for name, question in questions.items():
                    self._answers[question] = None
                    self._post(name, {"topic": "ping", "head": None, "question": question}, NOTHING, Lane.BULK)

                def all_have_answered() -> bool:
                    return all(self._answers[asked] or self._is_out_of_reach(name) for name, asked in questions.items())

                self.changed.wait_for(all_have_answered, until - time.perf_counter())
                if self.members.view.apart:
                    self.tell(is_closing=True)
                    self.changed.wait_for(lambda: not self._is_needed_as_relay(), until - time.perf_counter())
                self.update(state=State.LEFT, reason=self._why_leaving())
        self._soon(self._is_closed.set)
        self._thread.join(self.members.timeout)

    def _why_leaving(self) -> str:
        """Return the reason for the others' log. It leaves out the text of an error, which may quote a site's data."""
        error_name = self.error_name or name_of_failure(getattr(sys, "last_value", None))
        # With a fixed number of workers, `fail` ends them all. They should report that error, and not each other's end.
        has_run_failed = self._has_failed or any(session == self.session for session, _ in self._failed)
        if error_name and (self.members.is_open or not has_run_failed):
            return f"{FAILED} with {error_name}"
        return FINISHED

    def _is_heard(self, name: int) -> bool:
        """Whether a worker has been heard from recently. Heartbeats that others relay may take longer."""
        recent_seconds = 4 * TICK_SECONDS if name in self.links else self.members.timeout / 2
        return self.members.silence(name) < recent_seconds

    def _is_out_of_reach(self, name: int) -> bool:
        return name in self.members.lost or (name in self.members.own.apart and not self.router.first_hop(name))

    def _is_needed_as_relay(self) -> bool:
        """Whether this worker must stay to relay the messages of other workers that are also about to finish."""
        members, links = self.members, self.links
        is_ending = not members.is_open or "over" in members.own.status
        is_relay = any(row.name in links and not links.keys().isdisjoint(row.apart) for row in members.living)
        others = (row for row in members.living if not self._is_out_of_reach(row.name))
        return is_ending and is_relay and not all(row.status.get("is_closing") for row in others)

    # ---- on the mesh's thread ----

    def _run(self, loop: asyncio.AbstractEventLoop, listener: socket.socket) -> None:
        loop.set_exception_handler(lambda _, context: _log.debug("%s", context, exc_info=context.get("exception")))
        logging.getLogger("asyncio").addFilter(_is_of_other_thread)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(self._serve(listener))

    async def _serve(self, listener: socket.socket) -> None:
        """Accept connections, send heartbeats and keep the links up, until the mesh is closed."""
        server = await self.board.door.open(listener)
        last_tick = -math.inf
        while not self._is_closed.is_set():
            with self.changed, self.reporting_errors():
                if time.perf_counter() - last_tick >= TICK_SECONDS:
                    self._note_signs_of_life(since=last_tick)
                    last_tick = time.perf_counter()
                    self.tick(last_tick)
                self.board.follow()
            is_starting = not self.members.own.run
            pause = TICK_SECONDS / _POLLS_A_TICK if is_starting else TICK_SECONDS
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_closed.wait(), pause)
        server.close()
        # The other end closes once it has read that this worker has left. Closing first could reset the connection
        # before then, so wait for up to one tick.
        for _ in range(_POLLS_A_TICK):
            if self.links:
                await asyncio.sleep(TICK_SECONDS / _POLLS_A_TICK)
        for link in self.links.values():
            link.writer.transport.abort()
        await asyncio.sleep(0)

    @override
    def _connect_to(self, row: Row) -> None:
        self.board.call(row)

    @override
    def _follow_members(self) -> None:
        self.board.follow()

    def tick(self, now: float) -> None:
        """Send a heartbeat; call this every `TICK_SECONDS`, with the lock held."""
        self.dispatch(self.members.tick(now, self.links))
        self.router.tick()

    def _note_signs_of_life(self, since: float) -> None:
        """Count a worker as heard from if any bytes of it have arrived after `since`, or if it is busy computing."""
        members = self.members
        for name, link in self.links.items():
            if link.heard > since:
                members.touch(name)
                self._cpu_seconds.pop(name, None)
            elif link.is_local and members.silence(name) > 2 * TICK_SECONDS:
                # C code such as SciPy's `sqrtm` can hold the GIL for minutes, and the worker sends no heartbeats
                # meanwhile. So a local worker that uses CPU time counts as alive.
                before = self._cpu_seconds.get(name, math.inf)
                self._cpu_seconds[name] = _read_cpu_seconds(members.rows[name])
                if self._cpu_seconds[name] - before > _BUSY_CPU_SHARE * TICK_SECONDS:
                    members.touch(name)

    def _hear_answer(self, message: Message) -> None:
        question, answer = message.head
        if question in self._answers:  # otherwise `ask` has stopped waiting for it
            self._answers[question] = answer

    def _hear_failure(self, message: Message) -> None:
        session, traceback = message.head
        self._failed[session, message.worker] = traceback

    def _hear_probe(self, message: Message) -> None:
        """Answer a probe, or record the latency of an answer. Filler bytes after the answer show the bandwidth."""
        if "bytes" in message.head:
            self.send(message, "probe", {"sent": message.head["sent"]})
            self.send(message, "ping", None, _FILLER[: message.head["bytes"]], Lane.SWAPS)
        else:
            latency_seconds = (time.perf_counter() - message.head["sent"]) / 2
            self.router.speedometer(message.envelope["from"]).latencies.append(latency_seconds)


def _is_of_other_thread(record: logging.LogRecord) -> bool:
    """A filter for asyncio's logger, which warns of each write to a broken connection. The mesh reports the loss."""
    return record.threadName != _THREAD


def _read_cpu_seconds(row: Row) -> float:
    """Return the CPU seconds that a worker on this machine has used, or 0 if the system does not report them."""
    with suppress(psutil.Error, OSError):
        times = psutil.Process(row.endpoint.pid).cpu_times()
        return times.user + times.system
    return 0.0
