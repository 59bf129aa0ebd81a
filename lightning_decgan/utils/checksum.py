"""The checksum by which workers compare tensors, with each other and with earlier values. It is never stored."""

from __future__ import annotations

import hashlib
from functools import cache

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.utils.casting import flattened

_ROW = 1024
_WORDS_AT_A_TIME = 1024 * _ROW  # limits the temporary memory on a GPU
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


def _sum_rows(table: Tensor) -> Tensor:
    columns = table.shape[1]
    if table.is_cpu:  # torch would first copy all words to int64
        return torch.from_numpy(np.einsum("ij,j->i", table.numpy(), _FACTORS[:columns]))
    return table.long().mul_(_factors_on(table.device)[:columns]).sum(1)


@cache
def _factors_on(device: torch.device) -> Tensor:
    return torch.from_numpy(_FACTORS).to(device)
