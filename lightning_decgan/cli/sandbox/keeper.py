"""The parent process of a script in a sandbox. It ends all of the script's processes, and removes its scratch files.

It does so when the script ends, or when its own standard input closes. The command holds the other end of that pipe,
which the system closes however the command ends, also by SIGKILL.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from lightning_decgan.cli.sandbox import landlock

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_POLL_SECONDS = 0.1
_ENDING_ROUNDS = 100  # a process that hangs in a driver cannot be ended


def keep(command: Sequence[str], cwd: str, writable: Sequence[str] | None, scratch: Sequence[str]) -> int:
    """Run a command. Returns 0 if it has succeeded, and otherwise 1.

    Args:
        command: the program and its arguments.
        cwd: its working folder.
        writable: the only paths that it may change, or None if it may change all.
        scratch: the folders to remove at the end.
    """
    must_end = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: must_end.set())
    options: dict[str, Any] = {"process_group": 0} if os.name == "posix" else {}
    if sys.platform == "linux":
        landlock.set_process_option(_PR_SET_CHILD_SUBREAPER, 1)  # orphans then become children of this process
        options["preexec_fn"] = partial(_confine, writable)
    script = subprocess.Popen(command, cwd=cwd, stdin=subprocess.DEVNULL, **options)  # noqa: S603
    threading.Thread(target=_wait_for_end_of_input, args=(must_end,), daemon=True).start()
    while script.poll() is None and not must_end.is_set():
        with suppress(subprocess.TimeoutExpired):
            script.wait(_POLL_SECONDS)
    _end_processes(script.pid)
    for folder in scratch:
        shutil.rmtree(folder, ignore_errors=True)
    return int(script.returncode != 0)


def _confine(writable: Sequence[str] | None) -> None:
    landlock.set_process_option(_PR_SET_PDEATHSIG, signal.SIGKILL)  # in case that the keeper itself is killed
    if writable is not None:
        landlock.write_only_in(writable)


def _wait_for_end_of_input(has_ended: threading.Event) -> None:
    os.read(sys.stdin.fileno(), 1)
    has_ended.set()


def _end_processes(group: int) -> None:
    """Kill all descendants of this process. They may start others meanwhile, so it takes several rounds."""
    for _ in range(_ENDING_ROUNDS):
        processes = psutil.Process().children(recursive=True)
        if not processes:
            break
        for process in processes:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(processes, timeout=_POLL_SECONDS)
    if sys.platform == "darwin":  # there, orphans are no descendants any more
        with suppress(OSError):
            os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(keep(**json.loads(Path(sys.argv[1]).read_text())))
