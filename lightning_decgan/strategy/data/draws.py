"""Lets workers that the script has seeded alike keep drawing alike, although some of them miss batches.

Under DDP every worker runs every batch, so their random generators stay in step by themselves. Here a worker may skip
batches, join late or run out of data. In such a run each batch draws from a seed of its own, which is derived from the
script's seed and the batch's number. Loading data is left out of that, as a data set may seed a generator by its rank.
"""

from __future__ import annotations

from typing import Any

import torch

from lightning_decgan.gossip.run.seeds import Seeds, torch_seeds
from lightning_decgan.strategy.data.resume import get_random_state, set_random_state


class Draws:
    """Derives seeds from those that the script has set.

    Attributes:
        outside_state: the random state that `save` has saved; empty once it is restored.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.outside_state: dict[str, Any] = {}
        self.read_seeds()

    def read_seeds(self) -> None:
        """Take the current seeds for the script's."""
        self._scripts_seeds = Seeds.read(self._device)
        self._expected = torch_seeds(self._device)

    def of_torch(self) -> tuple[int, int]:
        """Return the seeds that the script has given to torch's generators for the CPU and for the device."""
        self._follow_script()
        return self._scripts_seeds.cpu, self._scripts_seeds.device

    def seed(self, *moment: object) -> None:
        """Seed the generators for a moment of the training."""
        self._follow_script()
        self._scripts_seeds.derive(*moment).apply(self._device)
        self._expected = torch_seeds(self._device)

    def save(self) -> None:
        """Save the random state."""
        self._follow_script()
        self.outside_state = get_random_state()

    def restore(self, keeps_new_seed: bool) -> None:
        """Restore the saved state, if any. With `keeps_new_seed`, a seed that was set since then counts on."""
        if not self.outside_state:
            return
        if keeps_new_seed:
            self._follow_script()
        set_random_state(self.outside_state)
        self.outside_state = {}
        self._expected = torch_seeds(self._device)

    def _follow_script(self) -> None:
        """Take over the seeds that the script has given to torch in the meantime."""
        cpu, device = torch_seeds(self._device)
        expected_cpu, expected_device = self._expected
        if cpu != expected_cpu:
            self._scripts_seeds = self._scripts_seeds._replace(cpu=cpu)
        if device != expected_device:
            self._scripts_seeds = self._scripts_seeds._replace(device=device)
