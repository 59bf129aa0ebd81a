"""A worker of `decgan check`: goes through the parts, and writes a line to its file for each.

It imports torch only within the first part, so that an import that fails or hangs is reported like any other failure.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Literal, NamedTuple

from lightning_decgan.utils.errors import UsageError, one_line

WORKERS = 2
WIDTHS = {"1 bit": 1, "2 bits": 2, "4 bits": 4, "8 bits": 8, "exact": 32}
"""The bits for each number in the messages of `compression="auto"`."""

_EXCHANGES = {f"exchange, {name}": bits for name, bits in WIDTHS.items()}
_GOSSIP = "gossip, equal pace", "gossip, own pace", "time of a step", "checkpoint and resume"
PARTS = ("device", *_EXCHANGES, *_GOSSIP, "group of devices")
"""The names of the parts, in their order."""


class Job(NamedTuple):
    """What the workers are told: a temporary folder, and the options of the command."""

    folder: str
    device: str | None
    module: str | None
    timeout_seconds: int

    def results(self, rank: int) -> Path:
        """The file to which a worker writes its results."""
        return Path(self.folder, f"results-{rank}")


class Result(NamedTuple):
    """What came of a part.

    Attributes:
        status: "refused" means that the user's options cannot be used.
        text: one line on what was measured, or what went wrong.
        details: a traceback, or the end of a worker's output.
        goes_on: whether the workers go on to the next part although this one has failed.
    """

    status: Literal["ok", "failed", "refused", "not run"]
    text: str
    details: str = ""
    goes_on: bool = False


def work(job: Job, rank: int) -> None:
    """Run the parts. A failure ends the worker, unless the part did not involve the other one."""
    faulthandler.enable()  # a crash prints where it happened
    parts = _parts(job, rank)
    for name in PARTS:
        # This prints where each thread hangs, and ends the process even if the command has been killed.
        faulthandler.dump_traceback_later(job.timeout_seconds, exit=True)
        try:
            result = Result("ok", next(parts)())
        except UsageError as error:
            result = Result("refused", str(error))
        except Exception as error:
            result = Result("failed", one_line(error), traceback.format_exc().rstrip(), goes_on=name in _EXCHANGES)
        with job.results(rank).open("a") as file:
            print(json.dumps(result), file=file)
        if result.status != "ok" and not result.goes_on:
            return


def _parts(job: Job, rank: int) -> Iterator[Callable[[], str]]:
    """For each of `PARTS` a function that returns what it has measured, or raises an error."""
    if job.module is not None:
        _import(job.module)
    from lightning_decgan.cli.selfcheck import check_parts

    device = check_parts.take_device(job.device, rank)
    yield partial(check_parts.describe, device)
    for bits in _EXCHANGES.values():
        yield partial(check_parts.exchange, device, bits)
    yield partial(check_parts.gossip, device, pace="equal")
    yield partial(check_parts.gossip, device, pace="own", compression="auto")
    yield partial(check_parts.time_steps, device)
    yield partial(check_parts.resume, device, Path(job.folder, f"checkpoint-{rank}"))
    yield partial(check_parts.group, device)


def _import(module: str) -> None:
    sys.path.append(os.getcwd())  # last, so that no file there takes the place of a library
    try:
        import_module(module)
    except (ImportError, ValueError, TypeError) as error:
        raise UsageError(f"--import must name a module that can be imported, found {module!r}: {error}") from error


if __name__ == "__main__":
    work(Job(*json.loads(sys.argv[1])), int(os.environ["RANK"]))
