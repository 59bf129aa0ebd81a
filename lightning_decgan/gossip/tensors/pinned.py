"""Buffers in main memory that a GPU can read and write in the background.

torch's pinned memory does not suit buffers of a model's size. It is rounded up to a power of two, so 280 MB take
537 MB. It stays pinned when it is freed. And freeing it calls CUDA, which aborts a forked DataLoader process whose
garbage collector finds it. So these buffers are ordinary memory, which is registered with CUDA until the training ends.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import numpy as np
import torch
from torch import Tensor

_FOR_ALL_DEVICES = 1  # cudaHostRegisterPortable


class HostMemory:
    """Makes the buffers in main memory for the tensors of one device."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._should_pin = device, device.type == "cuda"
        self._unpins: list[Callable[[], object]] = []

    def zeros(self, size_bytes: int) -> Tensor:
        """Return `uint8` zeros. For CUDA they are pinned until they are freed or `unpin` is called."""
        if not self._should_pin or not size_bytes:
            return torch.zeros(size_bytes, dtype=torch.uint8, device="cpu")
        pages = mmap.mmap(-1, size_bytes)  # a shared mapping, whose pages a fork neither copies nor moves
        array = np.frombuffer(pages, np.uint8)
        self._unpins.append(_register(array, self._device, partial(torch.cuda.synchronize, self._device)))
        return torch.from_numpy(array)

    def pin(self, array: np.ndarray) -> Callable[[], object]:
        """Pin an array that covers a whole `mmap`, and return the function that unpins it when no copy is under way."""
        if not self._should_pin:
            return lambda: None
        # Waiting for the whole device would break a CUDA graph that another thread is capturing.
        return _register(array, self._device, wait=lambda: None)

    def unpin(self) -> None:
        """Turn all buffers into ordinary memory, and pin no more. They keep their values."""
        self._should_pin = False
        while self._unpins:
            self._unpins.pop()()


def _register(array: np.ndarray, device: torch.device, wait: Callable[[], None]) -> Callable[[], object]:
    """Pin an array until it is freed or the returned function is called. `wait` is called before it is unpinned."""
    if int(torch.cuda.cudart().cudaHostRegister(array.ctypes.data, array.nbytes, _FOR_ALL_DEVICES)):
        # The system refuses. Copies still work, though not in the background.
        with suppress(RuntimeError):  # CUDA reports its last error once more, at this thread's next kernel
            torch.ones(1, device=device)
        return lambda: None
    unpin = weakref.finalize(array, _unregister, array.base, array.ctypes.data, wait, os.getpid())
    unpin.atexit = False
    return unpin


def _unregister(pages: object, address: int, wait: Callable[[], None], pid: int) -> None:
    """Unpin memory, unless this is a forked process. The reference to `pages` keeps it mapped until then."""
    if os.getpid() == pid:
        with suppress(RuntimeError):  # a GPU that has failed must not hide the error that has ended the training
            wait()
            torch.cuda.cudart().cudaHostUnregister(address)
