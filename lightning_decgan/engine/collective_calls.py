"""The collectives that a Lightning strategy offers to programs: `broadcast` of an object, and `reduce`."""

from __future__ import annotations

import io
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.engine.connection import Connection
from lightning_decgan.peers.backend import reduction
from lightning_decgan.peers.protocols.collectives import Share
from lightning_decgan.peers.protocols.objects import Objects


def broadcast(connection: Connection, own: Any, source: int) -> Any:
    """Return the object of the worker with rank `source`.

    Every worker sends its own object, so that if the source is lost meanwhile, the next worker's object is used.
    """
    objects = Objects(connection.collectives.may_unpickle)
    file = io.BytesIO()
    is_source = connection.world.rank == source
    with nullcontext() if is_source else suppress(Exception):  # as under DDP, only the source's object must be sendable
        objects.dump(own, file)
    share = Share(body=torch.from_numpy(np.frombuffer(file.getbuffer(), np.uint8)))
    shares = [*connection.collectives.gather(f"broadcast from rank {source}", share).values()]
    # If unpickling is not allowed, the source loads its own object too, so that it gets the same error as the others.
    if is_source and connection.collectives.may_unpickle():
        return own
    source_share = shares[min(source, len(shares) - 1)]
    received = objects.load(io.BytesIO(source_share.body.numpy().data))
    return own if is_source else received


def reduce(connection: Connection, tensor: Tensor, operation: Any) -> None:
    """Reduce a tensor in place across the workers, without autograd recording it.

    The exception is the division of a mean on the CPU. With gloo, Lightning divides after the reduction and autograd
    records that, so the same is done here.
    """
    name, combine = reduction(operation)
    reduced = connection.collectives.reduce(f"all_reduce({name})", tensor, combine)
    if name == "AVG" and isinstance(operation, str) and tensor.is_cpu and tensor.grad_fn is not None:
        tensor.div_(connection.world.size)
    tensor.data.copy_(reduced)


def combine_values(values: Sequence[float] | Tensor, operation: Any) -> Tensor:
    """Reduce numbers that were gathered from the workers, in float64."""
    _, combine = reduction(operation)
    return combine(torch.as_tensor(values, dtype=torch.float64, device="cpu"))
