"""Saves and restores the state of the global random generators: Python's, NumPy's and torch's."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

_CPU = torch.device("cpu")


class RandomState(NamedTuple):
    """The states of the generators, in the forms that their libraries use. `device` may have a generator of its own."""

    python: tuple[Any, ...]
    numpy: Any
    cpu: Tensor
    device: torch.device
    of_device: Tensor | None

    @classmethod
    def capture(cls, device: torch.device | None = None) -> RandomState:
        """Return the present states. Without a device, that of the current GPU is included if CUDA is in use."""
        if device is None:
            device = torch.device("cuda") if torch.cuda.is_initialized() else _CPU
        has_generator = device.type not in ("cpu", "meta")
        of_device = torch.get_device_module(device).get_rng_state(device) if has_generator else None
        return cls(random.getstate(), np.random.get_state(legacy=False), torch.get_rng_state(), device, of_device)

    def restore(self) -> None:
        """Put the states back."""
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.cpu)
        if self.of_device is not None:
            torch.get_device_module(self.device).set_rng_state(self.of_device, self.device)

    def is_current(self) -> bool:
        """Whether the generators are still in these states, so that nothing has been drawn since."""
        now = self.capture(self.device)
        if self.python != now.python or _as_lists(self.numpy) != _as_lists(now.numpy):
            return False
        return _as_lists([self.cpu, self.of_device]) == _as_lists([now.cpu, now.of_device])

    def for_checkpoint(self) -> dict[str, Any]:
        """Return the states as plain values and tensors."""
        version, words, gauss = self.python
        return {
            # A tensor, because pickling single numbers is slow.
            "python": [version, torch.from_numpy(np.array(words, np.int64)), gauss],
            "numpy": _plain_numpy(self.numpy),
            "torch": self.cpu,
            "cuda": self.of_device if self.device.type == "cuda" else None,
        }

    @classmethod
    def from_checkpoint(cls, saved: dict[str, Any]) -> RandomState:
        """Read the result of `for_checkpoint`. A GPU's state is left out on a machine without one."""
        version, words, gauss = saved["python"]
        of_python = version, tuple(words.tolist()), gauss
        of_numpy = _numpy_state(saved["numpy"])
        of_gpu = saved["cuda"] if torch.cuda.is_available() else None
        return cls(of_python, of_numpy, saved["torch"], torch.device("cuda"), of_gpu)


def _as_lists(state: Any) -> Any:
    return tree_map_only((np.ndarray, Tensor), lambda numbers: numbers.tolist(), state)


def _plain_numpy(state: Any) -> Any:
    """Return NumPy's state as plain values. That of its default algorithm is a list, as in NumPy's first form."""
    if state["bit_generator"] != "MT19937":
        return _as_lists(state)
    words = torch.from_numpy(state["state"]["key"].astype(np.int64))
    return ["MT19937", words, float(state["state"]["pos"]), float(state["has_gauss"]), float(state["gauss"])]


def _numpy_state(saved: Any) -> Any:
    if isinstance(saved, dict):
        return saved
    algorithm, words, position, has_gauss, cached = saved
    return algorithm, words.numpy().astype(np.uint32), int(position), int(has_gauss), cached


@contextmanager
def restored_random_state(device: torch.device | None = None) -> Iterator[None]:
    """Undo the block's seeds and draws after it.

    Example:
        >>> with restored_random_state():
        ...     first = torch.rand(2), random.random()
        >>> torch.equal(first[0], torch.rand(2)), first[1] == random.random()
        (True, True)
    """
    before = RandomState.capture(device)
    try:
        yield
    finally:
        before.restore()
