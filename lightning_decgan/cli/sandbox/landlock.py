"""Linux's Landlock, with which a process gives up the right to write outside some folders, for its children too.

It needs no privileges, and unlike user namespaces it is allowed in Docker and on Ubuntu 24.04.
See https://docs.kernel.org/userspace-api/landlock.html.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  # the numbers of the system calls
_ASK_FOR_VERSION = _PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38

_WRITE_FILE = 1 << 1
_MAKE_AND_REMOVE = sum(1 << bit for bit in range(4, 13))
_MOVE_BETWEEN_FOLDERS = 1 << 13
_TRUNCATE = 1 << 14
MOVES_SINCE, TRUNCATES_SINCE = 2, 3
"""The versions of Landlock that can allow moves between folders (Linux 5.19), and can refuse `truncate` (6.2)."""


def version() -> int:
    """Return this system's version of Landlock, or 0 if it has none."""
    if sys.platform != "linux":
        return 0
    try:
        return _call(_CREATE_RULESET, None, 0, _ASK_FOR_VERSION)
    except OSError:
        return 0


def write_only_in(paths: Iterable[str]) -> None:
    """Let this process and all that it starts change nothing but these files and folders. That cannot be undone."""
    of_files = _WRITE_FILE
    of_folders = _MAKE_AND_REMOVE
    if version() >= TRUNCATES_SINCE:
        of_files |= _TRUNCATE
    if version() >= MOVES_SINCE:
        of_folders |= _MOVE_BETWEEN_FOLDERS
    handled = struct.pack("=Q", of_files | of_folders)
    ruleset = _call(_CREATE_RULESET, handled, len(handled), 0)
    for path in filter(os.path.exists, paths):
        rights = of_files | of_folders if os.path.isdir(path) else of_files
        descriptor = os.open(path, os.O_PATH)
        _call(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
        os.close(descriptor)
    set_process_option(_PR_SET_NO_NEW_PRIVS, 1)
    _call(_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def set_process_option(option: int, value: int) -> None:
    """Call Linux's `prctl`."""
    _checked(ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, (option, value, 0, 0, 0))))


def _call(*arguments: int | bytes | None) -> int:
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    return _checked(ctypes.CDLL(None, use_errno=True).syscall(*words))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
