"""The callbacks through which a run of `decgan train` takes part in `gan_on_a_gpu.py`. They write into its folder."""

from __future__ import annotations

import fcntl
import json
import os
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch import Callback, Trainer

from lightning_decgan.callbacks.sample_grid import undisturbed
from lightning_decgan.peers.transport import mesh

FOUND = "found.json"
_PACE = "pace"
_SAMPLES_AT_A_TIME = 100

if "NODE_RANK" in os.environ:  # the two workers stand for two machines, from before they meet
    mesh.machine_name = lambda: f"machine {os.environ['NODE_RANK']}"


def _clock(gan: Any) -> float:
    """The time at which the device has done what is queued."""
    if gan.device.type == "cuda":
        torch.cuda.synchronize()
    return time.time()


class TimeSteps(Callback):
    """Times `steps` batches after `warm_up` others, and ends the run. A second worker gossips, but sleeps in each step.

    That worker's folder lies in the first one's.
    Several runs may start together. From its first batch on, each has the device to itself, by locking the file `turn`.
    """

    def __init__(self, warm_up: int, steps: int, turn: str) -> None:
        self._warm_up, self._steps, self._turn = warm_up, steps, turn
        self._batches = 0

    def setup(self, trainer: Trainer, gan: Any, stage: str) -> None:
        if trainer.is_global_zero:
            self._lock = open(self._turn, "w")  # noqa: SIM115
            fcntl.flock(self._lock, fcntl.LOCK_SH)
        else:
            gan.training_step = lambda *_: self._sleep_and_step(gan)

    def _sleep_and_step(self, gan: Any) -> None:
        """Keep the pace of the first worker, which appends a byte to a file at the start of each batch."""
        pace = Path("..", _PACE)
        while not pace.exists() or pace.stat().st_size <= self._batches:
            time.sleep(0.0005)
        for optimizer in gan.optimizers():
            optimizer.step()

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        if trainer.is_global_zero and not self._batches:
            fcntl.flock(self._lock, fcntl.LOCK_UN)
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            self._pace = open(_PACE, "wb", buffering=0)  # noqa: SIM115
        if trainer.is_global_zero:
            self._pace.write(b".")

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self._batches += 1
        if self._batches == self._warm_up:
            self._began = _clock(gan), self._sent_bytes(trainer)
        if self._batches == self._warm_up + self._steps:
            trainer.should_stop = True
            if trainer.is_global_zero:
                self._write(trainer, gan)
                fcntl.flock(self._lock, fcntl.LOCK_UN)

    def _write(self, trainer: Trainer, gan: Any) -> None:
        seconds = _clock(gan) - self._began[0]
        found = {
            "step_ms": round(1e3 * seconds / self._steps, 2),
            "mbit": round(8e-6 * (self._sent_bytes(trainer) - self._began[1]) / seconds, 1),
            "gigabytes": round(torch.cuda.max_memory_reserved() / 1e9, 1) if gan.device.type == "cuda" else 0,
            "weights": sum(each.numel() for each in gan.parameters() if each.requires_grad),
            "precision": trainer.precision,
            "replays": gan._capture.graphs.replays,
        }
        Path(FOUND).write_text(json.dumps(found))

    def _sent_bytes(self, trainer: Trainer) -> int:
        return getattr(getattr(trainer.strategy, "totals", None), "bytes_sent", 0)


class TakeSnapshots(Callback):
    """Stores samples of the averaged generator at these `seconds` after the time `began`, and then ends the run."""

    def __init__(self, began: float, seconds: list[float], samples: int) -> None:
        self._began, self._due, self._samples = began, [*seconds], samples
        self._found: dict[str, Any] = {"snapshots": []}

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self._found.setdefault("first_step_seconds", round(time.time() - self._began, 1))
        if self._due and time.time() - self._began >= self._due[0]:
            del self._due[0]
            self._found["snapshots"].append([gan.batches_seen, round(_clock(gan) - self._began, 1)])
            with undisturbed(gan, seed=0):
                images = [gan.sample(_SAMPLES_AT_A_TIME) for _ in range(0, self._samples, _SAMPLES_AT_A_TIME)]
            pixels = torch.cat(images)[: self._samples].clamp(-1, 1).add(1).mul(127.5).round().byte()
            np.save(f"{gan.batches_seen}.npy", pixels.cpu().numpy())
            Path(FOUND).write_text(json.dumps(self._found))
            trainer.should_stop |= not self._due
