"""Starts the workers of one `decgan run`, restarts those that die, and passes signals on to them."""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.launch.rendezvous import NotFound, Ranks, Rendezvous, ask_for_ranks
from lightning_decgan.launch.invitation import (
    BAD_INPUT,
    CONNECTED,
    FIXED,
    HOW_TO_CONNECT,
    JOINS_AGAIN,
    OVER,
    STARTING,
    SURPLUS,
    TOGETHER,
    TRAINED,
    WORKERS_LOST,
    Invitation,
)
from lightning_decgan.launch.journal import Journal
from lightning_decgan.utils.files import remove_unfinished

SIBLING_SECONDS = 600
"""How long the other workers of a new run wait for the first."""

RETURN_SECONDS = 60
"""How long a worker that is started again looks for the others."""

_LOOK_SECONDS = 0.2
_GRACE_SECONDS = 30
_DAY_SECONDS = 86_400.0
_NEVER_CONNECTED = (
    f"has ended without connecting to the others, so whatever it has trained is a model of its own. {HOW_TO_CONNECT}"
)
_HANGUP = getattr(signal, "SIGHUP", None)  # Windows has none


def say(text: str) -> None:
    """Print a line in the name of the command."""
    with suppress(OSError):  # the terminal may be gone, or `tee`
        print(f"decgan run: {text}", file=sys.stderr, flush=True)


class Supervisor:
    """The workers of this machine. Others reach them at `address`; if it is empty, at the one that they call from."""

    def __init__(
        self, command: list[str], file: Path, restarts: int, workers: int, address: str, variables: dict[str, str]
    ) -> None:
        self._variables = variables  # of the environment, for all workers
        self._command, self._file, self._restarts = command, file, restarts
        self._over = file.with_name(OVER)
        self._at_first = file.read_text()  # until a worker takes part
        self._workers, self._address = workers, address
        self._processes: dict[int, subprocess.Popen] = {}
        self._deaths: list[float] = []  # of the last day, after which a worker was started again
        self._journal = Journal(file.parent)
        self._signals: list[int] = []  # those that ask this command to end
        self._kill_at = math.inf  # finite once the workers were asked to leave
        self.watch_address: Callable[[], None] = lambda: None
        self._rendezvous: Rendezvous | None = None
        self._ranks, self._is_run_starting = Ranks(0, workers), False
        for each in filter(None, (signal.SIGINT, signal.SIGTERM, getattr(signal, "SIGUSR1", None), _HANGUP)):
            if each != _HANGUP or signal.getsignal(each) != signal.SIG_IGN:  # as `nohup` leaves it
                signal.signal(each, self._note_signal)

    def host(self, listener: socket.socket, key: str, min_workers: int) -> None:
        """Listen at the run's port until a worker can, and wait for the machines that begin with this one."""
        self._rendezvous = Rendezvous(listener, key, self._workers, min_workers)
        self._file.with_name(STARTING).touch()
        self._ranks = self._rendezvous.wait(say, lambda: bool(self._signals))

    def look_for(self, run: Invitation, seconds: float, must_find: bool) -> None:
        """Ask the run for this machine's ranks. Unless `must_find`, the workers look on if it does not answer."""
        try:
            found = ask_for_ranks(run, self._workers, seconds, say, lambda: bool(self._signals))
            self._ranks, self._is_run_starting = found
        except NotFound as error:
            if must_find:
                raise UsageError(str(error)) from error

    def start_all(self, first_seconds: float, other_seconds: float) -> None:
        """Start the workers. The arguments say how long the first one and the others look for the run."""
        for place in range(0 if self._signals else self._workers):
            seconds = other_seconds if place else first_seconds
            self.start(place, max(seconds, SIBLING_SECONDS) if self._is_run_starting else seconds, may_begin=not place)

    def start(self, place: int, seconds: float, may_begin: bool) -> None:
        """Start a worker, which looks for the run for so many seconds; if it may, it begins one otherwise."""
        environment = {
            **os.environ,
            **self._variables,
            **({"DECGAN_MAY_BEGIN": "1"} if may_begin else {}),
            "DECGAN_INVITATIONS": str(self._file),
            "DECGAN_PARENT": str(os.getpid()),
            "DECGAN_WAIT": str(seconds),
            "DECGAN_ADDRESS": self._address,
            "LOCAL_RANK": str(place),
            "LOCAL_WORLD_SIZE": str(self._workers),
            "GROUP_RANK": str(self._ranks.machine),
            "RANK": str(self._ranks.first + place),  # a worker keeps these two up to date once it has connected
            "WORLD_SIZE": str(self._ranks.size),
        }
        # Not in this process group: Ctrl-C in the terminal comes through `_follow_signals`, once.
        on_windows = getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0)
        self._processes[place] = subprocess.Popen(  # noqa: S603  # the script is what this program is for
            self._command, env=environment, start_new_session=True, creationflags=on_windows
        )

    def wait(self, must_connect: bool = True) -> int:
        """Wait until all have ended; returns the exit code. A worker that has never looked for the run is an error."""
        code, has_ended_well = 0, False
        while self._processes:
            time.sleep(_LOOK_SECONDS)
            self._follow_signals()
            self.watch_address()
            if self._rendezvous is not None and not self._file.with_name(STARTING).exists():
                self._rendezvous.close()
            for place, process in list(self._processes.items()):
                if time.perf_counter() > self._kill_at:
                    process.kill()
                if process.poll() is None:
                    continue
                del self._processes[place]
                for folder in self._journal.checkpoint_folders():
                    remove_unfinished(Path(folder))
                if self._journal.is_given_up:  # a worker that has joined this one would train from the start
                    code, self._kill_at = BAD_INPUT, -math.inf
                    continue
                if self._is_surplus(place):
                    continue
                has_connected = self._file.with_name(CONNECTED.format(place=place)).exists()
                if must_connect and not has_connected and not process.returncode and not self._signals:
                    print(f"decgan run: worker {place} of this machine {_NEVER_CONNECTED}", file=sys.stderr, flush=True)
                    process.returncode = BAD_INPUT
                has_ended_well |= process.returncode in (0, WORKERS_LOST)
                if not process.returncode or self._signals:
                    continue
                how = f"worker {place} of this machine ended with exit code {process.returncode}"
                is_final = process.returncode in (BAD_INPUT, WORKERS_LOST) or self._over.exists()
                is_final |= self._file.with_name(FIXED).exists()
                counts = process.returncode != JOINS_AGAIN
                # An error before the first batch would only come again. A signal, as for lack of memory, may not.
                is_final |= counts and process.returncode > 0 and not self._file.with_name(TRAINED).exists()
                now = time.perf_counter()
                self._deaths = [died for died in self._deaths if now - died < _DAY_SECONDS]
                if not is_final and (len(self._deaths) < self._restarts or not counts):
                    self._deaths += [now] * counts
                    print(f"decgan run: {how}; it is started again", file=sys.stderr, flush=True)
                    # If all have died, only one of them begins the run anew.
                    is_first = place <= min(self._processes, default=place)
                    self.start(place, RETURN_SECONDS, may_begin=is_first)
                else:
                    print(f"decgan run: {how}", file=sys.stderr, flush=True)
                    self._begin_without_ended()
                    code = code or (process.returncode if process.returncode > 0 else 128 - process.returncode)
                    if not place and self._file.read_text() == self._at_first:  # others would look for it for long
                        self._over.touch()
        if self._rendezvous is not None:
            self._rendezvous.close()
        if self._signals:
            return 128 + self._signals[0]
        return WORKERS_LOST if code and has_ended_well and self._over.exists() else code

    def _is_surplus(self, place: int) -> bool:
        """Whether a worker has ended because the script lists no GPU for it. One line says so for all of them."""
        note = self._file.with_name(SURPLUS.format(place=place))
        if not note.exists():
            return False
        self._begin_without_ended()
        if place == self._workers - 1:
            text = f"the script asks for the GPUs {note.read_text()}, so the workers for the other GPUs end"
            print(f"decgan run: {text}", file=sys.stderr, flush=True)
        return True

    def _begin_without_ended(self) -> None:
        """Let the first batch wait only for the workers that still run."""
        with suppress(OSError):  # after the first batch there is no such file
            os.truncate(self._file.with_name(TOGETHER), len(self._processes))

    def _note_signal(self, number: int, _: object) -> None:
        """Only record the signal: a handler may interrupt the start of a worker, a `print`, or another handler."""
        self._signals.append(number)

    def _follow_signals(self) -> None:
        """At the first signal, let the workers save and say goodbye. At the second, kill them."""
        # A shell that ends sends SIGHUP twice, and closing the terminal after Ctrl-C does not ask for the end at once.
        if any(number != _HANGUP for number in self._signals[1:]):
            self._kill_at = -math.inf
        elif self._signals and self._kill_at == math.inf:
            self._kill_at = time.perf_counter() + _GRACE_SECONDS
            for process in self._processes.values():
                process.send_signal(signal.SIGTERM)
            say("leaving; once more to end at once, without saving")
