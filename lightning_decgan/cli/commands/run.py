"""`decgan run`: starts the workers of this machine for a script, as torchrun does, in a run that others can join."""

from __future__ import annotations

import argparse
import ipaddress
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from lightning_decgan.cli.agent.command import check_flags, worker_command
from lightning_decgan.cli.agent.inviting import hide_key, invite, own_address, printed, reserve
from lightning_decgan.cli.agent.resuming import without_checkpoint
from lightning_decgan.cli.agent.supervisor import RETURN_SECONDS, SIBLING_SECONDS, Supervisor, say
from lightning_decgan.cli.arguments import Parser, integer, number, usable_cores
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.exits import WORKERS_LOST
from lightning_decgan.launch.invitation import (
    MACHINE_OPTIONS,
    MOST_WORKERS,
    RUN_OPTIONS,
    Invitation,
    explain_private_address,
    explain_short_key,
    is_here,
)
from lightning_decgan.launch.journal import Journal
from lightning_decgan.utils.errors import UsageError

_TORCH_SECONDS = 120  # to import torch and count the GPUs
_GPU_DRIVERS = "/proc/driver/nvidia", "/dev/nvidiactl", "/dev/dxg", "/dev/kfd"  # NVIDIA's twice, WSL2's, ROCm's


def main(argv: Sequence[str]) -> int:
    """Runs `decgan run`."""
    arguments = _make_parser().parse_args(argv)
    if arguments.join:
        hide_key(arguments.join)
    line, notes = _line_for_others(arguments)
    command = worker_command(arguments.script, arguments.arguments, arguments.module)
    check_flags(arguments)
    if arguments.join:
        run, listener = arguments.join, reserve(arguments.join.port)
    else:
        run, listener = invite(arguments.address, arguments.port)
    if advice := explain_short_key(run.key):
        print(f"decgan run: {advice}", file=sys.stderr, flush=True)
    workers = arguments.workers or _count_gpus() or 1
    print(_greeting(arguments, run, workers, "\n".join([line, *notes])), flush=True)
    os.environ.setdefault("OMP_NUM_THREADS", str(max(usable_cores() // workers, 1)))
    variables = {} if "MASTER_ADDR" in os.environ else {"MASTER_ADDR": run.address, "MASTER_PORT": str(run.port)}
    place = _Place.find(arguments, run)
    with _folder_for_notes() as folder:
        launch = _describe_launch(arguments, place, folder, has_port=listener is not None)
        supervisor = Supervisor(command, launch, arguments.restarts, workers, variables)
        _meet_and_start(supervisor, arguments, place, listener, line)
        # A sweep of `decgan train` may find all its runs done.
        must_connect = arguments.script != "train" and not {"-h", "--help"} & {*arguments.arguments}
        code = supervisor.wait(must_connect)
        if arguments.script != "train" or code:  # at its end, `decgan train` names its files itself
            _name_checkpoint(launch.journal, arguments.script, has_finished=code in (0, WORKERS_LOST))
        return code


def _make_parser() -> Parser:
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
        "--pace", choices=["own", "equal"], help="equal (default): all run every step; own: slower workers skip"
    )
    parser.add_argument(
        "--evaluate",
        choices=["consensus", "fast"],
        help="consensus: validate as under DDP (default); fast: slower workers validate fewer samples, and each may"
        " validate its own model",
    )
    parser.add_argument(
        "--max-mbit",
        type=number(positive=True),
        metavar="MBIT",
        help="that a worker's gossip with other machines may use",
    )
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
        help="the factor on learning rates, or auto, or one for each optimizer as in 1,auto (default: as needed)",
    )
    parser.add_argument(
        "--slow-momentum",
        action=argparse.BooleanOptionalAction,
        help="declare that the training is not adversarial: the full factor then applies after the averaging",
    )
    parser.add_argument(
        "--group-devices",
        action=argparse.BooleanOptionalAction,
        help="whether this machine's workers average their gradients and gossip as one (default: on like GPUs)",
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
        "--pace, --evaluate, --max-mbit, --min-workers, --data, --lr-scale, --site-weight and --group-devices override"
        " the script. A machine that joins takes all but the last two from the run, and never gives up --data own."
    )
    parser.add_argument("-m", "--module", action="store_true", help="SCRIPT is a module, as for python -m")
    parser.add_argument("script", metavar="SCRIPT", help="a Python file, a command, or train: what decgan train does")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...", help="what the script is given")
    return parser


def _line_for_others(arguments: argparse.Namespace) -> tuple[str, list[str]]:
    """Return what other machines type after the address, and lines that explain it."""
    flags = ["--data", "shared"] if arguments.data == "shared" else []  # no machine takes this one from the run
    if arguments.script == "train" and not arguments.module:
        from lightning_decgan.gan_trainer.options.invited import words_for_others

        return shlex.join([*flags, "train", *words_for_others(arguments.arguments)]), []
    words, notes = without_checkpoint(arguments.arguments)
    return shlex.join([*flags, *(["-m"] if arguments.module else []), arguments.script, *words]), notes


def _greeting(arguments: argparse.Namespace, run: Invitation, workers: int, line: str) -> str:
    """Return the command's first lines. They promise no late joining: only workers know if the script allows it."""
    text = f"{workers} worker{'s' * (workers > 1)} on {socket.gethostname()}."
    if arguments.join:  # whoever has typed the command for joining has it
        return text
    advice = ", if DECGAN_KEY is set to the same text there" if os.environ.get("DECGAN_KEY") else ""
    text += f" The command for other machines{advice}:\n  decgan run --join {shlex.quote(printed(run))} {line}"
    if not arguments.address and (advice := explain_private_address(run.address, run.port)):
        text += f"\n{advice}"
    return text


class _Place(NamedTuple):
    """Where this machine is in relation to the run.

    Attributes:
        address: where others reach this machine; empty if its workers have yet to find that out.
        invitations: the ways to call the run. The last is the one that this machine tries first.
        begins_here: whether the run's first worker is on this machine.
        has_runs_address: whether calls to the run arrive at this machine.
    """

    address: str
    invitations: list[Invitation]
    begins_here: bool
    has_runs_address: bool

    @classmethod
    def find(cls, arguments: argparse.Namespace, run: Invitation) -> _Place:
        address = arguments.address or ("" if arguments.join else run.address)
        # Not every router lets a machine call itself by the address that others use.
        local = [replace(run, address="127.0.0.1")] if address == run.address else []
        begins_here = not arguments.join or is_here(arguments.join.address)
        return cls(address, [run, *local], begins_here, begins_here or address == run.address)


@contextmanager
def _folder_for_notes() -> Iterator[Path]:
    """Yield a temporary folder for what this command and its workers tell each other."""
    with tempfile.TemporaryDirectory(prefix="decgan-run-") as folder:
        with suppress(OSError, ImportError):  # Windows and some file servers have no such lock
            import fcntl

            fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_SH)  # or systemd would remove it after ten days
        yield Path(folder)


def _describe_launch(arguments: argparse.Namespace, place: _Place, folder: Path, has_port: bool) -> Launch:
    """Write the invitations into the folder, and return what all workers are told."""
    file = folder / "invitations"
    file.write_text("".join(f"{invitation}\n" for invitation in place.invitations))
    names = *RUN_OPTIONS, *MACHINE_OPTIONS
    return Launch(
        invitations=str(file),
        address=place.address,
        options={name: value for name in names if (value := getattr(arguments, name)) is not None},
        joins=not place.has_runs_address or not has_port,
        port_is_taken=not has_port,
        worker_per_gpu=not arguments.workers,
        parent=os.getpid(),
        began=time.time(),
    )


def _meet_and_start(
    supervisor: Supervisor, arguments: argparse.Namespace, place: _Place, listener: socket.socket | None, line: str
) -> None:
    """Host the run or look for it, and then start the workers."""
    run = place.invitations[0]
    if place.has_runs_address and listener is not None:
        supervisor.watch_address = _AddressWatch(run, line).look
        supervisor.host(listener, run.key, arguments.min_workers or 1)
    else:
        if listener is not None:
            listener.close()  # this machine's first worker will listen there
        supervisor.look_for(place.invitations[-1], arguments.wait, must_find=not place.has_runs_address)
    # The first worker of a new run has nobody to look for; the others wait until it has begun.
    first = arguments.wait if arguments.join else 0
    supervisor.start_all(first, first + (SIBLING_SECONDS if place.begins_here else RETURN_SECONDS))


def _lr_scale(text: str) -> float | str | list[float | str]:
    try:
        factors = [part if part == "auto" else number(positive=True)(part) for part in text.split(",")]
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(
            f"must be auto or a number above 0, found {text}. Commas separate one for each optimizer"
        ) from None
    return factors if len(factors) > 1 else factors[0]


def _name_checkpoint(journal: Journal, script: str, has_finished: bool) -> None:
    """Say where this machine's model is and, if the training has not finished, how to resume it."""
    if (newest := journal.newest()) is None:
        return
    say(f"this machine's newest checkpoint is {newest.path} (batch {newest.step})")
    if not has_finished and (saved := journal.newest(to_resume=True)):
        how = f"trainer.fit(..., ckpt_path={saved.path!r})"
        if script == "train":
            how = f"decgan run train resume={shlex.quote(saved.path)}"
        say(f"unless another machine has trained further, resume with: {how}")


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
        say(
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
