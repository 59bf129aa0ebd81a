"""Machines as real processes, which a test starts, ends and listens to."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.distributed.workers import free_port

SCRIPT = str(Path(__file__).with_name("joining_script.py"))


class Epoch(NamedTuple):
    """What a worker has seen at the end of one; steps and swaps are all so far."""

    number: int
    workers: int
    batches: int
    step: int
    swaps: int
    worker: int

    def is_of(self, workers: int) -> bool:
        """Whether so many have shared its 40 batches."""
        return self.workers == workers and abs(self.batches - 40 / workers) < 3


class Lab:
    """Machines that run the script; each is one `decgan run`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.machines: list[subprocess.Popen] = []

    def start(
        self, *options: str, steps: int = 0, width: int = 8, least: int = 1, script: str = SCRIPT, arguments=()
    ) -> subprocess.Popen:
        command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", *options]
        with open(self.log(len(self.machines)), "w") as log:
            machine = subprocess.Popen(
                [*command, script, *(arguments or map(str, (self.folder, steps, width, least)))],
                env={**os.environ, "DECGAN_KEY": "secret", "OMP_NUM_THREADS": "1"}, stdout=log, stderr=log,
            )  # fmt: skip
        self.machines.append(machine)
        return machine

    def log(self, machine: int) -> Path:
        return self.folder / f"machine-{machine}.log"

    @property
    def invitation(self) -> str:
        return f"127.0.0.1:{self.port}/secret"

    def begin(self, *options: str, steps: int, least: int = 1) -> subprocess.Popen:
        return self.start("--address", "127.0.0.1", "--port", str(self.port), *options, steps=steps, least=least)

    def pids(self) -> list[int]:
        """The workers that have ended an epoch, in the order in which they began."""
        pids = (int(file.name.partition("-")[2]) for file in self.folder.glob("epoch-*"))
        return sorted(pids, key=lambda pid: self.epochs(pid)[0].worker)  # process IDs wrap around

    def wait_until(self, ready: Callable[[], object], seconds: float = 200) -> None:
        until = time.perf_counter() + seconds
        while not ready():
            assert time.perf_counter() < until, "\n".join(
                file.read_text() for file in self.folder.glob("machine-*.log")
            )
            time.sleep(0.1)

    def workers_seen(self) -> int:
        """How many workers took part in the latest epoch."""
        return max((json.loads(file.read_text() or "[0, 0]")[1] for file in self.folder.glob("epoch-*")), default=0)

    def epochs(self, pid: int) -> list[Epoch]:
        """All that a worker has ended so far."""
        return [Epoch(*json.loads(line)) for line in (self.folder / f"steps-{pid}").read_text().split("\n")[:-1]]

    def results(self) -> list[dict]:
        for machine in self.machines:
            self.wait_until(lambda machine=machine: machine.poll() is not None)
        return [json.loads(file.read_text()) for file in self.folder.glob("end-*.json")]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab(tmp_path)
    yield lab
    for machine in lab.machines:
        machine.kill()
        machine.wait()
    for log in tmp_path.glob("machine-*.log"):
        assert "exit code 1;" not in log.read_text(), "a worker has crashed, and was started again"
