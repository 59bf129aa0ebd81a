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
# The levels of one packed byte fill an integer, a byte each. Its product with the number has them in its highest byte.
_WORDS = {1: (torch.int64, 0x0102040810204080), 2: (torch.int32, 0x01041040), 4: (torch.int16, 0x0110)}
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
    if bits == 1:
        levels = torch.from_numpy(errors.numpy() >= 0) if errors.is_cpu else errors >= 0
    else:
        errors.mul_(steps.to(errors.dtype).clamp_(min=_SMALLEST_STEP).reciprocal_()[:, None])
        levels = errors.add_(2 ** (bits - 1)).clamp_(0, 2**bits - 1).to(torch.int16).to(torch.uint8)
    return steps, _pack(levels, bits)


def _pack(levels: Tensor, bits: int) -> Tensor:
    """Pack levels of a byte each into `bits` each, the first one lowest; overwrites `levels`."""
    if bits == 8:
        return levels
    if bits == 1 and levels.is_cpu:
        return torch.from_numpy(np.packbits(levels.numpy(), bitorder="little")).view(-1, BLOCK // 8)
    word, gatherer = _WORDS[bits]
    return levels.view(word).mul_(gatherer).bitwise_right_shift_(8 * (word.itemsize - 1)).to(torch.uint8)


def unpack(levels: Tensor, bits: int, out: Tensor) -> Tensor:
    """Unpack the levels from `quantize` into `out`, float32 of shape (blocks, 256), in units of their steps."""
    if bits > 2:  # a table costs more for each byte than arithmetic does for two numbers
        if bits == 4:  # give each half of a byte a byte of its own
            pairs = levels.to(torch.int16)
            levels = (pairs << 4).bitwise_or_(pairs).bitwise_and_(0x0F0F).view(torch.uint8)
        return _centered(levels, bits, out)
    if levels.is_cpu:
        rows = out.view(-1, 8 // bits).numpy()
        _numbers_by_byte(bits).take(levels.numpy().reshape(-1), axis=0, out=rows, mode="clip")
        return out
    # A GPU is slow to gather short rows, so it gathers one integer for each byte.
    words = _words_by_byte(bits, levels.device).index_select(0, levels.reshape(-1).to(torch.int32))
    return _centered(words.view(torch.uint8).view(out.shape), bits, out)


def _centered(levels: Tensor, bits: int, out: Tensor) -> Tensor:
    """Write levels of a byte each to `out`, as numbers around zero."""
    middle = (2**bits - 1) / 2
    if levels.is_cpu:  # it would first convert the levels to a new tensor
        return out.copy_(levels).sub_(middle)
    return torch.sub(levels, torch.tensor(middle, dtype=out.dtype, device=CPU), out=out)


def _levels_by_byte(bits: int) -> Tensor:
    """Return the levels that are packed in each value of a byte, as `uint8` of shape (256, 8 / bits)."""
    rows = [[(byte >> shift) % 2**bits for shift in range(0, 8, bits)] for byte in range(256)]
    return torch.tensor(rows, dtype=torch.uint8, device=CPU)


@cache
def _numbers_by_byte(bits: int) -> np.ndarray:
    return _levels_by_byte(bits).numpy().astype(np.float32) - np.float32((2**bits - 1) / 2)


@cache
def _words_by_byte(bits: int, device: torch.device) -> Tensor:
    word, _ = _WORDS[bits]
    return move(_levels_by_byte(bits).view(word).view(-1), device)
