"""Rounds a tensor to a few bits a number, for a transfer that happens once.

Each block of 256 numbers has one step size, and each number becomes the nearest multiple of it. Unlike in gossip's
codecs, no later message corrects the error. So nothing is clipped, and zero stays zero: if the tensor is a difference,
a weight that has not changed arrives exactly.

Most multiples are small, so they are sent in a Huffman code. The bytes are one deflate stream with these sections:

    the step of each block, as bfloat16
    the byte `lower` of each multiple
    the byte `upper` of each multiple, unless all are zero

Both bytes are signed, and a multiple is `lower + 256 * upper`.
"""

from __future__ import annotations

import math
import zlib

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_decgan.gossip.tensors.fragments import BLOCK
from lightning_decgan.utils.casting import convert

LEVELS_OF_A_BYTE, MOST_LEVELS = 126, 32_000
"""The largest `levels` for which every multiple fits into one byte, and into two bytes."""

_STEP_BYTES = 2
_LEAST_STEP = torch.finfo(torch.float32).tiny  # some machines treat smaller numbers as zero


def round_blocks(values: Tensor, levels: float, most_step: float = math.inf) -> Tensor:
    """Return the bytes of a real tensor, as `uint8` on the CPU. The error is at most half a step.

    A number that is not finite makes its whole block so. This takes a few times the tensor's memory, so pass a large
    tensor in slices.

    Args:
        values: the tensor, of any shape and on any device.
        levels: how many steps lie between zero and the largest magnitude of a block, from 1 to `MOST_LEVELS`.
        most_step: a block whose step would be clearly larger gets more levels, up to `LEVELS_OF_A_BYTE`.

    Example:
        >>> restore_blocks(round_blocks(torch.tensor([7.0, 0.0, -2.2]), levels=7), count=3)
        tensor([ 7.,  0., -2.])
    """
    flat = convert(values.detach(), "cpu", torch.float32).reshape(-1)
    blocks = pad(flat, (0, -len(flat) % BLOCK)).view(-1, BLOCK)
    peaks = blocks.abs().amax(1, keepdim=True)
    # Whole counts put a block's largest magnitude on a level, so a block of equal numbers keeps its value.
    counts = (peaks / most_step).round_().clamp_(max=LEVELS_OF_A_BYTE).clamp_(min=levels)
    steps = (peaks / counts).clamp_(min=_LEAST_STEP)
    short_steps = (steps.numpy().view(np.uint32) >> 16).astype("<u2")
    rounded = (blocks / _widened(short_steps)).nan_to_num_(0.0).round_().view(-1)[: len(flat)]
    multiples = rounded.numpy().astype(np.int16)  # torch takes several times as long
    lower = multiples.astype(np.int8)
    upper = ((multiples - lower) >> 8).astype(np.int8)
    deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS, strategy=zlib.Z_RLE)  # the only repeats are runs of zeros
    content = bytearray()
    for section in (short_steps, lower, upper) if upper.any() else (short_steps, lower):
        content += deflater.compress(section.data) + deflater.flush(zlib.Z_BLOCK)  # each gets a code of its own
    return torch.from_numpy(np.frombuffer(content + deflater.flush(), np.uint8))


def restore_blocks(content: Tensor, count: int) -> Tensor:
    """Return the `count` numbers that `round_blocks` has encoded, as flat float32. All machines get the same bits."""
    step_bytes = _STEP_BYTES * math.ceil(count / BLOCK)
    sizes, inflater = (step_bytes + count, step_bytes + 2 * count), zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        sections = np.frombuffer(inflater.decompress(content.numpy().data, max(sizes) + 1), np.int8)
    except zlib.error as error:
        raise ValueError(f"the bytes of {count} rounded numbers are damaged: {error}") from error
    if len(sections) not in sizes or not inflater.eof:
        raise ValueError(f"{count} rounded numbers unpack to {sizes[0]} or {sizes[1]} bytes, found {len(sections)}")
    short_steps, lower, upper = np.split(sections, [step_bytes, step_bytes + count])
    multiples = torch.from_numpy((lower + (upper.astype(np.int16) << 8) if len(upper) else lower).astype(np.float32))
    blocks = pad(multiples, (0, -count % BLOCK)).view(-1, BLOCK)
    return blocks.mul_(_widened(short_steps.view("<u2"))).view(-1)[:count]


def expected_bytes(count: int, levels: float) -> int:
    """Return about how long `round_blocks` makes `count` normally distributed numbers. All blocks count alike."""
    bits = math.log2(0.8 + 1.4 * levels)  # their entropy, as the largest of 256 is about three standard deviations
    return math.ceil(count / BLOCK) * (_STEP_BYTES + round(BLOCK * bits / 8))


def _widened(short_steps: np.ndarray) -> Tensor:
    """Return a column of float32, given the upper 16 bits of each number."""
    return torch.from_numpy((short_steps.astype(np.uint32) << 16).view(np.float32)).view(-1, 1)
