"""Keeps the weights that are zero on all workers, such as pruned ones, at exactly zero in their mean.

The rounding of the mean on a slow line would spoil them, and so would increments that are pending.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.peers.protocols.collectives import Collectives, Share
from lightning_decgan.utils.checksum import checksum


def describe_zeros(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return a checksum of where each of these tensors is zero, for those that have zeros."""
    return {name: checksum(tensor == 0) for name, tensor in tensors.items() if tensor.count_nonzero() < tensor.numel()}


def common_zeros(
    tensors: Mapping[str, Tensor], described: list[dict[str, str]], collectives: Collectives
) -> dict[str, Tensor]:
    """Return where all workers have zeros, given what each has `described`. All must call this."""
    names = [name for name in tensors if all(name in each for each in described)]
    masks = {name: (tensors[name] == 0).cpu() for name in names}
    differing = [name for name in names if len({each[name] for each in described}) > 1]
    if differing:
        own = np.packbits(torch.cat([masks[name].flatten() for name in differing]).numpy())
        shares = collectives.gather("a comparison of zeros", Share(body=torch.from_numpy(own))).values()
        sizes = [masks[name].numel() for name in differing]
        bits = np.unpackbits(np.bitwise_and.reduce([share.body.numpy() for share in shares]), count=sum(sizes))
        for name, part in zip(differing, torch.from_numpy(bits).bool().split(sizes), strict=True):
            masks[name] = part.view(masks[name].shape)
    return masks
