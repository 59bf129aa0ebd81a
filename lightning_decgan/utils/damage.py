"""Finds out whether a file of `torch.save` is whole. `torch.load` ignores the checksums that such a file has."""

from __future__ import annotations

import os
import zipfile
import zlib
from typing import IO

DAMAGED = "is damaged, cut short or no checkpoint"
"""What messages say of such a file."""

_BEGINNING = b"PK\x03\x04"
_BEGINNING_BEFORE_ZIP = b"\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19"  # the magic number of torch's first format, pickled


def is_damaged(content: IO[bytes], may_be_other_format: bool = False) -> bool:
    """Whether an open file is cut short, fails a checksum, or was not written by `torch.save`.

    With `may_be_other_format`, only a file that is empty or begins like torch's can count as damaged.

    Example:
        >>> import io, torch
        >>> torch.save(torch.ones(3), file := io.BytesIO())
        >>> is_damaged(io.BytesIO(file.getvalue())), is_damaged(io.BytesIO(file.getvalue()[:-1]))
        (False, True)
    """
    beginning = content.read(32)
    if beginning and not beginning.startswith(_BEGINNING):
        return not may_be_other_format and _BEGINNING_BEFORE_ZIP not in beginning
    try:
        with zipfile.ZipFile(content) as archive:
            entries = archive.infolist()
            # After `torch.serialization.set_crc32_options(False)`, all checksums are zero.
            return any(entry.CRC for entry in entries) and archive.testzip() is not None
    except RuntimeError:  # the archive needs a password, which a plugin may have
        return not may_be_other_format
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError):
        return True


def is_damaged_file(path: str | os.PathLike[str]) -> bool:
    """Whether a local file is damaged. A missing or unreadable one is not: loading it says what is wrong."""
    if not os.path.isfile(file := os.path.expanduser(path)) or not os.access(file, os.R_OK):
        return False
    with open(file, "rb") as content:
        return is_damaged(content)
