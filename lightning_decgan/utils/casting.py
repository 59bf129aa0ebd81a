"""Moves a tensor to a device and changes its dtype, in a way that is safe on every device."""

from __future__ import annotations

import torch
from torch import Tensor


def convert(tensor: Tensor, device: torch.device | str, dtype: torch.dtype, copy: bool = False) -> Tensor:
    """Return `tensor.to(device, dtype, copy=copy)`. Use this wherever the target may be the CPU.

    From Apple's GPU, a copy to the CPU that also changes the dtype can overwrite its source (pytorch#189563) or write
    nothing (pytorch#197715). So the tensor is first moved, and then cast on the CPU, which supports every dtype.

    Example:
        >>> convert(torch.ones(2), "cpu", torch.float64)
        tensor([1., 1.], dtype=torch.float64)
    """
    if torch.device(device).type == "cpu" and not tensor.is_cpu:
        return tensor.cpu().to(dtype)
    return tensor.to(device, dtype, copy=copy)
