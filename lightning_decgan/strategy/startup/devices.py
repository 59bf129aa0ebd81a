"""Chooses the GPU for a worker of `decgan run`. Each worker is a process that sees all GPUs and uses one."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import torch

from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.rendezvous.meeting import is_connected

_chosen: set[int] = set()  # the GPUs that this process has taken from a script's list


def choose_gpu(listed: Sequence[int]) -> int:
    """Return this worker's GPU among those that the script lists, as in `devices=[2, 3]`.

    Raises:
        SystemExit: `decgan run` has started a worker for each GPU of the machine, and the list has none for this one.
    """
    launch, local_rank = Launch.read(), _local_rank()
    # If none of the listed GPUs exists, Lightning reports the error.
    usable = [index for index in listed if index < torch.cuda.device_count()] or listed
    workers = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    if launch.worker_per_gpu and workers > len(usable) and not is_connected():
        if local_rank == workers - 1:  # one line for all workers that end
            text = f"the script asks for the GPUs {[*usable]}, so the workers for the other GPUs end"
            print(f"decgan run: {text}", file=sys.stderr, flush=True)
        if local_rank >= len(usable):
            launch.journal.add(Note.ABSENT, local_rank)
            raise SystemExit(0)
        for size in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            os.environ[size] = str(int(os.environ[size]) - workers + len(usable))
    chosen = usable[local_rank % len(usable)]
    _chosen.add(chosen)
    return chosen


def own_device(first: torch.device) -> torch.device:
    """Return this worker's device: the one from `choose_gpu`, or else the GPU `LOCAL_RANK` places after `first`."""
    if first.type != "cuda" or first.index in _chosen:
        return first
    return torch.device("cuda", (first.index + _local_rank()) % torch.cuda.device_count())


def _local_rank() -> int:
    return int(os.environ.get("LOCAL_RANK", "0"))
