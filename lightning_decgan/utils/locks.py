"""Locks that let the processes of one machine take turns. The system releases a lock when its process ends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from filelock import FileLock, Timeout


@contextmanager
def try_lock(file: Path) -> Iterator[bool]:
    """Hold a lock within the block and yield True, or yield False at once if another process holds it."""
    is_free = True
    with ExitStack() as stack:
        try:
            stack.enter_context(FileLock(file, timeout=0))
        except Timeout:
            is_free = False
        except (OSError, NotImplementedError):
            pass  # the folder is read-only, or on a file server that has no locks
        yield is_free


@contextmanager
def lock(file: Path, on_wait: Callable[[], None]) -> Iterator[None]:
    """Hold a lock within the block. If another process holds it, call `on_wait` once, and wait for that process."""
    with try_lock(file) as is_free:
        if is_free:
            yield
            return
    on_wait()
    with FileLock(file):
        yield
