"""Makes a copy of the training state small, and restores it at the joining worker.

A large tensor is sent as it is, or a short description takes its place:

    known       the joining worker has a tensor with the same bytes
    own         the worker was only briefly away. It keeps its own weight, which gossip will replace
    difference  the difference from an initial weight, in about 6 bits a number. The error is at most 1.6 % of the
                largest difference in a block of 256 numbers, so it is small in a fine-tuning too. It does not last:
                gossip replaces a weight, and the next mean a moving average
    zeros       Adam's first moment, which some ten steps rebuild
    factors     Adam's second moment, as a factor for its column times one of two for its row, in 1 bit a number
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.joining.roles import Role, is_large
from lightning_decgan.gossip.tensors.fragments import BLOCK
from lightning_decgan.gossip.tensors.rounding import restore_blocks, round_blocks
from lightning_decgan.gossip.tensors.views import memory_of
from lightning_decgan.utils.checksum import checksum

Form = Literal["exact", "small", "without weights"]

PACKED = "<packed tensor>"
"""The only key of a dictionary that stands for a tensor. Its value is a list: the kind, and then the details."""

_DIFFERENCE_LEVELS = 31
_SLICE_NUMBERS = 1 << 18  # numbers that are rounded at a time


@dataclass(eq=False)
class Part:
    """A large tensor of a copy. `known_as` is its fingerprint if the joining worker has it."""

    tensor: Tensor
    role: Role
    known_as: str = ""


def fingerprint(tensor: Tensor) -> str:
    """Return a text that only tensors of the same type, shape and bytes share."""
    return f"{outline(tensor)}:{checksum(tensor)}"


def outline(tensor: Tensor) -> str:
    """Return the beginning of a fingerprint, which takes no time and tells most tensors apart."""
    return f"{tensor.dtype}{[*tensor.shape]}{checksum(tensor.detach().reshape(-1)[:BLOCK])}"


def split(state: Any, roles: Mapping[Hashable, Role], to_cpu: bool) -> tuple[Any, list[Part]]:
    """Return a state in new containers with a `Part` for each large tensor, and those parts. Tied tensors share one."""
    parts: dict[Hashable, Part] = {}

    def replace(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        tensor = value.cpu() if to_cpu else value
        if type(value) is not Tensor or value.requires_grad or not is_large(value):
            return tensor
        return parts.setdefault(memory_of(value), Part(tensor, roles.get(memory_of(value), Role())))

    return _replaced(state, replace, {}), [*parts.values()]


def pack(state: Any, form: Form, origin: Mapping[str, Tensor]) -> Any:
    """Return the state from `split` as plain values and tensors. Differences are taken from the weights in `origin`."""
    return _replaced(state, lambda value: _pack_part(value, form, origin) if isinstance(value, Part) else value, {})


def _pack_part(part: Part, form: Form, origin: Mapping[str, Tensor]) -> Any:
    tensor, (rounding, name, base) = part.tensor, part.role
    if part.known_as:
        return {PACKED: ["known", part.known_as]}
    if form == "without weights" and name:
        return {PACKED: ["own", name]}
    if form != "small" or rounding == "exact" or tensor.dtype != torch.float32 or not tensor.sum().isfinite():
        return tensor
    details: list[Any] = []
    if rounding == "difference":
        slices = zip(_slices(tensor), _slices(origin[base]), strict=True)
        details = [base, *(round_blocks(now.cpu() - initial, _DIFFERENCE_LEVELS) for now, initial in slices)]
    elif rounding == "factors":
        matrix = _as_matrix(tensor)
        columns = matrix.mean(0).cpu().clamp_(min=torch.finfo(torch.float32).tiny)
        details = [columns, *(_two_levels(rows.cpu() / columns) for rows in _rows(matrix))]
    return {PACKED: [rounding, [*tensor.shape], *details]}


def restore(state: Any, own: Mapping[str, Tensor], origin: Mapping[str, Tensor], reserve: Callable[[int], None]) -> Any:
    """Return the state that `pack` was given, up to its rounding.

    Args:
        state: the result of `pack`.
        own: this worker's tensors, both by name and by fingerprint.
        origin: the sender's initial weights.
        reserve: gets the bytes of each tensor before it is made, and may raise an error.
    """

    def replace(value: Any) -> Any:
        if not (isinstance(value, dict) and PACKED in value):
            return value
        kind, *details = value.pop(PACKED)  # this frees the rounded numbers as they are used
        if kind in ("known", "own"):
            reserve(own[details[0]].nbytes)
            return own[details[0]].detach().to("cpu", copy=True)  # loading the state may overwrite the original first
        shape, *details = details
        reserve(4 * (count := math.prod(shape)))
        if kind == "zeros":
            return torch.zeros(shape, dtype=torch.float32, device="cpu")
        if kind == "factors":
            columns, *slices = details
            moment = torch.empty(math.ceil(count / len(columns)), len(columns), dtype=torch.float32, device="cpu")
            for rows, (low, high, bits) in zip(_rows(moment), slices, strict=True):
                rows.copy_(torch.from_numpy(np.unpackbits(bits.numpy(), count=rows.numel())).view_as(rows))
                rows.mul_(high - low).add_(low).mul_(columns)
            return moment.view(-1)[:count].view(shape)
        base, *slices = details
        weight = origin[base].view(shape).to(torch.float32, copy=True)
        for target, content in zip(_slices(weight), slices, strict=True):
            target.add_(restore_blocks(content, len(target)))
        return weight

    return _replaced(state, replace, {})


def _slices(tensor: Tensor) -> tuple[Tensor, ...]:
    return tuple(tensor.reshape(-1).split(_SLICE_NUMBERS))


def _rows(matrix: Tensor) -> tuple[Tensor, ...]:
    return tuple(matrix.split(max(_SLICE_NUMBERS // matrix.shape[1], 1)))


def _two_levels(rows: Tensor) -> list[Tensor]:
    """Return the means of the low and of the high numbers of each row, and packed bits that mark the high ones."""
    is_high = rows.numpy() > rows.sqrt().mean(1, keepdim=True).square_().numpy()
    high = torch.from_numpy(is_high.astype(np.float32))
    count, above = high.sum(1, keepdim=True), high.mul_(rows)
    high_mean = above.sum(1, keepdim=True) / count.clamp(min=1)
    low_mean = torch.sub(rows, above, out=above).sum(1, keepdim=True) / (rows.shape[1] - count).clamp_(min=1)
    return [low_mean, high_mean, torch.from_numpy(np.packbits(is_high))]


def _as_matrix(tensor: Tensor) -> Tensor:
    """Return a weight with one row for each output, or a vector in rows of 256 numbers."""
    if (squeezed := tensor.squeeze()).ndim > 1:
        return squeezed.flatten(1)
    return torch.cat([squeezed, squeezed[-BLOCK:][: -len(squeezed) % BLOCK]]).view(-1, BLOCK)


def _replaced(value: Any, replace: Callable[[Any], Any], done: dict[int, Any]) -> Any:
    """Copy nested containers, with `replace` applied to each value. What occurs twice is still one object."""
    if value is None or isinstance(value, str | int | float):
        return value
    if id(value) not in done:
        done[id(value)] = replacement = replace(value)
        if replacement is value and isinstance(value, dict | list):
            done[id(value)] = new = copy.copy(value)  # a state dict keeps its `_metadata`
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                new[key] = _replaced(item, replace, done)
        elif type(value) is tuple:
            done[id(value)] = tuple(_replaced(item, replace, done) for item in value)
    return done[id(value)]
