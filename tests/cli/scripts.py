"""Runs a script under `decgan run`."""

import subprocess
import sys

from tests.distributed.workers import free_port


def run(folder, source, workers, *arguments):
    (folder / "train.py").write_text(source)
    flags = ["--address", "127.0.0.1", "--port", str(free_port()), "--workers", str(workers)]
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", *flags, "train.py", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=250)
