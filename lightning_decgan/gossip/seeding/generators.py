"""Reads, restores and seeds the global random generators of Python, NumPy and torch. `seeds.py` decides when."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
import torch

from lightning_decgan.utils.random_state import RandomState, restored_random_state


class Generator(Protocol):
    """One global generator.

    Attributes:
        knows_seed: whether it tells its seed. Python's and NumPy's do not, so their states stand for it.
    """

    knows_seed: bool

    def seed(self, value: int) -> None:
        """Seed it with a number of 32 bits."""

    def read_seed(self) -> int:
        """Return its seed, or a number that stands for it on every worker."""

    def hash_state(self) -> int:
        """Return a hash of its state."""


def global_generators(device: torch.device) -> dict[str, Generator]:
    """Return the generators from which a worker with this device draws."""
    found: dict[str, Generator] = {"python": _Python(), "numpy": _NumPy(), "cpu": _Torch(torch.device("cpu"))}
    if device.type != "cpu":
        found["device"] = _Torch(device)
    return found


class _Torch:
    knows_seed = True

    def __init__(self, device: torch.device) -> None:
        self._module: Any = torch if device.type == "cpu" else torch.get_device_module(device)

    def seed(self, value: int) -> None:
        seeded = torch.default_generator if self._module is torch else self._module  # torch.manual_seed seeds GPUs too
        seeded.manual_seed(value)

    def read_seed(self) -> int:
        return getattr(self._module, "initial_seed", torch.initial_seed)()  # Apple's GPU does not tell its seed

    def hash_state(self) -> int:
        state = getattr(self._module, "get_rng_state", torch.get_rng_state)()
        return short_hash(state.numpy().tobytes())


class _Python:
    knows_seed = False

    def seed(self, value: int) -> None:
        random.seed(value)

    def hash_state(self) -> int:
        return short_hash(random.getstate())

    read_seed = hash_state


class _NumPy:
    knows_seed = False

    def seed(self, value: int) -> None:
        np.random.seed(value)

    def hash_state(self) -> int:
        parts = np.random.get_state(legacy=False)["state"].values()
        return short_hash(*(part.tobytes() if isinstance(part, np.ndarray) else part for part in parts))

    read_seed = hash_state


def short_hash(*values: object) -> int:
    """Return a hash of 32 bits, which is the same in every process."""
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=4).digest())


def get_random_state() -> dict[str, Any]:
    """Return the states of Python's, NumPy's and torch's generators, as plain values and tensors."""
    return RandomState.capture().for_checkpoint()


def set_random_state(state: dict[str, Any]) -> None:
    """Put back what `get_random_state` returned."""
    RandomState.from_checkpoint(state).restore()


def go_on_from(state: dict[str, Any]) -> None:
    """Restore the random states and reseed from them, so that numbers drawn since the save do not repeat."""
    set_random_state(state)
    random.seed(random.getrandbits(64))
    np.random.seed(np.random.randint(2**31))
    torch.manual_seed(int(torch.randint(2**62, (), device="cpu")))


@contextmanager
def drawing_from(numbers: Sequence[int]) -> Iterator[None]:
    """Within the block, seed Python's, NumPy's and torch's CPU generators from `numbers`; restore them afterwards."""
    seed = int(np.random.SeedSequence(numbers).generate_state(1)[0])
    with restored_random_state():
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
        yield
