"""Reads and sets the seeds of the global random generators, and notices workers that draw the same noise.

As under DDP, workers that the script has seeded alike draw alike. So they all take the same branch of
`if random.random() < 0.5`, but they also draw the same latents. Only the user knows which of the two a draw is for.
"""

from __future__ import annotations

import hashlib
import logging
import random
from typing import NamedTuple

import numpy as np
import torch

from lightning_decgan.peers.transport.mesh import Mesh

_log = logging.getLogger("lightning_decgan")

_COMPARED_STEPS = 50  # the other workers' seeds arrive with their heartbeats, within this many steps


class Seeds(NamedTuple):
    """One number for each global generator. A script may seed some of them alike on all workers, and others by rank."""

    python: int
    numpy: int
    cpu: int
    device: int

    @classmethod
    def read(cls, device: torch.device) -> Seeds:
        """Return the current seeds. Python and NumPy forget theirs, so a hash of the state stands in for each."""
        _, keys, position, *_ = np.random.get_state(legacy=True)
        return cls(_hash(random.getstate()), _hash(np.asarray(keys).tobytes(), position), *torch_seeds(device))

    def derive(self, *key: object) -> Seeds:
        """Return new seeds, each of which depends only on the old one and on `key`."""
        return Seeds(*(_hash(seed, key) for seed in self))

    def apply(self, device: torch.device) -> None:
        """Seed the generators."""
        random.seed(self.python)
        np.random.seed(self.numpy)
        torch.default_generator.manual_seed(self.cpu)
        if device.type != "cpu":
            torch.get_device_module(device).manual_seed(self.device)


def torch_seeds(device: torch.device) -> tuple[int, int]:
    """Return the seeds of torch's generators for the CPU and for the device."""
    device_seed = getattr(torch.get_device_module(device), "initial_seed", torch.initial_seed)
    return torch.initial_seed(), device_seed()


def draw_own_random_numbers(worker: int, steps: int = 0) -> None:
    """Reseed torch, NumPy and `random` from the worker's number and the step count.

    So workers draw different noise, and a resumed run does not repeat its noise. Worker 0 keeps its seed at step 0.
    """
    if worker or steps:
        seed = int(np.random.SeedSequence((torch.initial_seed() % 2**64, worker, steps)).generate_state(1)[0])
        torch.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)


class SameNoiseNotice:
    """Says once what it costs if this worker has the seed of another.

    Args:
        mesh: carries a hash of the seed to the other workers.
        cure: tells the user how to give each worker its own numbers.
    """

    def __init__(self, mesh: Mesh, cure: str) -> None:
        self._mesh = mesh
        self._cure = cure
        self._steps_left = _COMPARED_STEPS

    def see_step(self, seeds: tuple[int, int]) -> None:
        """Give the notice, if it is due. `seeds` are those that the script has given to torch."""
        mesh = self._mesh
        if not self._steps_left:
            return
        if self._steps_left == _COMPARED_STEPS:  # only now, as the hooks before the first step may set a seed
            mesh.tell(seed=_hash(seeds))
        self._steps_left -= 1
        own_seed = mesh.members.own.status["seed"]
        statuses = mesh.statuses(mesh.view.workers)
        alike = sorted(worker for worker, status in statuses.items() if status.get("seed") == own_seed)
        if alike[1:2] == [mesh.worker]:  # one worker speaks for all
            self._steps_left = 0
            _log.info(
                "the workers have the same seed, so they draw the same random numbers, as under DDP. If these are"
                " latents or data, more workers add less than they could. Unless chance decides what a step does, %s",
                self._cure,
            )


def _hash(*values: object) -> int:
    """Return a hash of 32 bits, which is the same in every process."""
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=4).digest())
