"""Lets the commands of `decgan run` agree on ranks before any script starts, as torchrun's agents do.

The command that begins a run listens at the run's port until its first worker takes over. Every other command calls
there. With `--min-workers` the first command collects callers until there are enough workers, and gives each its ranks.
A command that comes later is told how many workers have begun the run, so that its script plans as theirs did.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from lightning_decgan.launch.invitation import MOST_WORKERS, Invitation, WrongKey, explain_failed_call
from lightning_decgan.peers.membership.members import State
from lightning_decgan.peers.membership.tables import decode
from lightning_decgan.peers.transport import dial
from lightning_decgan.peers.transport.link import Head, Link
from lightning_decgan.peers.transport.security import Key

_LOOK_SECONDS = 0.05
_CALL_AGAIN_SECONDS = 0.5
_GONE_SECONDS = 10.0  # a command that has not called for this long has stopped waiting
_NEWS_SECONDS = 10.0  # between two messages about a run that is looked for


class Ranks(NamedTuple):
    """The rank of a command's first worker, the world size, and the number of the command's machine."""

    first: int
    size: int
    machine: int = 0

    @classmethod
    def of_latecomer(cls, workers: int, founders: int) -> Ranks:
        """Return the ranks that a command's scripts see until they have joined a run that `founders` workers began."""
        first = max(founders - workers, 0)
        return cls(first, first + workers, min(first, 1))


class NotFound(Exception):
    """The run cannot be reached, or refuses this command. The message says what to do."""


class Rendezvous:
    """Answers the other commands, on a thread of its own, until it is closed.

    Args:
        listener: the socket at the run's port.
        key: the run's key.
        workers: the number of workers of this command.
        min_workers: how many workers must begin the run together.
    """

    def __init__(self, listener: socket.socket, key: str, workers: int, min_workers: int) -> None:
        self._workers, self._min_workers = workers, min_workers
        self._guests: dict[str, int] = {}  # the workers of each command that begins with this one, by its random ID
        self._waiting: dict[str, float] = {}  # when each guest that does not know its ranks yet has last called
        self._is_full = workers >= min_workers
        self._links: list[Link] = []
        self._is_closed, self._lock = False, threading.Lock()
        self._door = dial.Door({Key.SECRET: key}, self._answer, min_workers)
        self._thread = threading.Thread(target=_run, args=(self._serve(listener),), name="rendezvous", daemon=True)
        self._thread.start()

    def wait(self, say: Callable[[str], None], is_cancelled: Callable[[], bool]) -> Ranks:
        """Wait until enough commands have come and know their ranks, and return those of this command."""
        said = ""
        while not is_cancelled():
            with self._lock:
                for guest, called in [*self._waiting.items()]:
                    if time.perf_counter() - called > _GONE_SECONDS:
                        del self._waiting[guest], self._guests[guest]
                if self._is_full and not self._waiting:
                    break
                news = said if self._is_full else self._news
            if news != said:
                say(said := news)
            time.sleep(_LOOK_SECONDS)
        return Ranks(0, max(self._size, self._min_workers))

    def close(self) -> None:
        """Release the port, and hang up on all callers."""
        self._is_closed = True
        self._thread.join()

    @property
    def _size(self) -> int:
        return self._workers + sum(self._guests.values())

    @property
    def _news(self) -> str:
        return f"training waits for {self._min_workers} workers; so far: {self._size}"

    async def _serve(self, listener: socket.socket) -> None:
        server = await self._door.open(listener)
        while not self._is_closed:
            self._door.refusals.log()
            await asyncio.sleep(_LOOK_SECONDS)
        server.close()
        for link in self._links:
            link.writer.transport.abort()
        await asyncio.sleep(0)

    def _answer(self, link: Link, greeting: Head) -> None:
        with self._lock:
            # Only a worker sends a table. Its run goes on, and this command was restarted, so it must not wait.
            self._is_full |= "table" in greeting
            if "command" in greeting:
                link.post(self._admit(str(greeting["command"]), greeting.get("workers")))
                link.close(dial.CALL_SECONDS)
            elif not self._is_full:
                dial.refuse(link, self._news, is_final=False)
            else:  # the caller wants a worker, and calls again as soon as the rendezvous has closed
                self._links = [*(held for held in self._links if not held.writer.is_closing()), link]
                asyncio.get_running_loop().call_later(2 * _GONE_SECONDS, link.close)

    def _admit(self, command: str, workers: Any) -> Head:
        if not isinstance(workers, int) or not 0 < workers <= MOST_WORKERS:
            return {"refusal": f"--workers must be from 1 to {MOST_WORKERS}, found {workers!r}"}
        if not self._is_full:
            self._guests[command], self._waiting[command] = workers, time.perf_counter()
            self._is_full = self._size >= self._min_workers
        if not self._is_full:
            return {"news": self._news}
        if command not in self._guests:
            return {"ranks": Ranks.of_latecomer(workers, self._size)}
        self._waiting.pop(command, None)
        index = [*self._guests].index(command)
        return {"ranks": Ranks(self._workers + sum([*self._guests.values()][:index]), self._size, index + 1)}


def ask_for_ranks(
    run: Invitation, workers: int, seconds: float, say: Callable[[str], None], is_cancelled: Callable[[], bool]
) -> tuple[Ranks, bool]:
    """Call a run until it has ranks for this command. Return them, and whether its first worker is still starting.

    Raises:
        NotFound: there was no answer for `seconds`, or a refusal.
    """
    greeting = {"command": secrets.token_hex(8), "workers": workers}
    told = answered = time.perf_counter()
    said, failures = "", 0
    while not is_cancelled():
        called = time.perf_counter()
        try:
            answer = call(run, greeting)
        except dial.FAILURES as error:
            advice, now = explain_failed_call(error, run.address, run.port), time.perf_counter()
            if isinstance(error, WrongKey):
                raise NotFound(advice) from error
            left, failures = answered + seconds - now, failures + 1
            if left < now - called and failures > 1:  # one call may fail while the port passes to the first worker
                text = f"no worker of the run could be reached within {seconds} s (--wait): {advice}"
                raise NotFound(text) from error
            if now - told > _NEWS_SECONDS and left > 0:
                told = now
                why = explain_failed_call(error, run.address, run.port, is_final=False)
                say(f"{why} (looking for {left:.0f} s more)")
        else:
            if "refusal" in answer:
                raise NotFound(f"the run does not take this machine: {answer['refusal']}")
            if "table" in answer:
                return _ranks_beside(answer["table"], workers), False
            if "ranks" in answer:
                return Ranks(*map(int, answer["ranks"])), True
            if answer["news"] != said:
                say(said := answer["news"])
            answered, failures = time.perf_counter(), 0
        time.sleep(_CALL_AGAIN_SECONDS)
    return Ranks(0, workers), False


def _ranks_beside(table: Any, workers: int) -> Ranks:
    """Return a command's ranks from the table of members with which a worker has answered."""
    rows = [row for row, _ in decode(table) if row.state is not State.LEFT]
    if founders := max((row.status.get("began_with", 0) for row in rows), default=0):
        return Ranks.of_latecomer(workers, founders)
    # Those workers are still gathering, for example because their script sets `min_workers`.
    wanted = max((row.status.get("gathers", 1) for row in rows), default=1)
    return Ranks.of_latecomer(workers, wanted)


def call(run: Invitation, greeting: Head, kind: Key = Key.SECRET) -> Head:
    """Return the answer of the command or worker at a run's port. Raises one of `dial.FAILURES` if there is none."""

    async def ask() -> Head:
        link, answer = await dial.call(run.address, run.port, kind, run.key, greeting)
        link.writer.transport.abort()
        return answer

    return _run(ask())


def _run(coroutine: Any) -> Any:
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # as the workers, also on Windows
        return runner.run(coroutine)
