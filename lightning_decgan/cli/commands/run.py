"""`decgan run`: starts the workers of this machine for a script, as torchrun does, in a run that others can join."""

from __future__ import annotations

import argparse
import ipaddress
import json
import math
import os
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from lightning_decgan.cli.arguments import Parser, UsageError, integer, number, usable_cores
from lightning_decgan.cli.launch.command import worker_command
from lightning_decgan.cli.launch.inviting import hide_key, invite, own_address, printed, reserve
from lightning_decgan.cli.launch.misplaced import check_flags
from lightning_decgan.cli.launch.rendezvous import NotFound, Ranks, Rendezvous, ask_for_ranks
from lightning_decgan.launch.invitation import (
    BAD_INPUT,
    CONNECTED,
    FIXED,
    HOW_TO_CONNECT,
    JOINS,
    JOINS_AGAIN,
    MACHINE_OPTIONS,
    MOST_WORKERS,
    OVER,
    RUN_OPTIONS,
    STARTING,
    SURPLUS,
    TOGETHER,
    TRAINED,
    WORKERS_LOST,
    Invitation,
    explain_private_address,
    explain_short_key,
    is_here,
)
from lightning_decgan.launch.journal import Journal
from lightning_decgan.utils.files import remove_unfinished

_LOOK_SECONDS = 0.2
_SIBLING_SECONDS = 600  # that the other workers of this machine wait for the first
_GRACE_SECONDS = 30
_RETURN_SECONDS = 60  # that a worker that is started again looks for the others
_DAY_SECONDS = 86_400.0
_TORCH_SECONDS = 120  # to import torch and count the GPUs
_GPU_DRIVERS = "/proc/driver/nvidia", "/dev/nvidiactl", "/dev/dxg", "/dev/kfd"  # NVIDIA's twice, WSL2's, ROCm's
_NEVER_CONNECTED = (
    f"has ended without connecting to the others, so whatever it has trained is a model of its own. {HOW_TO_CONNECT}"
)
_HANGUP = getattr(signal, "SIGHUP", None)  # Windows has none


def main(argv: Sequence[str]) -> int:
    """Runs `decgan run`."""
    parser = Parser(
        "run",
        "Run a script with a Trainer, with Fabric or with a Node on this machine; its workers gossip, also if it names"
        " DDP or no strategy. Other machines can join and leave at any time. A script for torchrun gossips too, among"
        " the workers that begin together (--min-workers).",
    )
    parser.add_argument(
        "--workers", type=integer(1, MOST_WORKERS), metavar="N", help="default: one for each GPU, else one"
    )
    parser.add_meeting(wait=9)
    parser.add_argument(
        "--restarts",
        type=integer(0, 1_000_000),
        default=3,
        metavar="N",
        help="how often to start workers again that died, within a day (default: 3)",
    )
    parser.add_argument(
        "--pace", choices=["own", "equal"], help="own: a slower worker skips batches; equal: all train every step"
    )
    parser.add_argument("--max-mbit", type=number(positive=True), metavar="MBIT", help="that a worker's gossip may use")
    parser.add_argument(
        "--min-workers", type=integer(1, MOST_WORKERS), metavar="N", help="training waits while there are fewer"
    )
    parser.add_argument(
        "--data", choices=["own", "shared"], help="whether each machine has data of its own (default: they compare it)"
    )
    parser.add_argument(
        "--site-weight", type=number(positive=True), metavar="X", help="what a sample of this machine's own data counts"
    )
    parser.add_argument(
        "--lr-scale",
        type=_lr_scale,
        metavar="X",
        help="the factor on learning rates, or auto (default: the root of the number of workers, where it is needed)",
    )
    for kind, text in (("shared", "that may leave this site"), ("own", "that each worker keeps for itself")):
        parser.add_argument(
            f"--{kind}-attribute",
            dest=f"{kind}_attributes",
            action="append",
            metavar="NAME",
            help=f"a buffer or attribute {text}; may be repeated",
        )
    parser.epilog = (
        "--pace, --max-mbit, --min-workers, --data, --lr-scale and --site-weight override the script. A machine that"
        " joins takes all but the last from the run, and never gives up --data own."
    )
    parser.add_argument("-m", "--module", action="store_true", help="SCRIPT is a module, as for python -m")
    parser.add_argument("script", metavar="SCRIPT", help="a Python file, a command, or train: what decgan train does")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...", help="what the script is given")
    arguments = parser.parse_args(argv)
    if arguments.join:
        hide_key(arguments.join)
    words = arguments.arguments
    if arguments.script == "train" and not arguments.module:
        from lightning_decgan.cli.launch.join_line import words_for_others

        words = words_for_others(words)
    line = shlex.join([*(["-m"] if arguments.module else []), arguments.script, *words])
    command = worker_command(arguments.script, arguments.arguments, arguments.module)
    check_flags(arguments)
    if arguments.join:
        run, listener = arguments.join, reserve(arguments.join.port)
    else:
        run, listener = invite(arguments.address, arguments.port)
    if advice := explain_short_key(run.key):
        print(f"decgan run: {advice}", file=sys.stderr, flush=True)
    workers = arguments.workers or _count_gpus() or 1
    text = f"{workers} worker{'s' * (workers > 1)} on {socket.gethostname()}."
    if not arguments.join:  # else whoever has typed the line has it
        advice = ", if DECGAN_KEY is set to the same text there" if os.environ.get("DECGAN_KEY") else ""
        # This promises no late joining: only the workers find out whether the script allows it.
        text += f" The command for other machines{advice}:\n  decgan run --join {shlex.quote(printed(run))} {line}"
        if not arguments.address and (advice := explain_private_address(run.address, run.port)):
            text += f"\n{advice}"
    print(text, flush=True)
    os.environ.setdefault("OMP_NUM_THREADS", str(max(usable_cores() // workers, 1)))
    options = {name: value for name in (*RUN_OPTIONS, *MACHINE_OPTIONS) if (value := getattr(arguments, name))}
    variables = {"DECGAN_OPTIONS": json.dumps(options), "DECGAN_BEGAN": str(time.time())}
    variables |= {"MASTER_ADDR": run.address, "MASTER_PORT": str(run.port)} if "MASTER_ADDR" not in os.environ else {}
    if not arguments.workers:  # a script that lists its GPUs may need fewer
        variables["DECGAN_WORKER_PER_GPU"] = "1"
    if listener is None:  # another `decgan run` was here first
        variables["DECGAN_PORT_IS_TAKEN"] = "1"
    # A sweep of `decgan train` may find all its runs done.
    must_connect = arguments.script != "train" and not {"-h", "--help"} & {*arguments.arguments}
    with tempfile.TemporaryDirectory(prefix="decgan-run-") as folder:
        with suppress(OSError, ImportError):  # Windows and some file servers have no such lock
            import fcntl

            fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_SH)  # or systemd would remove it after ten days
        file = Path(folder, "invitations")
        address = arguments.address or ("" if arguments.join else run.address)
        # Not every router lets a machine call itself by the address that others use.
        local = [replace(run, address="127.0.0.1")] if address == run.address else []
        file.write_text("".join(f"{invitation}\n" for invitation in (run, *local)))
        supervisor = _Supervisor(command, file, arguments.restarts, workers, address, variables)
        begins_here = not arguments.join or is_here(arguments.join.address)
        if begins_here:  # the first batch waits for all of them: a short run would end before they are there
            file.with_name(TOGETHER).write_bytes(bytes(workers))
        is_own_address = begins_here or address == run.address
        if is_own_address and listener is not None:
            supervisor.watch_address = _AddressWatch(run, line).look
            supervisor.host(listener, run.key, arguments.min_workers or 1)
        else:
            if listener is not None:
                listener.close()  # this machine's first worker will listen there
            supervisor.look_for(local[0] if local else run, arguments.wait, must_find=not is_own_address)
        if arguments.join and not file.with_name(STARTING).exists():
            file.with_name(JOINS).touch()
        # The first worker of a new run has nobody to look for; the others wait until it has begun.
        first = arguments.wait if arguments.join else 0
        supervisor.start_all(first, first + (_SIBLING_SECONDS if begins_here else _RETURN_SECONDS))
        code = supervisor.wait(must_connect)
        if arguments.script != "train" or code:  # at its end, `decgan train` names its files itself
            _name_checkpoint(Journal(file.parent), arguments.script, has_finished=code in (0, WORKERS_LOST))
        return code


def _lr_scale(text: str) -> float | str:
    try:
        return text if text == "auto" else number(positive=True)(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"must be auto or a number above 0, found {text}") from None


def _say(text: str) -> None:
    with suppress(OSError):  # the terminal may be gone, or `tee`
        print(f"decgan run: {text}", file=sys.stderr, flush=True)


def _name_checkpoint(journal: Journal, script: str, has_finished: bool) -> None:
    """Say where this machine's model is and, if the training has not finished, how to resume it."""
    if (newest := journal.newest()) is None:
        return
    _say(f"this machine's newest checkpoint is {newest.path} (step {newest.step})")
    if not has_finished and (saved := journal.newest(to_resume=True)):
        how = f"trainer.fit(..., ckpt_path={saved.path!r})"
        if script == "train":
            how = f"decgan run train resume={shlex.quote(saved.path)}"
        _say(f"if no other machine trains on, resume with: {how}")


class _AddressWatch:
    """Prints the new command for joining when this machine loses the IP address that the others call."""

    def __init__(self, run: Invitation, line: str) -> None:
        self._run, self._line = run, line
        self._address = ""  # stays empty for a host name, and for the address of a router or a tunnel
        with suppress(ValueError):
            if is_here(str(ipaddress.ip_address(run.address))):
                self._address = run.address

    def look(self) -> None:
        """Check whether the address has changed since the last call."""
        if not self._address:
            return
        address = next(filter(is_here, (self._run.address, self._address)), None) or own_address()
        if address in (self._address, "127.0.0.1"):  # without any network, there is nothing to type yet
            return
        invitation = shlex.quote(printed(replace(self._run, address=address)))
        _say(
            f"this machine's address has changed from {self._address} to {address}. Leave this command running. On each"
            f" machine that has lost the run, press Ctrl-C and type:\n  decgan run --join {invitation} {self._line}"
        )
        self._address = address


def _count_gpus() -> int:
    """How many GPUs the workers will see. Only torch knows, and takes seconds to import: it is asked if need be."""
    if "CUDA_VISIBLE_DEVICES" in os.environ:
        return sum(name.strip() not in ("", "-1") for name in os.environ["CUDA_VISIBLE_DEVICES"].split(","))
    if sys.platform == "darwin":
        return 1  # Apple's, or else the one worker takes the CPU
    if sys.platform == "linux" and not any(map(os.path.exists, _GPU_DRIVERS)):
        return 0
    command = [sys.executable, "-P", "-c", "import torch; print(torch.cuda.device_count())"]  # ROCm's count too
    try:
        return int(subprocess.check_output(command, timeout=_TORCH_SECONDS).split()[-1])  # noqa: S603
    except subprocess.SubprocessError as error:
        raise UsageError("torch could not count the GPUs of this machine; say --workers N") from error


class _Supervisor:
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
        self._ranks = self._rendezvous.wait(_say, lambda: bool(self._signals))

    def look_for(self, run: Invitation, seconds: float, must_find: bool) -> None:
        """Ask the run for this machine's ranks. Unless `must_find`, the workers look on if it does not answer."""
        try:
            found = ask_for_ranks(run, self._workers, seconds, _say, lambda: bool(self._signals))
            self._ranks, self._is_run_starting = found
        except NotFound as error:
            if must_find:
                raise UsageError(str(error)) from error

    def start_all(self, first_seconds: float, other_seconds: float) -> None:
        """Start the workers. The arguments say how long the first one and the others look for the run."""
        for place in range(0 if self._signals else self._workers):
            seconds = other_seconds if place else first_seconds
            self.start(place, max(seconds, _SIBLING_SECONDS) if self._is_run_starting else seconds, may_begin=not place)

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
                    self.start(place, _RETURN_SECONDS, may_begin=is_first)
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
            _say("leaving; once more to end at once, without saving")
