"""Fragments of a vector, and blocks as levels of a few bits."""

from __future__ import annotations

import math

import pytest
import torch

from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.compression.levels import BITS, quantize, unpack
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks, Fragments, Recycler, Span

SHAPES = [(40, 6, 5, 3), (700,), (), (0, 3), (8, 90), (2, 2)]


def tensors(dtype=torch.float32, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, dtype=dtype, generator=generator) for shape in SHAPES]


def vector_of(tensors, offset=None):
    return FlatVector([(str(place), tensor) for place, tensor in enumerate(tensors)], offset)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64], ids=str)
@pytest.mark.parametrize("length", [1, 4, 7])
def test_a_pass_of_fragments_adds_every_number_once(dtype, length) -> None:
    source = tensors(dtype)
    target, blocks = [torch.zeros_like(each) for each in source], Blocks(vector_of(source))
    for done in range(0, blocks.count, length):
        span = Span((done + 5) % blocks.count, min(length, blocks.count - done))
        blocks.add_(target, span, blocks.read(source, span))
    assert all(map(torch.equal, source, target))


def test_workers_with_other_memory_formats_mean_the_same_numbers() -> None:
    usual, turned = tensors(), tensors()
    turned[0], turned[4] = turned[0].to(memory_format=torch.channels_last), turned[4].T.contiguous().T
    blocks = Blocks(vector_of(usual))
    span = Span(3, blocks.count - 1)
    values = blocks.read(usual, span)
    assert torch.equal(values, blocks.read(turned, span))
    blocks.add_(usual, span, values)
    blocks.add_(turned, span, values)
    assert all(map(torch.equal, usual, turned))
    assert not torch.equal(turned[0], tensors()[0])


def test_fragments_are_moved_by_offsets_and_reach_master_weights() -> None:
    weight, master = torch.ones(600, dtype=torch.bfloat16), torch.ones(600)
    vector = vector_of([weight], lambda tensor: torch.full_like(tensor, 2.0))
    vector.copies, fragments = [{weight: master}], Fragments(vector)
    fragments.take([Span(1, 1)])
    fragments.add_to_vector()
    assert weight.tolist() == master.tolist() == [1.0] * 256 + [4.0] * 256 + [1.0] * 88


def test_increments_that_were_saved_as_a_whole_buffer_are_added() -> None:
    saved, weights = vector_of(tensors(seed=1)), tensors()
    fragments = Fragments(vector_of(weights))
    fragments.load(saved.write(saved.new_buffer()).save())
    fragments.add_to_vector()
    assert all(map(torch.equal, weights, map(torch.add, tensors(), tensors(seed=1))))


def test_memory_is_reused_only_when_no_view_of_a_fragment_is_left() -> None:
    fragments = Fragments(vector_of(tensors()), Recycler())

    def take_and_drop(first):
        fragments.take([Span(first, 4)])
        (section,) = fragments.sections
        fragments.zero_()
        return section[:3]

    kept = take_and_drop(0)
    address = take_and_drop(1).data_ptr()
    assert take_and_drop(2).data_ptr() == address != kept.data_ptr()
    assert torch.equal(kept, tensors()[0].flatten()[:3])


@pytest.mark.parametrize("bits", BITS)
def test_each_number_becomes_its_nearest_level(bits) -> None:
    errors = torch.randn(40, BLOCK, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    errors *= torch.logspace(-12, 12, 40, dtype=torch.float64)[:, None]
    steps, levels = quantize(errors.clone(), bits)
    grid = steps.double()[:, None, None] * (torch.arange(2**bits) - (2**bits - 1) / 2)
    nearest = grid.expand(-1, BLOCK, -1).gather(2, (grid - errors[..., None]).abs().argmin(2, keepdim=True))[..., 0]
    assert levels.shape == (40, BLOCK * bits // 8)
    assert torch.equal(unpack(levels, bits, torch.empty(len(levels), 256)).double() * steps.double()[:, None], nearest)


def test_signs_leave_the_error_that_the_normal_distribution_says() -> None:
    errors = torch.randn(4000, BLOCK, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    steps, levels = quantize(errors.clone(), 1)
    left = (errors - unpack(levels, 1, torch.empty(len(levels), 256)) * steps[:, None]).square().mean()
    assert float(left) == pytest.approx(1 - 2 / math.pi, abs=0.003)


def test_the_overlap_of_spans_is_that_of_their_blocks() -> None:
    blocks = Blocks(vector_of([torch.zeros(5 * BLOCK)]))
    spans = {Span(a, n): {(a + k) % 5 for k in range(n)} for a in range(5) for n in range(1, 6)}
    for span, own in spans.items():
        assert [blocks.overlap(span, other) for other in spans] == [len(own & its) / len(own) for its in spans.values()]
