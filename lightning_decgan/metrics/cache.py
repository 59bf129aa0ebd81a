"""Tensors that take long to make, kept in the user's cache folder: feature networks and features of real images."""

from __future__ import annotations

import hashlib
import io
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_decgan.utils.casting import as_bytes
from lightning_decgan.utils.files import cache_folder, write_bytes_atomically

type Tensors = dict[str, Tensor]


def digest(*parts: object) -> str:
    """SHA-256 of plain values and of dictionaries of tensors.

    Example:
        >>> digest("a", {"weight": torch.zeros(2)}) == digest("a", {"weight": torch.zeros(2, 1)})
        False
    """
    found = hashlib.sha256()
    for part in parts:
        if isinstance(part, Mapping):
            for name, tensor in part.items():
                found.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}".encode())
                found.update(as_bytes(tensor.cpu()).numpy().data)
        else:
            found.update(repr(part).encode())
    return found.hexdigest()


def network_digest(network: nn.Module) -> str:
    """SHA-256 of a feature network's name, class and weights."""
    return digest(type(network).__qualname__, getattr(network, "name", None), network.state_dict())


def cached(
    name: str,
    make: Callable[[], Tensors],
    cache_dir: str | Path | None = None,
    is_valid: Callable[[Tensors], bool] = lambda tensors: True,
) -> Tensors:
    """Return what ``make`` returned the first time, read from a file whose name has a digest of all that it depends on.

    The file is a plain ``.npz``: nothing in it is unpickled, and its checksums tell damaged bytes.
    """
    path = Path(cache_folder("features") if cache_dir is None else cache_dir, f"{name}.npz").expanduser()
    try:
        with np.load(path, allow_pickle=False) as file:
            found = {key: torch.from_numpy(file[key]) for key in file.files}
        if is_valid(found):
            return found
        warnings.warn(f"{path} is outdated; computing it again", stacklevel=3)
    except (FileNotFoundError, NotADirectoryError):
        pass
    except Exception as error:  # damaged files raise anything
        warnings.warn(f"{path} cannot be read ({error}); computing it again", stacklevel=3)
    tensors = make()
    content = io.BytesIO()
    arrays: Any = {key: tensor.cpu().numpy() for key, tensor in tensors.items()}
    np.savez(content, **arrays)
    try:
        write_bytes_atomically(path, content.getbuffer())
    except OSError as error:
        warnings.warn(f"{path} cannot be written ({error}); it will be computed again next time", stacklevel=3)
    return tensors
