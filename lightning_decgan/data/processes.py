"""Prepares the worker processes of this package's loaders."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading

from lightning_decgan.compat.lightning_api import pl_worker_init_function


def start_loader_process(number: int, rank: int) -> None:
    """Seed a loader process as Lightning would, and let only its parent end it with SIGTERM.

    SLURM and systemd signal all processes of a job. The training needs a few more batches before it can save.
    """
    if int(os.environ.get("PL_SEED_WORKERS", "0")):
        pl_worker_init_function(number, rank)
    if hasattr(signal, "sigwaitinfo"):  # macOS and Windows cannot tell who has sent a signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        threading.Thread(target=_end_when_parent_asks, daemon=True).start()


def _end_when_parent_asks() -> None:
    parent = multiprocessing.parent_process()  # under forkserver, the system's parent is the server
    assert parent is not None
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent.pid:
        pass
    os._exit(0)
