"""Runs a function in a forked process, so that nothing of what it does reaches the program.

The fork keeps its changes of globals, closures, classes and random numbers to itself. What a fork shares with its
parent is cut off first: open files and sockets lead nowhere, files that it opens for writing are the null device, and
shared memory is read-only. Python's other ways to change the system raise a PermissionError.

This guards against side effects, and not against malice: a C extension can still open a file by itself.
"""

from __future__ import annotations

import builtins
import ctypes
import faulthandler
import gc
import io
import mmap
import os
import pickle
import signal
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch

from lightning_decgan.compat.patches import patch

_LIMIT_SECONDS = 60  # a fork hangs if it needs a lock that another thread has held at that moment
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_REFUSED_EVENTS = (  # the beginnings of the names of Python's audit events
    *("os.chmod", "os.chown", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink"),
    *("os.truncate", "os.utime", "os.exec", "os.fork", "os.kill", "os.posix_spawn", "os.system"),
    *("socket.", "sqlite3.connect", "subprocess.", "syslog."),
)


def run_isolated[Result](function: Callable[[], Result]) -> Result:
    """Return the result of `function`, which must be picklable and must not need a GPU.

    Raises:
        ChildProcessError: this system cannot fork, or the function has raised an error, crashed or taken too long.
    """
    if not hasattr(os, "fork"):
        raise ChildProcessError("this system cannot fork a process for the trial")
    reader, writer = os.pipe()
    with open(reader, "rb") as answers:
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about other threads
                child = os.fork()
            if child == 0:
                _answer(function, writer)
        except OSError as error:
            raise ChildProcessError(f"no process could be forked for the trial: {error}") from error
        finally:
            os.close(writer)
        try:
            return pickle.load(answers)  # noqa: S301  # it comes from our own fork
        except (EOFError, pickle.UnpicklingError):
            raise ChildProcessError("the trial has crashed, written to shared memory or taken too long") from None
        finally:
            with suppress(ChildProcessError):  # the program may ignore SIGCHLD
                os.waitpid(child, 0)


def _answer(function: Callable[[], Any], writer: int) -> NoReturn:
    """Write the function's result to the pipe, and end this fork without any of the program's clean-up."""
    try:
        _cut_off(writer)
        with open(writer, "wb") as answers:
            pickle.dump(function(), answers)
    finally:
        os._exit(0)


def _cut_off(kept_descriptor: int) -> None:
    """Separate this fork from all that it shares with the program."""
    import resource  # Windows lacks it

    for number in signal.valid_signals():
        if number == signal.SIGALRM or callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.alarm(_LIMIT_SECONDS)
    faulthandler.disable()
    gc.disable()  # the program's garbage may have finalizers
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.dont_write_bytecode = True
    torch.set_num_threads(1)  # the parent's pool of threads does not exist here
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in {*map(int, os.listdir("/dev/fd"))} - {kept_descriptor, null}:
        os.dup2(null, descriptor)
    _protect_shared_memory()
    builtins.open = io.open = partial(_open_without_writing, io.open)
    patch(torch, save=lambda *_, **__: None)  # it opens its file in C++
    sys.addaudithook(_refuse_changes)


def _protect_shared_memory() -> None:
    """Make shared memory read-only, where the system lists it. A write then ends this process."""
    maps = Path("/proc/self/maps")
    if not maps.exists():
        return
    protect = ctypes.CDLL(None).mprotect
    for addresses, permissions, *_ in map(bytes.split, maps.read_bytes().splitlines()):
        if permissions == b"rw-s":
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            protect(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.PROT_READ)


def _open_without_writing(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if isinstance(file, int) or {*mode}.isdisjoint("wax+"):
        return original(file, mode, *args, **kwargs)
    return original(os.devnull, mode.replace("x", "w"), *args, **kwargs)


def _refuse_changes(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        file, _, flags = arguments
        if flags & _WRITING_FLAGS and file != os.devnull and not isinstance(file, int):
            raise PermissionError(f"a trial may not write to {file}")
    elif event.startswith(_REFUSED_EVENTS):
        raise PermissionError(f"a trial may not call {event}")
