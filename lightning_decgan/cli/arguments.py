"""What the commands have in common on the command line; it imports no torch, so that --help answers at once."""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from lightning_decgan.launch.invitation import Invitation, is_open_run
from lightning_decgan.utils.errors import UsageError


def announce_torch(command: str) -> None:
    """Say why the command will be silent for some seconds. Call this before anything imports torch."""
    if "torch" not in sys.modules and not is_open_run():  # `decgan run` has spoken for its workers
        print(f"decgan {command}: loading torch ...", file=sys.stderr, flush=True)


class Parser(argparse.ArgumentParser):
    """The command line of `decgan COMMAND`, whose mistakes are one line as well."""

    def __init__(self, command: str, description: str, add_help: bool = True) -> None:
        super().__init__(prog=f"decgan {command}", description=description, add_help=add_help)

    def error(self, message: str) -> NoReturn:
        """Raises what `main` prints."""
        raise UsageError(message)

    def add_meeting(self, wait: int) -> None:
        """Where this machine meets others, or calls them."""
        where = "the run or machine to call, as it has printed it"
        self.add_argument("--join", type=invitation, metavar="ADDRESS:PORT/KEY", help=where)
        self.add_argument("--address", metavar="ADDRESS", help="where others reach this machine (default: found out)")
        self.add_argument(
            "--port",
            type=integer(1, 65535),
            default=7117,
            metavar="PORT",
            help="where the first machine listens (default: 7117)",
        )
        text = f"how long to look for the other machine (default: {wait})"
        self.add_argument("--wait", type=integer(0, 86_400), default=wait, metavar="SECONDS", help=text)


def integer(least: int, most: int) -> Callable[[str], int]:
    """The type of an argument that is a whole number.

    Example:
        >>> integer(1, 100)("0")
        Traceback (most recent call last):
        argparse.ArgumentTypeError: must be an integer from 1 to 100, found 0
    """

    def parse(text: str) -> int:
        if not text.lstrip("-").isdecimal() or not least <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"must be an integer from {least} to {most}, found {text}")
        return int(text)

    return parse


def number(positive: bool = False) -> Callable[[str], float]:
    """The type of an argument that is a number, 0 or more.

    Example:
        >>> number(positive=True)("0")
        Traceback (most recent call last):
        argparse.ArgumentTypeError: must be a number above 0, found 0
    """

    def parse(text: str) -> float:
        with suppress(ValueError):
            if 0 <= (value := float(text)) < math.inf and (value or not positive):
                return value
        raise argparse.ArgumentTypeError(f"must be a number {'above 0' if positive else '>= 0'}, found {text}")

    return parse


def usable_cores() -> int:
    """How many cores this process may use; a container sees all, but may have been given the time of a few."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    with suppress(OSError, ValueError):  # "max 100000" where there is no limit
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text().split())
        cores = min(cores, max(quota // period, 1))
    return cores


def file(text: str) -> Path:
    """The type of an argument that names a file to write; shells leave the ~ of --output=~/a.png as it is."""
    return Path(os.path.expanduser(text))


def picture(*endings: str) -> Callable[[str], Path]:
    """The type of an argument that is the name of a picture."""

    def parse(text: str) -> Path:
        if Path(text).suffix.lower() not in endings:
            raise argparse.ArgumentTypeError(f"must end in {' or '.join(endings)}, found {text}")
        return file(text)

    return parse


def invitation(text: str) -> Invitation:
    """The type of an argument that says where a run can be joined; `DECGAN_KEY` may have the key."""
    if "/" not in text and "DECGAN_KEY" in os.environ:
        text = f"{text}/{os.environ['DECGAN_KEY']}"
    try:
        return Invitation.parse(text)
    except ValueError as error:
        lacks_key = "/" not in text and text.rpartition(":")[2].isdecimal()
        advice = "; without /KEY, set DECGAN_KEY to the same text as on the first machine" * lacks_key
        raise argparse.ArgumentTypeError(f"{error}{advice}") from None
