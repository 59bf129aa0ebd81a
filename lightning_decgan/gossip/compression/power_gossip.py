"""Compression to about a hundredth of the bytes, by a low-rank approximation of each matrix's difference."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.base import Codec, check_state, message_size, seeded, split_message
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.utils.checks import check_integer


@dataclass(frozen=True)
class PowerGossip:
    """Send a low-rank approximation of the difference of each weight matrix, found by power iteration.

    A tensor of two or more dimensions is taken as a matrix S of shape `(shape[0], -1)`. With D the S of the higher
    worker minus that of the lower, a message makes one step of a power iteration:

        right step:  both send S Q,     so both know P = D Q;     D is about P Q^T;   orth(P) is used next
        left step:   both send S^T P,   so both know Q = D^T P;   D is about P Q^T;   orth(Q) is used next

    The steps alternate from round to round, so the directions follow a difference that changes slowly.

    Vectors and small matrices are sent as they are. Processors of different kinds may round the directions differently,
    and then the mean moves by as much.

    Args:
        rank: the number of columns of P and Q.

    Source: Vogels et al., NeurIPS 2020 (arXiv:2008.01425), Algorithm 1.
    """

    rank: int = 1

    def __post_init__(self) -> None:
        check_integer("rank", self.rank, 1)

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> Codec:
        """Make the codec of one end of an edge."""
        return _PowerCodec(self, vector, edge, worker, seed)


class _Matrix:
    """A tensor that is sent as low-rank factors.

    Attributes:
        index: the position of the tensor in the vector.
        sizes: the numbers of rows and columns, with a complex number counted as two real ones.
        is_left: whether the next step is a left one.
        basis: the directions of the next step, as rows.
    """

    def __init__(self, index: int, tensor: Tensor) -> None:
        self.index = index
        self.sizes = (len(tensor), tensor[0].numel() * (2 if tensor.is_complex() else 1))
        self.dtype = torch.float64 if tensor.dtype in (torch.float64, torch.complex128) else torch.float32
        self.is_left = False
        self.basis = torch.empty(0, device="cpu")

    def direction_length(self, is_left: bool) -> int:
        """Return the length of a direction in a left step or in a right step."""
        rows, columns = self.sizes
        return rows if is_left else columns

    def image_length(self, is_left: bool) -> int:
        """Return the length of a direction's product with the matrix, which is what a message holds."""
        return self.direction_length(not is_left)

    def of(self, buffer: FlatBuffer) -> Tensor:
        """Return a view of this matrix in a buffer."""
        view = buffer.views[self.index]
        return (torch.view_as_real(view) if view.is_complex() else view).view(self.sizes)

    def project(self, snapshot: FlatBuffer, image: Tensor) -> None:
        """Fill `image` with the product of the matrix (transposed in a left step) and each direction."""
        matrix = self.of(snapshot).to(self.dtype)
        for direction, row in zip(self.basis, image, strict=True):
            # Multiply by one direction at a time, here and in `expand`. A matrix-matrix product would hand work to
            # other threads, and would have to wait for them.
            torch.mv(matrix.t() if self.is_left else matrix, direction, out=row)

    def expand(self, image: Tensor, difference: FlatBuffer) -> None:
        """Write the low-rank approximation of the difference, built from its `image` and the directions."""
        left, right = (self.basis, image) if self.is_left else (image, self.basis)
        target = self.of(difference)
        product = target if target.dtype == self.dtype else torch.empty(self.sizes, dtype=self.dtype, device="cpu")
        torch.mm(left[:1].t(), right[:1], out=product)
        for column, row in zip(left[1:], right[1:], strict=True):
            product.addmm_(column.unsqueeze(1), row.unsqueeze(0))
        if product is not target:
            target.copy_(product)


class _PowerCodec(Codec):
    def __init__(
        self, settings: PowerGossip, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int
    ) -> None:
        self._rank, self._key = settings.rank, (seed, *edge)
        self._sign = 1.0 if worker == edge[0] else -1.0  # theirs - own is higher - lower at the lower worker
        self._matrices = [
            _Matrix(index, tensor)
            for index, tensor in enumerate(vector.tensors)
            if _is_worth_factoring(tensor, settings.rank)
        ]
        factored = {matrix.index for matrix in self._matrices}
        self._small = [index for index in range(len(vector.tensors)) if index not in factored]
        self._small_pieces = [(vector.tensors[index].dtype, vector.tensors[index].numel()) for index in self._small]
        # Some begin with a left step, so that the messages of even and odd steps are about equally long.
        surplus = 0  # by how many numbers a direction's images are longer in even steps than in odd ones
        for matrix in sorted(self._matrices, key=lambda matrix: -abs(matrix.sizes[0] - matrix.sizes[1])):
            rows, columns = matrix.sizes
            matrix.is_left = (columns > rows) == (surplus < 0)
            surplus += columns - rows if matrix.is_left else rows - columns
        self._begins_left = [matrix.is_left for matrix in self._matrices]
        size = max(message_size(self._image_pieces(next_step)) for next_step in (False, True))
        self.message_bytes = message_size(self._small_pieces) + size
        self.reset()

    def encode(self, number: int, snapshot: FlatBuffer, message: Tensor) -> None:
        small, images = self._split(message)
        for matrix, image in zip(self._matrices, images, strict=True):
            matrix.project(snapshot, image)
        for index, piece in zip(self._small, small, strict=True):
            piece.copy_(snapshot.views[index].view(-1))

    def decode(self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer, weight: float = 1.0) -> float:
        my_small, my_images = self._split(sent)
        their_small, their_images = self._split(received)
        for index, mine, theirs in zip(self._small, my_small, their_small, strict=True):
            torch.sub(theirs, mine, out=difference.views[index].view(-1))
        images = [theirs - mine for mine, theirs in zip(my_images, their_images, strict=True)]
        for matrix, image in zip(self._matrices, images, strict=True):
            matrix.expand(image, difference)
        self._advance(images)
        return difference.weigh_(weight)

    def reset(self) -> None:
        self._odd = False
        for matrix, begins_left in zip(self._matrices, self._begins_left, strict=True):
            matrix.is_left, matrix.basis = begins_left, self._random_basis(matrix, begins_left)

    def state_dict(self) -> dict[str, Any]:
        return {"odd": self._odd, "bases": [matrix.basis.clone() for matrix in self._matrices]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        check_state("odd" in state and len(state.get("bases", ())) == len(self._matrices))
        for matrix, begins_left, basis in zip(self._matrices, self._begins_left, state["bases"], strict=True):
            is_left = begins_left != state["odd"]
            check_state((basis.dtype, basis.shape) == (matrix.dtype, (self._rank, matrix.direction_length(is_left))))
            matrix.is_left, matrix.basis = is_left, basis.clone()
        self._odd = state["odd"]

    def _advance(self, images: list[Tensor]) -> None:
        """Make the directions of the next step from the images of the difference."""
        self._odd = not self._odd
        for matrix, image in zip(self._matrices, images, strict=True):
            matrix.is_left = not matrix.is_left
            wide = image.to(torch.float64).mul_(self._sign)
            # Without a difference, as at the start, there is no direction; nor is there with a NaN.
            if 0 < float(torch.linalg.vector_norm(wide)) < float("inf"):
                matrix.basis = orthonormal_rows(wide).to(matrix.dtype)
            else:
                matrix.basis = self._random_basis(matrix, matrix.is_left)

    def _random_basis(self, matrix: _Matrix, is_left: bool) -> Tensor:
        """Return random directions that are the same at both ends."""
        generator = seeded("power gossip", *self._key, matrix.index, self._odd)
        rows = torch.randn(
            self._rank, matrix.direction_length(is_left), generator=generator, dtype=torch.float64, device="cpu"
        )
        return orthonormal_rows(rows).to(matrix.dtype)

    def _image_pieces(self, next_step: bool = False) -> list[tuple[torch.dtype, int]]:
        """Return the dtype and length of each image in the coming message, or with `next_step` in the one after it."""
        return [
            (matrix.dtype, self._rank * matrix.image_length(matrix.is_left != next_step)) for matrix in self._matrices
        ]

    def _split(self, message: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Split a message into views of its small tensors and of its images."""
        parts = split_message(message, [*self._small_pieces, *self._image_pieces()])
        return parts[: len(self._small)], [image.view(self._rank, -1) for image in parts[len(self._small) :]]


def orthonormal_rows(rows: Tensor) -> Tensor:
    """Return as many orthonormal rows (float64) as are given, spanning these even if they are linearly dependent.

    This is the Gram-Schmidt process, done twice for full accuracy.
    """
    rows = rows / torch.linalg.vector_norm(rows)
    for index, row in enumerate(rows):
        before, size = rows[:index], float(torch.linalg.vector_norm(row))
        if _orthogonalize(before, row) <= 1e-12 * size:  # nothing but rounding errors is new in this row
            row.zero_()[before.square().sum(0).argmin()] = 1.0  # the axis that the rows before cover least
            _orthogonalize(before, row)
        row.div_(torch.linalg.vector_norm(row))
    return rows


def _orthogonalize(basis: Tensor, row: Tensor) -> float:
    """Make a row orthogonal to a basis in place; returns the norm of what is left."""
    if len(basis):
        for _ in range(2):
            row.sub_(((basis * row).sum(1, keepdim=True) * basis).sum(0))
    return float(torch.linalg.vector_norm(row))


def _is_worth_factoring(tensor: Tensor, rank: int) -> bool:
    """Whether two factors take fewer bytes than the tensor."""
    if tensor.dim() < 2 or not tensor.numel():
        return False
    matrix = _Matrix(0, tensor)
    return rank * sum(matrix.sizes) * matrix.dtype.itemsize < tensor.numel() * tensor.element_size()
