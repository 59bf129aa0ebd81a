"""Files that are written whole or not at all, so that nobody meets half of one, and where others are found."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import socket
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

# The name of a temporary file has its writer's machine and process ID. Earlier releases left these out.
_UNFINISHED = re.compile(r"\.unfinished\.(?:(?P<machine>[0-9a-f]{8})-(?P<pid>[0-9]{1,9})-)?[0-9a-f]{32}")
_ABANDONED_SECONDS = 86_400.0


def cache_folder(kind: str) -> Path:
    """``$DECGAN_CACHE_DIR``, else ``lightning_decgan/KIND`` in ``$XDG_CACHE_HOME`` or ``~/.cache``."""
    folder = os.environ.get("DECGAN_CACHE_DIR")
    return Path(folder or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "lightning_decgan", kind)).expanduser()


def import_from_here() -> None:
    """Let modules of the current folder be imported, after all others: a command looks for them beside itself."""
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())


def flush_to_disk(path: str | os.PathLike[str]) -> None:
    """Wait until a file would outlast a power cut."""
    with open(path, "r+b") as file:  # some file servers flush only what is open for writing
        os.fsync(file.fileno())


def stamp_of(path: str) -> list[int]:
    """Return a file's size and time, which show whether two machines see the same file; empty if there is none."""
    try:
        status = os.stat(os.path.expanduser(path))
    except OSError:
        return []
    return [status.st_size, status.st_mtime_ns]


def remove_unfinished(folder: Path) -> None:
    """Remove the temporary files of `replaced` that killed processes have left in a folder.

    A file from another machine may still be in use, so it stays until it has not changed for a day.
    """
    with suppress(OSError):
        for found in filter(None, map(_UNFINISHED.fullmatch, os.listdir(folder))):
            with suppress(OSError):  # another process may have renamed or removed it
                file = folder / found.string
                is_orphan = found["machine"] == _machine() and not psutil.pid_exists(int(found["pid"]))
                if is_orphan or time.time() - file.stat().st_mtime > _ABANDONED_SECONDS:
                    file.unlink()


_remove_unfinished_once = functools.lru_cache(remove_unfinished)  # a folder may get thousands of pictures


def _machine() -> str:
    """Return a token that is the same for processes that know each other by their IDs, which containers do not."""
    namespace = ""
    with suppress(OSError):
        namespace = os.readlink("/proc/self/ns/pid")
    return hashlib.sha256(repr((socket.gethostname(), namespace)).encode()).hexdigest()[:8]


@contextmanager
def replaced(target: Path, flush: bool = True) -> Iterator[Path]:
    """A temporary file beside this one, whose place it takes at the end of the block."""
    target.parent.mkdir(parents=True, exist_ok=True)
    _remove_unfinished_once(target.parent)
    # torch.save wants a name before the last dot.
    temporary = target.with_name(f".unfinished.{_machine()}-{os.getpid()}-{uuid.uuid4().hex}")
    try:
        yield temporary
        if flush:  # else a power cut could leave an empty file under the new name
            flush_to_disk(temporary)
        os.replace(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)


def write_bytes_atomically(path: str | os.PathLike[str], content: bytes | memoryview) -> Path:
    """Writes a file by way of a temporary one beside it, and makes its folder.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> write_bytes_atomically(folder / "new" / "a.txt", b"whole").read_bytes()
        b'whole'
    """
    target = Path(path)
    if str(target) == "/dev/stdout" or (target.exists() and not target.is_file()):
        print(end="", flush=True)  # behind /dev/stdout may be a file: this comes after what it has
        with target.open("ab") as file:
            file.write(content)
        return target
    target = target.resolve()  # a link stays one
    try:
        with replaced(target) as temporary:
            temporary.write_bytes(content)
    except OSError as error:
        raise type(error)(error.errno, error.strerror, str(target)) from error
    return target


def write_json_atomically(path: str | os.PathLike[str], content: dict[str, Any]) -> Path:
    """Writes a dictionary as indented JSON that every reader understands: NaN and infinity become null.

    Example:
        >>> import tempfile
        >>> path = write_json_atomically(Path(tempfile.mkdtemp()) / "a.json", {"loss": float("nan"), "steps": 3})
        >>> json.loads(path.read_text())
        {'loss': None, 'steps': 3}
    """
    finite = json.loads(json.dumps(content), parse_constant=lambda name: None)
    return write_bytes_atomically(path, f"{json.dumps(finite, indent=2)}\n".encode())
