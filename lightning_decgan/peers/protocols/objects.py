"""Serialises Python objects for other workers.

Unpickling can run code, so workers unpickle only if all of them have proved a secret key and belong to one site.
"""

from __future__ import annotations

import functools
import io
import pathlib
import pickle
import warnings
from collections.abc import Callable
from typing import IO, Any, BinaryIO

import numpy as np
import torch

from lightning_decgan.peers.errors import PeerError

_ZIP = b"PK"  # the beginning of what `torch.save` writes


@functools.cache
def warn_of_old_torch() -> None:
    """Warn once if this torch has an unsafe `weights_only`. Call this before `torch.load` reads untrusted data."""
    if torch.__version__ < "2.10":  # `torch.__version__` compares as a version, not as a string
        warnings.warn(
            f"with torch {torch.__version__} a forged checkpoint, or a forged message from another site, can run"
            ' code in spite of weights_only (CVE-2026-24747). Use only what you trust, or: pip install "torch>=2.10"',
            stacklevel=2,
        )


def pack(content: Any) -> np.ndarray:
    """Serialise plain values and tensors to bytes."""
    file = io.BytesIO()
    torch.save(content, file)
    return np.frombuffer(file.getbuffer(), np.uint8)


def unpack(packed: np.ndarray | IO[bytes]) -> Any:
    """Deserialise the result of `pack`. Raises an UnpicklingError for anything but plain values, paths and tensors."""
    file = io.BytesIO(packed.data) if isinstance(packed, np.ndarray) else packed
    # On exit, `safe_globals` removes the types that it was given, even those that the user had allowed before.
    not_yet_allowed = {type(pathlib.Path())}.difference(torch.serialization.get_safe_globals())
    with torch.serialization.safe_globals([*not_yet_allowed]):
        return torch.load(file, map_location="cpu", weights_only=True)


def unpickle(file: IO[bytes], device: torch.device) -> Any:
    """Deserialise the result of `pack` with any objects in it. Call this only if all workers form one site.

    Nobody will move the tensors within such objects, so those that were not on the sender's CPU are put on `device`.
    """

    def place(storage: Any, location: str) -> Any:
        return torch.serialization.default_restore_location(storage, location if location == "cpu" else str(device))

    return torch.load(file, map_location=place, weights_only=False)


class Objects:
    """Serialises any object with pickle while `is_trusted()` is true, and otherwise only what `unpack` can read."""

    def __init__(self, is_trusted: Callable[[], bool]) -> None:
        self._is_trusted = is_trusted
        if not is_trusted():
            warn_of_old_torch()

    def dump(self, content: Any, file: BinaryIO) -> None:
        """Write an object."""
        if self._is_trusted():
            pickle.dump(content, file)
        else:
            torch.save(content, file)

    def load(self, file: BinaryIO) -> Any:
        """Read an object that another worker has written."""
        # The sender may have stopped using pickle already, if it has learnt of another site before this worker.
        is_plain = file.read(len(_ZIP)) == _ZIP
        file.seek(0)
        if self._is_trusted() and not is_plain:
            return pickle.load(file)  # noqa: S301  # from a worker that knows the key
        try:
            return unpack(file)
        except (pickle.UnpicklingError, RuntimeError) as error:
            raise PeerError(
                "a worker has sent an object that needs unpickling, which can run code. A run whose sites have data"
                " of their own takes only plain values and tensors"
            ) from error
