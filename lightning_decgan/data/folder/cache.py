"""What has been read of a folder is kept in the user's cache folder: facts about each file, and small pictures."""

from __future__ import annotations

import hashlib
import io
import os
import sys
import warnings
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import numpy as np
import PIL

from lightning_decgan.utils.files import cache_folder, replaced
from lightning_decgan.utils.locks import lock

MOST_PREPARED_BYTES = 2**30
"""Of pixels that are kept: 87,000 colour images of 64 x 64. Of more images each is read whenever it is needed."""

VERSION = f"1-{PIL.__version__}"
"""Of what is kept. Raise the first number when a file would be read differently."""


def place_for(root: Path) -> Path:
    """The folder for all that is kept of this folder or archive."""
    return cache_folder("images") / f"{root.name[:40]}-{hashlib.sha256(os.fsencode(root)).hexdigest()[:16]}"


class Cache:
    """The files for one folder and one size of images. They hold plain numbers; a damaged one counts as missing."""

    def __init__(self, root: Path, image_size: int, channels: int) -> None:
        self._folder, self._shape = place_for(root), (channels, image_size, image_size)
        self._facts = self._folder / f"facts-{image_size}-{VERSION}.npy"
        self._pixels = self._folder / f"pixels-{image_size}-{channels}"

    def has_room(self, images: int) -> bool:
        """Whether so many pictures are kept."""
        return images * int(np.prod(self._shape)) <= MOST_PREPARED_BYTES

    def turn(self) -> AbstractContextManager[None]:
        """Let one process read the folder while the others of this machine wait for its result."""
        with suppress(OSError):  # without a cache, each process reads for itself
            self._folder.mkdir(0o700, parents=True, exist_ok=True)  # others may not be allowed to see the images
        waiting = "waiting for another process that reads the same images"
        return lock(self._folder / ".reading", on_wait=lambda: print(waiting, file=sys.stderr))

    def facts(self, dtype: np.dtype) -> np.ndarray:
        """The rows that were saved, or none."""
        with suppress(Exception):  # there are none yet, or they are damaged
            found = np.load(self._facts, mmap_mode="r", allow_pickle=False)
            if found.dtype == dtype and found.ndim == 1:
                return found
        return np.zeros(0, dtype)

    def save_facts(self, facts: np.ndarray) -> None:
        """Keep a row for each file."""
        content = io.BytesIO()
        np.save(content, facts)
        self._write(self._facts, [content.getvalue()])

    def pixels(self, images: int, digest: bytes) -> np.ndarray | None:
        """The pictures ``(n, c, h, w)``, in memory that all processes share; None unless they end with this digest."""
        with suppress(OSError, ValueError):
            content = np.memmap(self._pixels, np.uint8, "c")
            if content[-len(digest) :].tobytes() == digest:
                return np.asarray(content[: -len(digest)]).reshape(images, *self._shape)
        return None

    def save_pixels(self, pieces: Iterable[bytes]) -> None:
        """Keep pictures as they come, and after them a digest of all that they depend on."""
        self._write(self._pixels, pieces)

    def _write(self, path: Path, pieces: Iterable[bytes]) -> None:
        try:
            self._folder.mkdir(0o700, parents=True, exist_ok=True)
            with replaced(path) as temporary, temporary.open("wb") as file:
                file.writelines(pieces)
        except OSError as error:
            warnings.warn(
                f"{self._folder} cannot be written ({error.strerror}): each worker reads the images anew, at every"
                " start, until DECGAN_CACHE_DIR names a folder for them",
                stacklevel=2,
            )
