"""Quantizes blocks of numbers to 1, 2, 4 or 8 bits, on any device. On the CPU, NumPy packs bits faster than torch.

Each block has one step size, and each of its numbers is rounded to the nearest of 2^bits levels that lie one step apart
around zero. With one bit the level is the number's sign.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import CPU, move
from lightning_decgan.gossip.tensors.fragments import BLOCK

BITS = (1, 2, 4, 8)

# The step size as a multiple of the block's root mean square. It minimizes the squared error for normally distributed
# numbers (Max, "Quantizing for minimum distortion", 1960). With more bits the levels span the block's largest number.
_STEPS = {1: 1.6, 2: 1.0}
_GATHER_PAIRS = np.uint32(0x01041040)  # a product with it has the lowest two bits of four bytes in its highest byte
_SMALLEST_STEP = 1e-30  # so that 1 / step is finite for a block of zeros


def quantize(errors: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return each block's step as bfloat16, and its packed levels as `uint8` (blocks, 32 * bits); overwrites `errors`.

    Example:
        >>> steps, levels = quantize(torch.tensor([1.0, -7.0]).repeat(1, 128), bits=1)
        >>> steps.item(), unpack(levels, bits=1, out=torch.empty(1, 256))[0, :4]
        (8.0, tensor([ 0.5000, -0.5000,  0.5000, -0.5000]))
    """
    if bits in _STEPS:
        steps = torch.linalg.vector_norm(errors, dim=1).mul_(_STEPS[bits] / BLOCK**0.5).to(torch.bfloat16)
    else:
        steps = errors.abs().amax(1).div_(2 ** (bits - 1)).to(torch.bfloat16)
    if bits == 1 and errors.is_cpu:
        return steps, torch.from_numpy(np.packbits(errors.numpy() >= 0, bitorder="little")).view(-1, BLOCK // 8)
    errors.mul_(steps.to(errors.dtype).clamp_(min=_SMALLEST_STEP).reciprocal_()[:, None])
    levels = errors.add_(2 ** (bits - 1)).clamp_(0, 2**bits - 1).to(torch.int16).to(torch.uint8)
    if bits == 2 and errors.is_cpu:
        fours = levels.numpy().view(np.uint32)
        return steps, torch.from_numpy((fours * _GATHER_PAIRS >> 24).astype(np.uint8))
    while bits < 8:  # pack two adjacent levels into one value of twice the bits
        pairs = levels.view(torch.int16)
        levels = (pairs >> (8 - bits)).bitwise_or_(pairs).to(torch.uint8)
        bits *= 2
    return steps, levels


def unpack(levels: Tensor, bits: int, out: Tensor) -> Tensor:
    """Unpack the levels from `quantize` into `out`, float32 of shape (blocks, 256), in units of their steps."""
    if bits > 2:  # a table costs more for each byte than arithmetic does for two numbers
        unpacked = levels.to(torch.int16)
        if bits != 8:  # give each half of a byte a byte of its own
            unpacked = (unpacked << 4).bitwise_or_(unpacked).bitwise_and_(0x0F0F).view(torch.uint8)
        return out.copy_(unpacked).sub_((2**bits - 1) / 2)
    table, rows = _table(bits, levels.device), out.view(-1, 8 // bits)
    if levels.is_cpu:
        table.numpy().take(levels.numpy().reshape(-1), axis=0, out=rows.numpy(), mode="clip")
    else:
        torch.index_select(table, 0, levels.view(-1).to(torch.int32), out=rows)
    return out


@cache
def _table(bits: int, device: torch.device) -> Tensor:
    """Return a lookup table from each byte value to the levels that are packed in it."""
    rows = [[(byte >> shift) % 2**bits - (2**bits - 1) / 2 for shift in range(0, 8, bits)] for byte in range(256)]
    return move(torch.tensor(rows, dtype=torch.float32, device=CPU), device)
