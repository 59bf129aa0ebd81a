"""The linear algebra of SOAP: the sides of a tensor, a covariance and a basis for each, and rotations between them.

A tensor is rotated one side at a time. Each product takes the first side and makes it the last, so after one product
for each side they are in their order again, and no product needs a transposed copy.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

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


def rotate(tensor: Tensor, bases: Matrices, covariances: Matrices = (), beta: float = 0.0) -> Tensor:
    """Return a tensor's coordinates in these bases, whose vectors are columns. Without bases it is the tensor itself.

    If `covariances` are given, each also moves by `1 - beta` towards that of the tensor. Rotating the other sides does
    not change a side's covariance, so both are computed in the same pass.
    """
    rotated = tensor
    for index, (side, basis) in enumerate(zip(sides_of(tensor.shape), bases, strict=False)):
        rows = rotated.reshape(side, -1)
        if covariances and (covariance := covariances[index]) is not None:
            covariance.addmm_(rows, rows.T, beta=beta, alpha=1 - beta)
        rotated = rows.T if basis is None else rows.T @ basis
    return rotated.reshape(tensor.shape)


def rotate_back(coordinates: Tensor, bases: Matrices) -> Tensor:
    """Return the tensor that has these coordinates in these bases."""
    return rotate(coordinates, [None if basis is None else basis.T for basis in bases])


def rotate_variances(variances: Tensor, bases: Matrices) -> Tensor:
    """Return the variances of a tensor's coordinates in these bases, if its entries are uncorrelated."""
    return rotate(variances, [None if basis is None else basis.square() for basis in bases])


def eigenbasis(covariance: Tensor) -> Tensor | None:
    """Return the eigenvectors of a covariance as columns, or None if they cannot be found. The host waits for this."""
    numbers = torch.finfo(covariance.dtype)
    matrix = covariance / covariance.diagonal().max().clamp(min=numbers.tiny)
    matrix.diagonal().add_(numbers.eps)  # this changes no eigenvector, and helps solvers with rows of zeros
    if matrix.device.type in _WITHOUT_EIGH:
        matrix = matrix.cpu()
    vectors = _eigenvectors(matrix)
    if vectors is None:  # solvers for single precision can fail where many eigenvalues are nearly equal
        vectors = _eigenvectors(convert(matrix, "cpu", torch.float64))
    return None if vectors is None else vectors.to(covariance.dtype).to(covariance.device).contiguous()


def _eigenvectors(matrix: Tensor) -> Tensor | None:
    try:
        _, vectors = torch.linalg.eigh(matrix)
    except torch.linalg.LinAlgError:
        return None
    return vectors if vectors.sum().isfinite() else None
