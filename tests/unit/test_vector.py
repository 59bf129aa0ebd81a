"""Tensors of any dtype and shape as one flat buffer."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from lightning_decgan.gossip import FlatVector

DTYPES = [torch.float16, torch.float64, torch.bfloat16, torch.float32, torch.complex64, torch.complex128]


def mixed() -> list[tuple[str, Tensor]]:
    """Every dtype twice, and tensors that are transposed, strided, without dimensions or without elements."""
    torch.manual_seed(0)
    shapes = [(3,), (2, 3), (5, 1), (), (1, 2, 2), (7,)]
    named = [
        (f"{dtype}/{place}", torch.randn(shape, dtype=dtype))
        for place in range(2)
        for dtype, shape in zip(DTYPES, shapes, strict=True)
    ]
    return [*named, ("transposed", torch.randn(2, 3).t()), ("strided", torch.randn(10)[::2]), ("none", torch.randn(0))]


def test_what_is_written_comes_back_and_is_added_in_place() -> None:
    named = mixed()
    before = [(tensor.clone(), tensor.data_ptr()) for _, tensor in named]
    vector = FlatVector(named)
    buffer = vector.write(vector.new_buffer())
    for view, (value, _) in zip(buffer.views, before, strict=True):
        assert torch.equal(view, value)
    vector.add_(buffer)
    for (name, tensor), (value, address) in zip(named, before, strict=True):
        assert torch.equal(tensor, value + value), name
        assert tensor.data_ptr() == address, name


def test_the_gossiped_point_is_the_tensor_plus_its_anchor_offset() -> None:
    first, second, update = torch.ones(2), torch.ones(3, dtype=torch.float64), torch.tensor([0.25, -0.5])
    vector = FlatVector([("first", first), ("second", second)], lambda tensor: update if tensor is first else None)
    assert [view.tolist() for view in vector.write(vector.new_buffer()).views] == [[1.25, 0.5], [1.0] * 3]
    assert first.tolist() == [1.0, 1.0]


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_two_ends_of_an_edge_get_exactly_opposite_increments(dtype: torch.dtype) -> None:
    torch.manual_seed(1)
    vectors = [FlatVector([("x", torch.randn(50, dtype=dtype))]) for _ in range(2)]
    one, other = (vector.write(vector.new_buffer()) for vector in vectors)
    increments = [vector.new_buffer() for vector in vectors]
    increments[0].set_difference_(other, one, weight=1 / 3)
    increments[1].set_difference_(one, other, weight=1 / 3)
    assert torch.equal(increments[0].sections[0], -increments[1].sections[0])
    torch.testing.assert_close(increments[0].sections[0], (other.sections[0] - one.sections[0]) / 3)


def test_only_vectors_of_the_same_layout_share_a_tag() -> None:
    a, b = torch.zeros(4), torch.zeros(2, 3)
    layouts = [
        [("a", a), ("b", b)], [("b", b), ("a", a)], [("a", a), ("c", b)], [("a", a), ("b", b.view(3, 2))],
        [("a", a), ("b", b.double())], [("a", a)],
    ]  # fmt: skip
    assert len({FlatVector(layout).tag for layout in layouts}) == len(layouts)
    assert FlatVector([("a", a + 1), ("b", b + 1)]).tag == FlatVector(layouts[0]).tag


def test_a_tensor_that_has_grown_is_not_written_over_the_next() -> None:
    weight = torch.ones(2)
    vector = FlatVector([("weight", weight), ("bias", torch.ones(3))], anchor_offset=torch.ones_like)
    weight.data = torch.ones(4)
    with pytest.raises(RuntimeError, match="must match the existing size"):
        vector.write(vector.new_buffer())
