"""Decides whether freed memory stays with the process, for the next step, or goes back to the system."""

from __future__ import annotations

import ctypes
import functools
import sys

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h
_THRESHOLDS_BYTES = (2**30, 2**25)
"""Freed blocks smaller than this stay with the process. 1 GiB is far above any tensor of a step on a CPU; older
versions of glibc take 32 MiB."""


@functools.cache
def keep_freed_memory() -> bool:
    """Ask the C library not to give freed memory back to the kernel; for this process, from now on.

    glibc unmaps large blocks when they are freed, so that the kernel has to find and clear every page of a step's
    activations anew in the next step. The process then holds the most that it ever used.

    Returns:
        Whether it was done: with glibc on Linux; elsewhere nothing is changed.

    Example:
        >>> keep_freed_memory() in (True, False)
        True

    Source: mallopt(3), M_MMAP_THRESHOLD and M_TRIM_THRESHOLD.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if sys.platform.startswith("linux") else None
    if mallopt is None:  # another C library, such as musl
        return False
    kept = any(mallopt(_M_MMAP_THRESHOLD, size) == 1 for size in _THRESHOLDS_BYTES)
    return mallopt(_M_TRIM_THRESHOLD, max(_THRESHOLDS_BYTES)) == 1 and kept


def release_freed_memory() -> None:
    """Give the memory that is free now back to the kernel; with glibc on Linux, and elsewhere do nothing.

    glibc often cannot reuse the gaps between tensors, nor what another thread has freed. After work that needed a
    model's worth of memory only once, the process would hold that much more for good.

    Source: malloc_trim(3).
    """
    if sys.platform.startswith("linux") and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))
