"""How precise a gradient is, and how to compute with it in full precision whatever the program has chosen."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor

TF32_SPACING = 2.0**-10
"""The distance from 1 to the next number in TF32, and in float16."""

_LOST_BITS = {torch.finfo(torch.bfloat16).eps: 0xFFFF, TF32_SPACING: 0x1FFF}  # those of a float32, by the spacing


def spacings_of(gradients: Sequence[Tensor]) -> list[float]:
    """Return the distance from 1 to the next number in the half precision that each float32 gradient was rounded to.

    It is 0 if the gradient was not rounded. The dtype does not tell, because autocast converts gradients back to
    float32. The gradients share a device and a dtype, and the host waits once for all of them.

    Example:
        >>> third = torch.tensor([1 / 3])
        >>> spacings_of([third, third.bfloat16().float()])
        [0.0, 0.0078125]
    """
    if not gradients or gradients[0].dtype != torch.float32:
        return [0.0] * len(gradients)
    uses_bits = [(each.view(torch.int32) & bits).any() for each in gradients for bits in _LOST_BITS.values()]
    return [
        next((spacing for spacing, is_used in zip(_LOST_BITS, row, strict=True) if not is_used), 0.0)
        for row in torch.stack(uses_bits).view(len(gradients), -1).tolist()
    ]


def without_autocast(device: torch.device) -> AbstractContextManager[object]:
    """Turn autocast off within the block."""
    is_on = torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type)
    return torch.autocast(device.type, enabled=False) if is_on else nullcontext()


@contextmanager
def without_tf32() -> Iterator[bool]:
    """Multiply float32 matrices in full precision within the block. Yields whether the program had chosen less."""
    # Since torch 2.9 each backend has a setting too, and the common one cannot be read while they contradict it.
    backends = torch.backends.cuda.matmul, getattr(torch.backends.mkldnn, "matmul", None)
    own = {each: each.fp32_precision for each in backends if each is not None and hasattr(each, "fp32_precision")}
    if {*own.values()} <= {"none", "ieee"} and (own or torch.get_float32_matmul_precision() == "highest"):
        yield False
        return
    for backend in own:
        backend.fp32_precision = "ieee"
    common = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("highest")
    try:
        yield True
    finally:
        torch.set_float32_matmul_precision(common)
        for backend, precision in own.items():
            backend.fp32_precision = "none"  # it may only have followed `torch.backends.fp32_precision`
            if backend.fp32_precision != precision:
                backend.fp32_precision = precision
