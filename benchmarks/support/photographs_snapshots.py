"""The samples that every contestant of `photographs.py` leaves for the judge."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

BATCH_SIZE = 16
"""The real images in a step of every contestant."""

_SAMPLES, _AT_A_TIME = 500, 50


class Snapshots:
    """Writes samples into the current folder, and keeps a clock of processor time that stands still meanwhile."""

    def __init__(self) -> None:
        self._began = time.process_time()

    @property
    def seconds(self) -> float:
        """The processor time of the training so far."""
        return time.process_time() - self._began

    @torch.no_grad()
    def take(self, draw: Callable[[int], Tensor], images_seen: int) -> None:
        """Store what `draw(count)` returns, which are images in [-1, 1]."""
        seconds = self.seconds
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            images = torch.cat([draw(_AT_A_TIME) for _ in range(_SAMPLES // _AT_A_TIME)])
        pixels = images.clamp(-1, 1).add(1).mul(127.5).round().byte().numpy()
        np.savez(f"{images_seen:09}.npz", pixels=pixels, seconds=seconds)
        self._began = time.process_time() - seconds
