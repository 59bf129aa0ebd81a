"""Starts the workers of one `decgan run`, restarts those that die with their groups, and passes signals on."""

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
from dataclasses import replace
from pathlib import Path

from lightning_decgan.cli.agent.rendezvous import NotFound, Ranks, Rendezvous, ask_for_ranks
from lightning_decgan.launch.description import ENDING_SIGNALS, Launch
from lightning_decgan.launch.exits import BAD_INPUT, JOINS_AGAIN, WORKERS_LOST
from lightning_decgan.launch.invitation import HOW_TO_CONNECT, Invitation
from lightning_decgan.launch.journal import Note
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.files import remove_unfinished

SIBLING_SECONDS = 600
"""How long the other workers of a new run wait for the first."""

RETURN_SECONDS = 60
"""How long a worker that is started again looks for the others."""

_LOOK_SECONDS = 0.2
_GRACE_SECONDS = 30
_SAME_SIGNAL_SECONDS = 2.0  # a signal to all processes of a job has reached them all within this time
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
    """Looks after the workers of this machine.

    Args:
        command: starts a worker.
        launch: what all workers are told.
        restarts: how many workers that have died are started again within a day.
        workers: how many workers there are.
        variables: further environment variables for all workers.
    """

    def __init__(
        self, command: list[str], launch: Launch, restarts: int, workers: int, variables: dict[str, str]
    ) -> None:
        self._command, self._launch, self._variables = command, launch, variables
        self._restarts, self._workers = restarts, workers
        self._processes: dict[int, subprocess.Popen] = {}
        self._deaths: list[float] = []  # of the last day, after which a worker was started again
        self._failed: dict[int, tuple[int, float]] = {}  # the exit code and time of those that wait for their group
        self._code, self._has_one_ended_well = 0, False  # the code is that of the first worker that stays out
        self._journal = launch.journal
        self._signals: list[int] = []  # those that ask this command to end
        self._first_signals = 0  # how many of them had come when the workers were asked to leave
        self._requeue_signals: dict[int, int] = {}  # by local rank, for the workers that handle one
        self._to_pass_on: list[int] = []
        self._kill_at = math.inf  # finite once the workers were asked to leave
        self.watch_address: Callable[[], None] = lambda: None
        self._rendezvous: Rendezvous | None = None
        self._ranks, self._is_run_starting = Ranks(0, workers), False
        for each in ENDING_SIGNALS:
            if each != _HANGUP or signal.getsignal(each) != signal.SIG_IGN:  # as `nohup` leaves it
                signal.signal(each, self._note_signal)

    def host(self, listener: socket.socket, key: str, min_workers: int) -> None:
        """Listen at the run's port until a worker can, and wait for the machines that begin with this one."""
        self._rendezvous = Rendezvous(listener, key, self._workers, min_workers)
        self._journal.add(Note.STARTING)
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
            **replace(self._launch, wait=seconds, may_begin=may_begin).variables(),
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
        while self._processes or self._failed:
            time.sleep(_LOOK_SECONDS)
            self._follow_requeue_signals()
            self._follow_signals()
            self.watch_address()
            if self._rendezvous is not None and not self._journal.has(Note.STARTING):
                self._rendezvous.close()
            for place, process in list(self._processes.items()):
                if time.perf_counter() > min(self._kill_at, self._end_of_grace(place)):
                    process.kill()
                if process.poll() is not None:
                    self._reap(place, must_connect)
            for failure in self._restart_failed():
                self._code = self._code or (failure if failure > 0 else 128 - failure)
        if self._rendezvous is not None:
            self._rendezvous.close()
        return self._exit_code()

    def _reap(self, place: int, must_connect: bool) -> None:
        """Clean up after a worker that has ended, and note whether it has failed."""
        code = self._processes.pop(place).returncode
        self._journal.remove(Note.REQUEUE_SIGNAL, place)
        for folder in self._journal.checkpoint_folders():
            remove_unfinished(Path(folder))
        if self._journal.has(Note.GIVEN_UP):  # a worker that has joined this one would train from the start
            self._code, self._kill_at = BAD_INPUT, -math.inf
            return
        if self._journal.has(Note.ABSENT, place):  # the script lists no GPU for this worker
            return
        has_connected = self._journal.has(Note.CONNECTED, place)
        if must_connect and not has_connected and not code and not self._signals:
            say(f"worker {place} of this machine {_NEVER_CONNECTED}")
            code = BAD_INPUT
        self._has_one_ended_well |= code in (0, WORKERS_LOST)
        if code and not self._signals:
            self._failed[place] = code, time.perf_counter()

    def _exit_code(self) -> int:
        """Return the command's exit code, once all workers have ended."""
        if self._signals:
            return 128 + self._signals[0]
        if self._code and self._has_one_ended_well and self._journal.has(Note.OVER):
            return WORKERS_LOST
        return self._code

    def _group(self, place: int) -> list[int]:
        """Return the workers that stand or fall with this one. After the training each is on its own."""
        return [place] if self._journal.has(Note.OVER) else self._journal.group(place)

    def _end_of_grace(self, place: int) -> float:
        """Return when to kill a worker that does not end by itself after another of its group has failed."""
        failures = (self._failed[other] for other in self._group(place) if other in self._failed)
        return min((failed_at for _, failed_at in failures), default=math.inf) + _GRACE_SECONDS

    def _restart_failed(self) -> list[int]:
        """Deal with each group that has a failure and no worker left. Return the exit codes of those that stay out."""
        codes = []
        for place in [*self._failed]:
            group = self._group(place)
            if place in self._failed and self._processes.keys().isdisjoint(group):
                failures = {other: self._failed.pop(other)[0] for other in [*self._failed] if other in group}
                cause = next(iter(failures))  # the others have ended because of the first
                if self._kill_at < math.inf or not self._restart(group, cause, failures[cause]):
                    codes.append(failures[cause])
        return codes

    def _restart(self, group: list[int], place: int, code: int) -> bool:
        """Start the group of a worker that has failed again, or tell the others not to wait for it.

        Returns whether it runs again.
        """
        journal, now = self._journal, time.perf_counter()
        how = f"worker {place} of this machine ended with exit code {code}"
        if code < 0:
            how = f"a worker of this machine (local rank {place}) was killed by signal {-code}"
        is_final = code in (BAD_INPUT, WORKERS_LOST) or journal.has(Note.OVER) or journal.has(Note.FIXED)
        counts = code != JOINS_AGAIN
        # An error before the first batch would only come again. A signal, as for lack of memory, may not.
        is_final |= counts and code > 0 and not journal.has(Note.TRAINED)
        self._deaths = [died for died in self._deaths if now - died < _DAY_SECONDS]
        if is_final or (counts and len(self._deaths) >= self._restarts):
            say(how)
            for member in group:
                journal.add(Note.ABSENT, member)
            if 0 in group and not journal.has(Note.CONTACTS):  # the others would look for its run for long
                journal.add(Note.OVER)
            return False
        self._deaths += [now] * counts
        say(f"{how}; it is started again" + ", with the rest of its group" * (len(group) > 1))
        for member in group:  # if all have died, only one of them begins the run anew
            self.start(member, RETURN_SECONDS, may_begin=member <= min(self._processes, default=member))
        return True

    def _note_signal(self, number: int, _: object) -> None:
        """Only record the signal: a handler may interrupt the start of a worker, a `print`, or another handler."""
        if number in self._requeue_signals.values():
            self._to_pass_on.append(number)
        else:
            self._signals.append(number)

    def _follow_requeue_signals(self) -> None:
        """Pass SLURM's requeue signal on to the workers that handle it. Only they know which signal that is."""
        while self._to_pass_on:
            number = self._to_pass_on.pop()
            for place, process in self._processes.items():
                if self._journal.text(Note.REQUEUE_SIGNAL, place) == str(number):
                    process.send_signal(number)
        texts = {place: self._journal.text(Note.REQUEUE_SIGNAL, place) for place in self._processes}
        self._requeue_signals = {place: int(text) for place, text in texts.items() if text}
        for number in self._requeue_signals.values():
            signal.signal(number, self._note_signal)

    def _follow_signals(self) -> None:
        """At the first signal, let the workers save and say goodbye. At a Ctrl-C after that, kill them."""
        # A signal may come twice: from a shell that ends, or from both SLURM and a wrapper that passes them on.
        if self._first_signals and signal.SIGINT in self._signals[self._first_signals :]:
            self._kill_at = -math.inf
        elif self._signals and self._kill_at == math.inf:
            self._kill_at = time.perf_counter() + _GRACE_SECONDS
            self._first_signals = len(self._signals)
            for place, process in self._processes.items():
                # A worker that has got the signal too may have left `fit`. Another would end the script as it saves.
                asked_at = float(self._journal.text(Note.LEAVING, place) or 0)
                if time.time() - asked_at > _SAME_SIGNAL_SECONDS:
                    process.send_signal(signal.SIGTERM)
            say("saving and leaving. A second Ctrl-C ends at once, without saving")
