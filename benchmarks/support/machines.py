"""Machines on which a benchmark types commands as a user would."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
from huggingface_hub import constants

from support.harness import ROOT, WorkerFailed
from support.shaped_network import ShapedNetwork


class Machine:
    """Runs commands in an empty folder, and in a node of a shaped network if it has that node's `namespace`.

    It reads the models that this computer has downloaded from the hub. Each command's output goes to a file of its own.
    """

    def __init__(self, folder: Path, namespace: str | None = None) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self.folder, self.began = folder, time.time()
        self._inside = ["ip", "netns", "exec", Path(namespace).name] if namespace else []
        self._processes: list[subprocess.Popen[bytes]] = []

    def python(self, *words: str, **variables: str) -> None:
        """Start Python with these arguments and further environment variables."""
        variables |= {"XDG_CACHE_HOME": str(self.folder / "cache"), "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
        variables |= {"HF_HOME": constants.HF_HOME, "HF_HUB_OFFLINE": "1"}
        command = [*self._inside, sys.executable, "-u", *words]
        with (self.folder / f"terminal-{len(self._processes) + 1}.txt").open("w") as terminal:
            print("$ python", *words, file=terminal, flush=True)
            output = {"stdout": terminal, "stderr": terminal}
            self._processes.append(subprocess.Popen(command, cwd=self.folder, env=os.environ | variables, **output))

    def decgan(self, *words: str) -> None:
        """Start `decgan` with these arguments."""
        self.python("-m", "lightning_decgan.cli.main", *words)

    def wait_for(self, pattern: str, fits: Callable[[str], bool] = bool) -> str:
        """Return the first fitting match in the last command's output, as soon as there is one."""
        terminal = self.folder / f"terminal-{len(self._processes)}.txt"
        while True:
            had_ended = self.has_ended()
            if found := next(filter(fits, re.findall(pattern, terminal.read_text())), None):
                return found
            if had_ended:
                raise WorkerFailed(f"the command has ended early: see {terminal}")
            time.sleep(1)

    def wait_for_file(self, name: str) -> None:
        """Return as soon as the machine's folder has this file."""
        while not (self.folder / name).exists():
            if self.has_ended():
                raise WorkerFailed(f"the command in {self.folder} has ended without writing {name}")
            time.sleep(1)

    def has_ended(self) -> bool:
        """Return whether the last command has ended."""
        return self._processes[-1].poll() is not None

    def finish(self) -> None:
        """Wait for the last command to end, and raise if it has failed."""
        if code := self._processes[-1].wait():
            raise WorkerFailed(f"the command in {self.folder} has ended with {code}")

    def kill(self) -> None:
        """End all processes without a warning, as a power cut does."""
        for process in (each for each in self._processes if each.poll() is None):
            for each in [*psutil.Process(process.pid).children(recursive=True), process]:
                with suppress(psutil.NoSuchProcess):
                    each.send_signal(signal.SIGKILL)
            process.wait()

    def bytes_sent(self) -> int:
        """Return all that the node has sent so far, as its kernel counts it."""
        counter = f"/sys/class/net/{ShapedNetwork.interface}/statistics/tx_bytes"
        return int(subprocess.check_output([*self._inside, "cat", counter]))
