"""Changes a tensor's device or dtype, or views it as bytes, in ways that are safe for every device and layout."""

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


def flattened(tensor: Tensor) -> Tensor:
    """Return a tensor's numbers in a row that can be viewed as another dtype. It may share the tensor's memory.

    `contiguous` is not enough: it leaves any stride to a dimension with at most one element.

    Example:
        >>> column = torch.ones(1, 2)[:, 1]
        >>> column.contiguous().stride(), flattened(column).stride()
        ((2,), (1,))
    """
    return tensor.detach().resolve_conj().resolve_neg().contiguous().as_strided((tensor.numel(),), (1,))


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor's numbers in their order, whatever its strides. They may share its memory."""
    return flattened(tensor).view(torch.uint8)
