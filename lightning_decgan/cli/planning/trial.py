"""Runs a script for its first steps, in a copy of its folder, and reads what `counter.py` has noted there."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from lightning_decgan.cli.sandbox.sandbox import Sandbox, last_lines
from lightning_decgan.utils.errors import UsageError

STEPS = 20
"""How many optimizer steps are watched. A GAN's generator may take its first one after several of its critic."""

_SECONDS = 60.0  # after the first step; slow steps are watched no longer
_LOOK_SECONDS = 0.1
_ONE_WORKER = {
    "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0",
}  # fmt: skip


class Count(NamedTuple):
    """The weights that a script has trained within some optimizer steps."""

    weights: int = 0
    steps: int = 0


def count_trained(sandbox: Sandbox, arguments: Sequence[str]) -> Count:
    """Return what the script trains in its first steps. It has ended by then, with all its processes.

    Raises:
        UsageError: if the script fails, or ends without a step.
    """
    count, failure = _watch(sandbox, arguments, {})
    # A script for torchrun needs these variables. A Trainer that has them would wait for workers that never come.
    if not count.steps and re.search(rf"\b({'|'.join(_ONE_WORKER)})\b", failure):
        count, failure = _watch(sandbox, arguments, _ONE_WORKER)
    if failure and count.steps < STEPS:
        print(failure, file=sys.stderr)
        raise UsageError("SCRIPT must run on this machine alone, found that it fails as shown above")
    if not count.weights:
        raise UsageError("SCRIPT must train with an optimizer of torch.optim, found no step of one; say --megabytes")
    return count


def _watch(sandbox: Sandbox, arguments: Sequence[str], variables: Mapping[str, str]) -> tuple[Count, str]:
    """Run the script once. Return the count, and the end of its output if it has failed."""
    with tempfile.TemporaryDirectory(prefix="decgan-plan-", ignore_cleanup_errors=True) as name:
        folder = Path(name).resolve()
        hook = {"DECGAN_PLAN": str(folder), "TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}
        with sandbox.start(arguments, folder, {**variables, **hook}) as process:
            deadline = time.monotonic() + _SECONDS
            while process.poll() is None and (count := _read(folder)).steps < STEPS:
                if not count.steps:  # loading its model and data may rightly take long
                    deadline = time.monotonic() + _SECONDS
                elif time.monotonic() > deadline:
                    break
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_LOOK_SECONDS)
            has_failed = bool(process.poll())
        return _read(folder), "\n".join(last_lines(folder) or ["The script has printed nothing."]) if has_failed else ""


def _read(folder: Path) -> Count:
    """Return the largest count of the script's processes."""
    return max((Count(**json.loads(file.read_text())) for file in folder.glob("count-*.json")), default=Count())
