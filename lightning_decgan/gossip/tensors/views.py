"""Ways to look at a tensor without copying all of it."""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable

import torch
from torch import Tensor


def as_real(tensor: Tensor) -> Tensor:
    """Return a tensor's numbers without their gradient. A complex number becomes a pair of reals."""
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()


def memory_of(tensor: Tensor) -> Hashable:
    """Return a key that a tensor shares with its entry in a state dict."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def sample(tensor: Tensor, count: int, length: int = 1) -> Tensor:
    """Return about `count` evenly spaced runs of `length` numbers, flat and on the tensor's device.

    Tensors of one size are read at the same places, whatever their memory formats. The result may share the tensor's
    memory, and making it does not wait for a GPU.

    Example:
        >>> sample(torch.arange(12).view(3, 4), count=3)
        tensor([ 0,  5, 10])
    """
    runs = tensor.numel() // length
    # A stride that has a factor in common with the size could meet the same column, or the same corner of each kernel.
    stride = next(each for each in itertools.count(max(runs // count, 1)) if math.gcd(each, runs) == 1)
    return tensor.detach().reshape(-1)[: runs * length].view(runs, length)[::stride].reshape(-1)
