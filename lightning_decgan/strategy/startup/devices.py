"""Chooses the GPU for a worker of `decgan run`. Each worker is a process that sees all GPUs and uses one."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import torch

from lightning_decgan.launch.invitation import SURPLUS
from lightning_decgan.peers.rendezvous.meeting import is_connected

_chosen: set[int] = set()  # the GPUs that this process has taken from a script's list


def choose_gpu(listed: Sequence[int]) -> int:
    """Return this worker's GPU among those that the script lists, as in `devices=[2, 3]`.

    Raises:
        SystemExit: `decgan run` has started a worker for each GPU of the machine, and the list has none for this one.
    """
    local_rank = _local_rank()
    # If none of the listed GPUs exists, Lightning reports the error.
    usable = [index for index in listed if index < torch.cuda.device_count()] or listed
    if local_rank >= len(usable) and "DECGAN_WORKER_PER_GPU" in os.environ and not is_connected():
        note = Path(os.environ["DECGAN_INVITATIONS"]).with_name(SURPLUS.format(place=local_rank))
        note.write_text(str([*usable]))
        raise SystemExit(0)
    if "DECGAN_WORKER_PER_GPU" in os.environ and not is_connected():
        surplus = max(int(os.environ.get("LOCAL_WORLD_SIZE", "1")) - len(usable), 0)
        for size in ("WORLD_SIZE", "LOCAL_WORLD_SIZE") if surplus else ():
            os.environ[size] = str(int(os.environ[size]) - surplus)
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
