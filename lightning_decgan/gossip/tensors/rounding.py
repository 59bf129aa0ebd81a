"""Rounds a tensor to a few bits a number, for a transfer that happens once.

Each block of 256 numbers has one step size, and each number becomes the nearest multiple of it. Unlike in gossip's
codecs, no later message corrects the error. So nothing is clipped, and zero stays zero: if the tensor is a difference,
a weight that has not changed arrives exactly.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_decgan.gossip.tensors.fragments import BLOCK
from lightning_decgan.utils.casting import convert

_STEP_BYTES = 4


def in_blocks(values: Tensor) -> Tensor:
    """Return a real tensor as float32 of shape (blocks, 256) on the CPU. It is a copy, padded with zeros."""
    flat = convert(values.detach(), "cpu", torch.float32).reshape(-1)
    return pad(flat, (0, -len(flat) % BLOCK)).view(-1, BLOCK)


def rounded_bytes(count: int, bits: int = 8) -> int:
    """Return the size of what `round_blocks` makes of `count` numbers."""
    return math.ceil(count / BLOCK) * (_STEP_BYTES + BLOCK * bits // 8)


def round_blocks(values: Tensor, bits: int = 8) -> Tensor:
    """Return the bytes of a real tensor with 2 to 8 bits a number, as `uint8` on the CPU.

    The error is at most the block's largest magnitude divided by `2^bits - 2`. A number that is not finite makes its
    whole block so. This takes a few times the tensor's memory, so pass a large tensor in slices.

    Example:
        >>> restore_blocks(round_blocks(torch.tensor([7.0, 0.0, -2.2]), bits=4), count=3, bits=4)
        tensor([ 7.,  0., -2.])
    """
    blocks, top = in_blocks(values), 2 ** (bits - 1) - 1
    steps = blocks.abs().amax(1, keepdim=True).div_(top)
    blocks.div_(steps).nan_to_num_(0.0).round_().clamp_(-top, top).add_(top)
    levels = blocks.view(-1).numpy().astype(np.uint8)  # torch takes several times as long
    planes = [levels] if bits == 8 else [np.packbits(levels & (1 << bit)) for bit in range(bits)]
    return torch.from_numpy(np.concatenate([steps.view(-1).numpy().view(np.uint8), *planes]))


def restore_blocks(content: Tensor, count: int, bits: int = 8) -> Tensor:
    """Return the `count` numbers that `round_blocks` has encoded, as flat float32. All machines get the same bits."""
    if len(content) != (size_bytes := rounded_bytes(count, bits)):
        raise ValueError(f"{count} numbers of {bits} bits take {size_bytes} bytes, found {len(content)}")
    steps, levels = np.split(content.numpy(), [math.ceil(count / BLOCK) * _STEP_BYTES])
    if bits != 8:
        planes = np.split(levels, bits)
        levels = np.unpackbits(planes[0])
        for bit in range(1, bits):
            levels |= np.unpackbits(planes[bit]) * np.uint8(1 << bit)
    blocks = torch.from_numpy(levels.astype(np.float32)).view(-1, BLOCK).sub_(2 ** (bits - 1) - 1)
    return blocks.mul_(torch.from_numpy(steps.copy().view(np.float32))[:, None]).view(-1)[:count]
