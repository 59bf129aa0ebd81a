"""The linear algebra of SOAP: the sides of a tensor, a covariance and a basis for each, and rotations between them.

A tensor is rotated one side at a time. Each product takes the first side and makes it the last, so after one product
for each side they are in their order again, and no product needs a transposed copy.

On an accelerator, launching a product takes longer than computing it. So tensors of one shape are stacked there, and
each product or decomposition serves a whole stack. On a CPU, each tensor is a stack of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.utils.casting import convert

type Matrices = Sequence[Tensor | None]
"""A square matrix for each side of a tensor; None for a side that is not rotated."""

_WITHOUT_EIGH = ("mps",)  # the CPU decomposes for these devices


def sides_of(shape: Sequence[int]) -> tuple[int, ...]:
    """Return the lengths of a weight's sides. All positions in a convolution's kernel form one side.

    Example:
        >>> sides_of((64, 32, 3, 3))
        (64, 32, 9)
    """
    return (*shape[:2], math.prod(shape[2:])) if len(shape) > 2 else tuple(shape)


def new_covariances(tensor: Tensor, max_side: int) -> list[Tensor | None]:
    """Return zeros for each side that is to be rotated. The list is empty if there is no such side, as for a bias."""
    sides = sides_of(tensor.shape)
    is_rotated = [1 < side <= max_side for side in sides]
    if len(sides) < 2 or not any(is_rotated) or not tensor.numel():
        return []
    return [tensor.new_zeros(side, side) if wanted else None for side, wanted in zip(sides, is_rotated, strict=True)]


class Bases:
    """The bases of several tensors, whose vectors are columns. A tensor without bases is its own coordinates.

    Args:
        tensors: give the shapes and the device.
        bases: the matrices of each tensor.
    """

    def __init__(self, tensors: Sequence[Tensor], bases: Sequence[Matrices]) -> None:
        kinds = {
            index: (tensor.shape, *(basis is None for basis in own))
            for index, (tensor, own) in enumerate(zip(tensors, bases, strict=True))
            if own
        }
        self._stacks: list[tuple[list[int], Matrices]] = []
        for members in _alike(kinds, tensors):
            sides: Any = zip(*(bases[member] for member in members), strict=True)
            self._stacks.append((members, [None if side[0] is None else _stack(side) for side in sides]))

    def rotate(
        self, tensors: Sequence[Tensor], covariances: Sequence[Matrices] = (), beta: float = 0.0
    ) -> list[Tensor]:
        """Return the tensors' coordinates.

        If `covariances` are given, each also moves by `1 - beta` towards that of its tensor. Rotating the other sides
        does not change a side's covariance, so both are computed in the same pass.
        """
        return self._multiply(tensors, lambda basis: basis, covariances, beta)

    def rotate_back(self, coordinates: Sequence[Tensor]) -> list[Tensor]:
        """Return the tensors that have these coordinates."""
        return self._multiply(coordinates, lambda basis: basis.mT)

    def rotate_variances(self, variances: Sequence[Tensor]) -> list[Tensor]:
        """Return the variances of the tensors' coordinates, if their entries are uncorrelated."""
        return self._multiply(variances, Tensor.square)

    def _multiply(
        self,
        tensors: Sequence[Tensor],
        factor_of: Callable[[Tensor], Tensor],
        covariances: Sequence[Matrices] = (),
        beta: float = 0.0,
    ) -> list[Tensor]:
        """Multiply each side of each tensor by `factor_of` its basis."""
        results = [*tensors]
        for members, bases in self._stacks:
            shape = tensors[members[0]].shape
            product = _stack([tensors[member] for member in members])
            count = product.shape[: -len(shape)]  # empty for a single tensor
            for index, (side, basis) in enumerate(zip(sides_of(shape), bases, strict=True)):
                rows = product.reshape(*count, side, -1)
                if covariances:  # one at a time, as a batched product would not divide long rows among a GPU's cores
                    for member, own_rows in zip(members, _unstack(rows, members), strict=True):
                        if (covariance := covariances[member][index]) is not None:
                            covariance.addmm_(own_rows, own_rows.T, beta=beta, alpha=1 - beta)
                product = rows.mT if basis is None else rows.mT @ factor_of(basis)
            product = product.reshape(*count, *shape)
            if _is_accelerated(product):  # one kernel serves a list of tensors only if they have the same layout
                product = product.contiguous()
            for member, result in zip(members, _unstack(product, members), strict=True):
                results[member] = result
        return results


def eigenbases(covariances: Sequence[Tensor]) -> list[Tensor | None]:
    """Return the eigenvectors of each covariance as columns, or None if they cannot be found. The host waits."""
    bases: list[Tensor | None] = [None] * len(covariances)
    for members in _alike(dict(enumerate(map(len, covariances))), covariances):
        stack = _stack([covariances[member] for member in members])
        numbers = torch.finfo(stack.dtype)
        largest = stack.diagonal(0, -2, -1).amax(-1).clamp(min=numbers.tiny)
        matrices = stack / largest[..., None, None]
        matrices.diagonal(0, -2, -1).add_(numbers.eps)  # this changes no eigenvector, and helps with rows of zeros
        if matrices.device.type in _WITHOUT_EIGH:
            matrices = matrices.cpu()
        found = _eigenvectors(matrices)
        for member, matrix, vectors in zip(members, _unstack(matrices, members), found, strict=True):
            if vectors is None:  # solvers for single precision can fail where many eigenvalues are nearly equal
                (vectors,) = _eigenvectors(convert(matrix, "cpu", torch.float64))
            bases[member] = None if vectors is None else vectors.to(stack.dtype).to(stack.device)
    return bases


def _eigenvectors(matrices: Tensor) -> Sequence[Tensor | None]:
    """Return the eigenvectors of a matrix or of each in a stack, with None where the solver fails."""
    try:
        _, vectors = torch.linalg.eigh(matrices)
    except torch.linalg.LinAlgError:
        return [None] * matrices.shape[:-2].numel()
    vectors = vectors.contiguous().view(-1, *matrices.shape[-2:])
    are_finite = vectors.sum((1, 2)).isfinite().tolist()
    return [each if is_finite else None for each, is_finite in zip(vectors, are_finite, strict=True)]


def _is_accelerated(tensor: Tensor) -> bool:
    return not tensor.is_cpu


def _alike(kinds: Mapping[int, Hashable], tensors: Sequence[Tensor]) -> Iterable[list[int]]:
    """Return the indices of the tensors in each stack, given the kind of each tensor that is to be in one."""
    stacks: dict[Hashable, list[int]] = {}
    for index, kind in kinds.items():
        stacks.setdefault(kind if _is_accelerated(tensors[index]) else index, []).append(index)
    return stacks.values()


def _stack(tensors: Sequence[Tensor]) -> Tensor:
    """Stack tensors. A single one stays as it is, without a copy or a further dimension."""
    return torch.stack([*tensors]) if len(tensors) > 1 else tensors[0]


def _unstack(stack: Tensor, members: Sequence[int]) -> Sequence[Tensor]:
    return stack.unbind() if len(members) > 1 else [stack]
