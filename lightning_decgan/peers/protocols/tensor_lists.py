"""Gathers named lists of tensors in one collective. Their lengths, shapes and dtypes may differ between workers."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.peers.errors import PeerError
from lightning_decgan.peers.protocols.collectives import Collectives, Share
from lightning_decgan.utils.casting import as_bytes

TensorLists = Mapping[str, Sequence[Tensor] | None]
"""Lists of dense tensors by their names. None stands for a list that a worker does not send."""

_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def gather_lists(
    collectives: Collectives, what: str, own: TensorLists, group: Sequence[int] | str = "all"
) -> list[TensorLists]:
    """Return the lists of all workers in rank order: this worker's as they are, and the others' in main memory."""
    outline = {name: None if tensors is None else [*map(_describe, tensors)] for name, tensors in own.items()}
    pieces = [as_bytes(tensor.cpu()) for tensors in own.values() for tensor in tensors or ()]
    body = torch.cat([torch.empty(0, dtype=torch.uint8, device="cpu"), *pieces])
    shares = collectives.gather(what, Share(outline, body), group)
    return [own if worker == collectives.mesh.worker else _unpack(worker, *share) for worker, share in shares.items()]


def _describe(tensor: Tensor) -> list[Any]:
    return [str(tensor.dtype), [*tensor.shape]]


def _unpack(worker: int, outline: Mapping[str, Any], body: Tensor) -> TensorLists:
    forms = [(_DTYPES[dtype], shape) for entries in outline.values() for dtype, shape in entries or ()]
    sizes = [dtype.itemsize * math.prod(shape) for dtype, shape in forms]
    if sum(sizes) != len(body):
        raise PeerError(f"worker {worker} has announced tensors of {sum(sizes)} bytes, and sent {len(body)}")
    tensors = []
    for (dtype, shape), part in zip(forms, body.split(sizes) if sizes else (), strict=True):
        # A copy begins at an address that suits every dtype.
        if len(part):
            tensors.append(part.clone().view(dtype).view(shape))
        else:
            tensors.append(torch.empty(shape, dtype=dtype, device="cpu"))
    remaining = iter(tensors)
    return {name: entries and [next(remaining) for _ in entries] for name, entries in outline.items()}
