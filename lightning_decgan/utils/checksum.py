"""The checksum by which workers compare tensors, with each other and with earlier values. It is never stored."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping
from functools import cache

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.utils.casting import flattened

_ROW = 1024
_WORDS_AT_A_TIME = 1024 * _ROW  # limits the temporary memory on a GPU
_SMALL_BYTES = 1 << 16
_FACTORS = np.frombuffer(hashlib.shake_128(b"checksum").digest(8 * _ROW), "<i8") | 1


def checksum(tensor: Tensor) -> str:
    """Return a checksum of all of a tensor's bits and their order, which is the same on every machine and device.

    The bits are read as rows of integers. Each column has a random factor, and the rows' weighted sums modulo 2^64 are
    hashed. So a large frozen network need not leave its GPU. The checksum detects accidents, but not forgery.

    Example:
        >>> checksum(torch.tensor([1, 2])) == checksum(torch.tensor([2, 1]))
        False
    """
    flat = flattened(tensor)
    # Words have at most 32 bits, so that a change of their highest bit still changes 32 bits of the product.
    words = flat.view({1: torch.int8, 2: torch.int16}.get(flat.itemsize, torch.int32))
    in_rows = len(words) - len(words) % _ROW
    tables = [piece.view(-1, _ROW) for piece in words[:in_rows].split(_WORDS_AT_A_TIME)] + [words[in_rows:][None]]
    sums = [_sum_rows(table) for table in tables if table.numel()]
    content = torch.cat(sums).cpu().numpy().tobytes() if sums else b""
    return hashlib.sha256(len(words).to_bytes(8) + content).hexdigest()[:16]


def checksums(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the `checksum` of each tensor. A GPU's small tensors are copied to the host together, with one wait."""
    small = defaultdict[tuple[torch.device, torch.dtype], dict[str, Tensor]](dict)
    for name, tensor in tensors.items():
        if not tensor.is_cpu and tensor.nbytes <= _SMALL_BYTES:
            small[tensor.device, tensor.dtype][name] = flattened(tensor)
    on_host: dict[str, Tensor] = {}
    for alike in small.values():
        parts = torch.cat([*alike.values()]).cpu().split([len(flat) for flat in alike.values()])
        on_host.update(zip(alike, parts, strict=True))
    return {name: checksum(on_host.get(name, tensor)) for name, tensor in tensors.items()}


def _sum_rows(table: Tensor) -> Tensor:
    columns = table.shape[1]
    if table.is_cpu:  # torch would first copy all words to int64
        return torch.from_numpy(np.einsum("ij,j->i", table.numpy(), _FACTORS[:columns]))
    return table.long().mul_(_factors_on(table.device)[:columns]).sum(1)


@cache
def _factors_on(device: torch.device) -> Tensor:
    return torch.from_numpy(_FACTORS).to(device)
