"""`decgan check`: tries gossip on this machine's device, and prints what to paste into a bug report.

This process imports no torch. It starts two workers (`check_worker.py`), which go through the parts (`check_parts.py`),
and it reads their results from files. So a device that hangs or crashes still gives a report.
"""

from __future__ import annotations

import getpass
import json
import os
import platform
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from lightning_decgan.cli.arguments import Parser, integer, usable_cores
from lightning_decgan.cli.selfcheck.check_worker import PARTS, WORKERS, Job, Result
from lightning_decgan.utils.errors import UsageError

_PACKAGES = "lightning_decgan", "torch", "lightning", "pytorch_lightning", "numpy"
_LOOK_SECONDS = 0.1
_GRACE_SECONDS = 5  # for a worker to print where it hangs, or to end after its last part
_LOG_LINES = 40


class _Worker(NamedTuple):
    process: subprocess.Popen
    results: Path
    log: Path

    def result(self, place: int) -> Result | None:
        """Of a part; None while the worker is busy with it."""
        has_ended = self.process.poll() is not None  # first, or it could write and end in between
        lines = self.results.read_text().split("\n")[:-1]
        if place < len(lines):
            return Result(*json.loads(lines[place]))
        return self.failure(f"the process ended with exit code {self.process.returncode}") if has_ended else None

    def failure(self, text: str) -> Result:
        """With the end of what the worker has printed."""
        return Result("failed", text, "\n".join(self.log.read_text(errors="replace").splitlines()[-_LOG_LINES:]))


def main(argv: Sequence[str]) -> int:
    """Runs `decgan check`; returns 1 if a part has failed."""
    parser = Parser(
        "check",
        "Try gossip on this machine's device with two workers, in about a minute. Prints what to paste into a bug"
        " report, and ends with exit code 1 if a part fails.",
    )
    parser.add_argument("--device", metavar="NAME", help="cpu, cuda, cuda:1, mps (default: the accelerator, else cpu)")
    parser.add_argument(
        "--import", dest="module", metavar="MODULE", help="a module to import first, which registers a device in torch"
    )
    parser.add_argument(
        "--timeout",
        type=integer(1, 86_400),
        default=120,
        metavar="SECONDS",
        help="after which a part counts as failed (default: 120)",
    )
    arguments = parser.parse_args(argv)
    results = check(arguments.device, arguments.module, arguments.timeout)
    print("\n".join(report(results)))
    return int(any(result.status != "ok" for result in results.values()))


def check(device: str | None = None, module: str | None = None, timeout_seconds: int = 120) -> dict[str, Result]:
    """Run all parts on two workers, and show the progress; returns the result of each part by its name.

    Raises:
        UsageError: there is no such device or module.
    """
    results = dict.fromkeys(PARTS, Result("not run", ""))
    with (
        tempfile.TemporaryDirectory(prefix="decgan-check-") as folder,
        _started(Job(folder, device, module, timeout_seconds)) as workers,
    ):
        for place, name in enumerate(PARTS):
            print(f"[{place + 1:2}/{len(PARTS)}] {name} ...", end=" ", file=sys.stderr, flush=True)
            result = results[name] = _wait_for(workers, place, timeout_seconds)
            print(result.status, file=sys.stderr, flush=True)
            if result.status == "refused":
                raise UsageError(result.text)
            if result.status != "ok" and not result.goes_on:
                break
        else:
            for worker in workers:
                with suppress(subprocess.TimeoutExpired):
                    worker.process.wait(_GRACE_SECONDS)
    return results


@contextmanager
def _started(job: Job) -> Iterator[list[_Worker]]:
    """Workers with torchrun's variables, which meet at 127.0.0.1. None of them outlives the block."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("DECGAN_")}
    variables = {"OMP_NUM_THREADS": str(max(usable_cores() // WORKERS, 1)), **inherited}
    variables |= {"WORLD_SIZE": str(WORKERS), "LOCAL_WORLD_SIZE": str(WORKERS), "TORCHELASTIC_RUN_ID": job.folder}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    command = [sys.executable, "-P", "-m", "lightning_decgan.cli.selfcheck.check_worker", json.dumps(job)]
    workers = []
    try:
        for rank in range(WORKERS):
            results, log = job.results(rank), Path(job.folder, f"log-{rank}")
            results.touch()
            with log.open("w") as output:
                environment = variables | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
                process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)  # noqa: S603
            workers.append(_Worker(process, results, log))
        yield workers
    finally:
        for worker in workers:
            worker.process.kill()
            with suppress(subprocess.TimeoutExpired):  # a driver that hangs may hold it
                worker.process.wait(_GRACE_SECONDS)


def _wait_for(workers: Sequence[_Worker], place: int, timeout_seconds: float) -> Result:
    """The first failure of a part, or else the first worker's result."""
    began = time.perf_counter()
    while True:
        found = [worker.result(place) for worker in workers]
        if failure := next((result for result in found if result and result.status != "ok"), None):
            return failure
        if found[0] is not None and None not in found:
            return found[0]
        if time.perf_counter() - began > timeout_seconds + _GRACE_SECONDS:
            return workers[found.index(None)].failure(f"no result within {timeout_seconds} s (--timeout)")
        time.sleep(_LOOK_SECONDS)


def report(results: dict[str, Result]) -> list[str]:
    """The lines to paste into a bug report."""
    versions = [f"Python {platform.python_version()}"]
    for name in _PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            versions.append(f"{name} {metadata.version(name)}")
    system = f"{platform.system()} {platform.release()}, {platform.machine()}, {usable_cores()} cores"
    lines = ["", "decgan check", f"versions: {', '.join(versions)}", f"system: {system}", ""]
    width = max(map(len, PARTS))
    failed = {name: result for name, result in results.items() if result.status == "failed"}
    for name, (status, text, *_) in results.items():
        lines.append(f"{name:{width}}  {status:7}  {without_names(text) if name in failed else text}".rstrip())
    for name, result in failed.items():
        lines += ["", f"{name}:", without_names(result.details)] if result.details else []
    return [*lines, "", "Please paste all from 'decgan check' on into a bug report." if failed else "All parts passed."]


def without_names(text: str) -> str:
    """An error's text without the folders of its files, and without the names of this user and this machine.

    Example:
        >>> without_names('File "/home/ada/venv/torch/optim/adam.py", line 7')
        'File "adam.py", line 7'
    """
    text = re.sub(r'File "[^"]*[/\\]', 'File "', text)
    with suppress(RuntimeError):  # there is no home folder
        text = text.replace(str(Path.home()), "~") if Path.home().name else text
    names = dict.fromkeys((socket.gethostname(), socket.gethostname().partition(".")[0]), "HOST")
    with suppress(OSError, KeyError, ImportError):  # a container's user may have no name
        names[getpass.getuser()] = "USER"
    for name in filter(None, names):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", names[name], text)
    return text
