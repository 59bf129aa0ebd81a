"""What a swap carries: the mean stays, consensus is reached, runs resume, and the bytes are what they should be."""

from __future__ import annotations

import io
import itertools
import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import numpy as np
import pytest
import torch
from torch import Tensor

from lightning_decgan.gossip.compression import (
    Auto,
    BFloat16,
    Codec,
    Compression,
    Int8,
    PowerGossip,
    Sparse,
    build_compression,
)
from lightning_decgan.gossip.compression.power_gossip import orthonormal_rows
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector

ALL = [
    BFloat16(),
    Int8(),
    Int8(block=7),
    PowerGossip(),
    PowerGossip(rank=3),
    Sparse(),
    Sparse(share=0.1),
    Auto(),
]
DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128]


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Small operations wait long for threads of which other tests keep the cores."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def _vector(dtype: torch.dtype = torch.float32, *shapes: tuple[int, ...]) -> FlatVector:
    shapes = shapes or ((40, 6, 5), (700,), (), (8, 90), (2, 2), (0, 3))
    return FlatVector([(f"{place}", torch.zeros(shape, dtype=dtype)) for place, shape in enumerate(shapes)])


def _random(vector: FlatVector, seed: int, size: float = 1.0) -> FlatBuffer:
    buffer, generator = vector.new_buffer(), torch.Generator().manual_seed(seed)
    for section in buffer.sections:
        section.copy_(torch.randn(section.shape, generator=generator, dtype=section.dtype) * size)
    return buffer


@dataclass
class Link:
    """Both ends of one edge, without a network between them."""

    compression: Compression
    vector: FlatVector
    edge: tuple[int, int] = (1, 3)
    seed: int = 0
    ends: list[Codec] = field(init=False)

    def __post_init__(self) -> None:
        self.ends = [self.compression.codec(self.vector, self.edge, worker, self.seed) for worker in self.edge]

    def swap(self, number: int, low: FlatBuffer, high: FlatBuffer) -> tuple[FlatBuffer, FlatBuffer]:
        """One round; returns the differences of the lower and the higher worker."""
        assert self.ends[0].message_bytes == self.ends[1].message_bytes
        messages = [torch.empty(end.message_bytes, dtype=torch.uint8) for end in self.ends]
        for end, snapshot, message in zip(self.ends, (low, high), messages, strict=True):
            message.random_(generator=torch.Generator().manual_seed(number))  # nothing old may be relied upon
            end.encode(number, snapshot, message)
        differences = (_random(self.vector, 98), _random(self.vector, 99))
        for end, sent, received, difference in zip(self.ends, messages, messages[::-1], differences, strict=True):
            end.decode(number, sent, received, difference)
        return differences


def _opposite(low: FlatBuffer, high: FlatBuffer) -> bool:
    return all(torch.equal(mine, -its) for mine, its in zip(low.sections, high.sections, strict=True))


def _is_finite(buffer: FlatBuffer) -> bool:
    return all(bool(torch.isfinite(section).all()) for section in buffer.sections)


# What holds for every compression.


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_the_two_ends_decode_exact_negatives(compression: Compression) -> None:
    mixed = FlatVector([(f"{dtype}", torch.zeros(30, 20, dtype=dtype)) for dtype in DTYPES])
    for vector in [mixed, *map(_vector, DTYPES)]:
        link = Link(compression, vector)
        low, high = _random(vector, 0), _random(vector, 1)
        for number in range(5):
            mine, its = link.swap(number, low, high)
            assert _opposite(mine, its)
            assert _is_finite(mine)
            assert any(section.any() for section in mine.sections)
            for one, difference in ((low, mine), (high, its)):
                for section, change in zip(one.sections, difference.sections, strict=True):
                    section.add_(change, alpha=1 / 3)


@pytest.mark.parametrize("default", [torch.bfloat16, torch.float16, torch.float64], ids=str)
@pytest.mark.parametrize("compression", ALL, ids=str)
def test_the_default_dtype_does_not_matter(compression: Compression, default: torch.dtype) -> None:
    vector = _vector()
    low, high = _random(vector, 0), _random(vector, 1)
    usual, link = Link(compression, vector), Link(compression, vector)
    for number in range(4):
        wanted = usual.swap(number, low, high)[0]
        torch.set_default_dtype(default)  # as Trainer(precision="bf16-true") does in training_step, for all threads
        try:
            found = link.swap(number, low, high)[0]
        finally:
            torch.set_default_dtype(torch.float32)
        assert all(torch.equal(one, other) for one, other in zip(found.sections, wanted.sections, strict=True))


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_equal_workers_stay_where_they_are(compression: Compression) -> None:
    vector = _vector()
    link = Link(compression, vector)
    for number in range(3):
        for difference in link.swap(number, _random(vector, number), _random(vector, number)):
            assert not any(section.any() for section in difference.sections)


class Ring:
    """Four workers on a ring with weights 1/3, in float64."""

    def __init__(self, compression: Compression, seed: int = 0) -> None:
        self.vector = _vector(torch.float64, (10, 12), (6, 20), (50,))
        self.edges = [(0, 1), (1, 2), (2, 3), (0, 3)]
        self.links = [Link(compression, self.vector, edge, seed) for edge in self.edges]
        self.workers = [_random(self.vector, seed) for seed in range(4)]

    def gossip(self, number: int) -> None:
        snapshots = [self.vector.new_buffer().copy_(worker) for worker in self.workers]
        for (low, high), link in zip(self.edges, self.links, strict=True):
            differences = link.swap(number, snapshots[low], snapshots[high])
            for worker, difference in zip((low, high), differences, strict=True):
                self.workers[worker].sections[0].add_(difference.sections[0], alpha=1 / 3)

    def points(self) -> Tensor:
        return torch.stack([worker.sections[0] for worker in self.workers])

    def distance(self) -> float:
        points = self.points()
        return float((points - points.mean(0)).norm())


@pytest.mark.parametrize(
    ("compression", "rounds", "floor"),
    [
        (BFloat16(), 30, 1e-2),
        (Int8(), 30, 1e-12),
        (Int8(block=32), 30, 1e-12),
        (PowerGossip(), 250, 1e-4),
        (PowerGossip(rank=4), 150, 1e-9),
        (Sparse(share=0.2), 300, 1e-3),
    ],
    ids=str,
)
def test_four_workers_on_a_ring_agree_on_their_mean(compression: Compression, rounds: int, floor: float) -> None:
    ring = Ring(compression)
    mean, start = ring.points().mean(0), ring.distance()
    for number in range(rounds):
        ring.gossip(number)
    assert ring.distance() < floor * start
    torch.testing.assert_close(ring.points().mean(0), mean, rtol=0, atol=1e-13)


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_a_run_resumed_from_a_file_goes_on_bit_for_bit(compression: Compression) -> None:
    whole, resumed = Ring(compression), Ring(compression)
    for number in range(3):
        whole.gossip(number)
    states = [[end.state_dict() for end in link.ends] for link in whole.links]
    for mine, its in zip(resumed.workers, whole.workers, strict=True):
        mine.copy_(its)
    for number in range(3, 7):
        whole.gossip(number)
    file = io.BytesIO()
    torch.save(states, file)  # written while the run goes on
    file.seek(0)
    for link, ends in zip(resumed.links, torch.load(file, weights_only=True), strict=True):
        for end, state in zip(link.ends, ends, strict=True):
            end.load_state_dict(state)
    for number in range(3, 7):
        resumed.gossip(number)
    assert torch.equal(whole.points(), resumed.points())


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_what_is_not_finite_is_seen_at_both_ends_and_gone_after_a_reset(compression: Compression) -> None:
    vector = _vector()
    for value, sick in itertools.product([float("nan"), float("inf"), float("-inf")], [0, 1]):
        link = Link(compression, vector)
        link.swap(0, _random(vector, 0), _random(vector, 1))
        pair = [_random(vector, 2), _random(vector, 3)]
        for view in pair[sick].views:
            view.view(-1)[::50] = value
        for difference in link.swap(1, *pair):
            assert not _is_finite(difference)
        for end in link.ends:
            end.reset()
        for number in range(2, 5):
            after = link.swap(number, _random(vector, 2 * number), _random(vector, 2 * number + 1))
            assert _is_finite(after[0])
            assert _opposite(*after)


def _first(compression: Compression, edge: tuple[int, int], seed: int) -> Tensor:
    vector = _vector()
    return Link(compression, vector, edge, seed).swap(0, _random(vector, 0), _random(vector, 1))[0].bytes


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_settings_travel_to_other_processes(compression: Compression) -> None:
    there = pickle.loads(pickle.dumps(compression))
    assert there == compression
    assert torch.equal(_first(there, (0, 1), 0), _first(compression, (0, 1), 0))


@pytest.mark.parametrize("compression", [Int8(), PowerGossip()], ids=str)
def test_what_is_drawn_depends_on_the_seed_and_the_edge(compression: Compression) -> None:
    assert not torch.equal(_first(compression, (0, 1), 0), _first(compression, (0, 1), 1))
    assert not torch.equal(_first(compression, (0, 1), 0), _first(compression, (0, 2), 0))


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_a_vector_of_nothing_can_be_swapped(compression: Compression) -> None:
    for vector in (FlatVector([]), FlatVector([("hollow", torch.zeros(0, 4))])):
        link = Link(compression, vector)
        for number in range(2):
            for difference in link.swap(number, vector.new_buffer(), vector.new_buffer()):
                assert difference.norm() == 0
        assert link.ends[0].message_bytes <= 64, "at most a header"


@pytest.mark.parametrize(
    ("compression", "dtype", "expected"),
    [
        (BFloat16(), torch.float32, 2 * 10_400),
        (BFloat16(), torch.float64, 2 * 10_400),
        (BFloat16(), torch.float16, 2 * 10_400),
        (BFloat16(), torch.complex64, 4 * 10_400),
        (Int8(), torch.float32, 10_400 + 176),  # codes and the scales of 41 blocks, up to a multiple of 16
        (Int8(block=100), torch.float64, 10_400 + 416),
        (PowerGossip(), torch.float32, 4 * 100 + 4 * 400),
        (PowerGossip(rank=3), torch.float32, 4 * 300 + 4 * 400),
        (PowerGossip(rank=60), torch.float32, 4 * 10_400),  # factors would be larger than the matrix
        (Sparse(), torch.float32, 2 * 10_400 + 16),  # the first message: everything as bfloat16
    ],
    ids=str,
)
def test_messages_have_the_bytes_that_arithmetic_says(
    compression: Compression, dtype: torch.dtype, expected: int
) -> None:
    vector = _vector(dtype, (100, 100), (2, 2), (396,))  # one matrix worth factoring, and 400 other numbers
    assert compression.codec(vector, (0, 1), 0, 0).message_bytes == expected


@pytest.mark.parametrize("compression", ALL, ids=str)
def test_a_state_of_something_else_is_refused(compression: Compression) -> None:
    other = Link(Int8(block=9) if isinstance(compression, PowerGossip) else PowerGossip(rank=4), _vector())
    for state in ({"other": 1}, other.ends[0].state_dict()):
        with pytest.raises(ValueError, match="written with another compression or for other parameters"):
            compression.codec(_vector(), (0, 1), 0, 0).load_state_dict(state)


@pytest.mark.parametrize("compression", [Int8(), PowerGossip()], ids=str)
def test_a_state_of_another_model_is_refused(compression: Compression) -> None:
    state = compression.codec(_vector(torch.float32, (30, 30)), (0, 1), 0, 0).state_dict()
    with pytest.raises(ValueError, match="written with another compression or for other parameters"):
        compression.codec(_vector(), (0, 1), 0, 0).load_state_dict(state)


# What users write.


def test_compressions_are_built_from_names_and_objects() -> None:
    assert build_compression(None) is None
    names = ["bfloat16", "int8", "power_gossip", "sparse"]
    assert [build_compression(name) for name in names] == [BFloat16(), Int8(), PowerGossip(), Sparse()]
    for compression in ALL:
        assert build_compression(compression) is compression


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: build_compression("int4"), "compression must be None, 'auto', 'exact', 'sparse', .* found 'int4'"),
        (lambda: build_compression(8), "compression must be None, .* found 8"),  # type: ignore[arg-type]
        (lambda: build_compression(PowerGossip), "an object such as .* found <class"),  # type: ignore[arg-type]
        (lambda: Int8(block=16385), "block must be an integer from 1 to 16384, found 16385"),
        (lambda: PowerGossip(rank=0), "rank must be an integer >= 1, found 0"),
        (lambda: PowerGossip(rank=True), "rank must be an integer >= 1, found True"),
        (lambda: Sparse(share=1), r"share must be a number in \(0, 1\), found 1"),
    ],
)
def test_wrong_settings_are_refused(make: Callable[[], object], message: str) -> None:
    with pytest.raises((ValueError, TypeError), match=message):
        make()


# bfloat16.


@pytest.mark.parametrize("dtype", DTYPES)
def test_bfloat16_is_the_difference_of_the_rounded_parameters(dtype: torch.dtype) -> None:
    vector = _vector(dtype, (70_001,))
    low, high = _random(vector, 0), _random(vector, 1)
    (difference, _) = Link(BFloat16(), vector).swap(0, low, high)

    def rounded(section: Tensor) -> Tensor:
        real = torch.view_as_real(section) if dtype.is_complex else section
        real = real if real.dtype == torch.float16 else real.to(torch.bfloat16).to(real.dtype)
        return torch.view_as_complex(real) if dtype.is_complex else real

    assert torch.equal(difference.sections[0], rounded(high.sections[0]) - rounded(low.sections[0]))


# int8.


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex128])
@pytest.mark.parametrize("block", [1, 7, 256, 16384])
def test_int8_closes_in_on_what_stands_still_by_a_factor_of_127_a_round(dtype: torch.dtype, block: int) -> None:
    vector = _vector(dtype, (70_000,), (3,))  # more than one chunk
    low, high = _random(vector, 0), _random(vector, 1, size=1e-3)
    link, true = Link(Int8(block), vector), high.sections[0] - low.sections[0]
    error = float(low.sections[0].abs().max() + high.sections[0].abs().max())
    rounding = 4 * torch.finfo(dtype).eps * error
    for number in range(4):
        difference, _ = link.swap(number, low, high)
        error /= 126.9
        assert float((difference.sections[0] - true).abs().max()) < 2 * error + rounding


def test_int8_rounds_without_bias_and_never_by_more_than_one_code() -> None:
    vector = _vector(torch.float64, (512,))
    low, high, rounds = vector.new_buffer(), _random(vector, 0), 300
    total = torch.zeros(512, dtype=torch.float64)
    blocks = high.sections[0].view(2, 256)
    scale = (blocks.abs().amax(1, keepdim=True) / 126.99).expand(2, 256).reshape(512)
    link = Link(Int8(), vector)
    for number in range(rounds):
        error = link.swap(number, low, high)[0].sections[0] - high.sections[0]
        assert bool((error.abs() <= scale * (1 + 1e-6)).all())
        total += error
        for end in link.ends:
            end.reset()
    # Uniform rounding has a standard deviation of at most half a code: five of its mean's, over 512 numbers.
    assert bool((total / rounds < 5 * 0.5 * scale / rounds**0.5).all())
    assert abs(float((total / scale).mean())) < 5 * 0.5 * (rounds / 512) ** 0.5


def test_int8_follows_small_steps_that_eight_bits_of_the_parameters_would_drown() -> None:
    vector = _vector(torch.float64, (1000,))
    low, high, link = _random(vector, 0), _random(vector, 1), Link(Int8(), vector)
    for number in range(50):
        high.sections[0].add_(_random(vector, 2 + number, size=1e-5).sections[0])
        difference, _ = link.swap(number, low, high)
    error = (difference.sections[0] - (high.sections[0] - low.sections[0])).abs().max()
    assert float(error) < 1e-6, "a fiftieth of a step; whole parameters would be coded to 0.03"


def test_int8_carries_numbers_from_the_smallest_to_the_largest() -> None:
    vector = _vector(torch.float32, (512,))
    low, high = vector.new_buffer(), vector.new_buffer()
    high.sections[0][:256], high.sections[0][256:] = 1e-44, 3e38
    difference, _ = Link(Int8(), vector).swap(0, low, high)
    assert _is_finite(difference)
    assert float(difference.sections[0][:256].abs().max()) < 1e-29
    torch.testing.assert_close(difference.sections[0][256:], high.sections[0][256:], rtol=0.01, atol=0)


# PowerGossip.


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.complex64])
@pytest.mark.parametrize("rank", [1, 2, 3])
def test_power_gossip_removes_a_difference_of_its_rank_in_two_rounds(dtype: torch.dtype, rank: int) -> None:
    vector = _vector(dtype, (20, 30), (60, 4, 5), (5, 64))
    low, high, generator = vector.new_buffer(), vector.new_buffer(), torch.Generator().manual_seed(0)
    for view in high.views:
        rows, columns = view.shape[0], view.numel() // view.shape[0]
        left, right = (torch.randn(size, generator=generator) for size in ((rows, rank), (rank, columns)))
        view.copy_((left.double() @ right.double()).view(view.shape))
    link, start = Link(PowerGossip(rank), vector), float(high.sections[0].abs().max())
    for number in range(2):
        differences = link.swap(number, low, high)
        for worker, difference in zip((low, high), differences, strict=True):
            worker.sections[0].add_(difference.sections[0], alpha=0.5)
    assert float((high.sections[0] - low.sections[0]).abs().max()) < 100 * torch.finfo(dtype).eps * start


@pytest.mark.parametrize("rank", [1, 3])
def test_power_gossip_agrees_with_numpy(rank: int) -> None:
    shapes = [(12, 3, 7), (30, 8), (9, 40)]
    vector = _vector(torch.float64, *shapes)
    link = Link(PowerGossip(rank), vector)
    state = link.ends[0].state_dict()
    bases = [basis.numpy().T for basis in state["bases"]]
    matrices = [(shape[0], int(np.prod(shape[1:]))) for shape in shapes]
    right = [len(basis) == columns for basis, (_, columns) in zip(bases, matrices, strict=True)]
    for number in range(4):
        low, high = _random(vector, 2 * number), _random(vector, 2 * number + 1)
        found, _ = link.swap(number, low, high)
        for place, (rows, columns) in enumerate(matrices):
            difference = (high.views[place] - low.views[place]).numpy().reshape(rows, columns)
            # Vogels et al., Algorithm 1: multiply by the normalised image of the step before, from either side.
            image = difference @ bases[place] if right[place] else difference.T @ bases[place]
            approximation = image @ bases[place].T if right[place] else bases[place] @ image.T
            # Any orthonormal basis of the same space gives the same approximation.
            bases[place], right[place] = np.linalg.svd(image, full_matrices=False)[0], not right[place]
            np.testing.assert_allclose(found.views[place].numpy().reshape(rows, columns), approximation, atol=1e-12)


def test_power_gossip_finds_the_largest_singular_direction_of_a_difference_that_stands_still() -> None:
    vector = _vector(torch.float64, (50, 40))
    low, high, link = vector.new_buffer(), _random(vector, 0), Link(PowerGossip(), vector)
    left, sizes, right = np.linalg.svd(high.views[0].numpy())
    left[:, 0] *= 5  # make the first direction stand out, so that few rounds suffice
    high.views[0].copy_(torch.from_numpy(left[:, :40] * sizes @ right))
    for number in range(30):
        difference, _ = link.swap(number, low, high)
    best = sizes[0] * np.outer(left[:, 0], right[0])
    np.testing.assert_allclose(difference.views[0].numpy(), best, atol=1e-9)


@pytest.mark.parametrize("dtype", DTYPES)
def test_power_gossip_sends_small_tensors_as_they_are(dtype: torch.dtype) -> None:
    vector = _vector(dtype, (30, 30), (5,), (), (1, 100), (2, 1))
    low, high = _random(vector, 0), _random(vector, 1)
    difference, _ = Link(PowerGossip(), vector).swap(0, low, high)
    for place in range(1, 5):
        assert torch.equal(difference.views[place], high.views[place] - low.views[place])
    assert not torch.equal(difference.views[0], high.views[0] - low.views[0])


def test_power_gossip_starts_at_once_after_a_time_without_any_difference() -> None:
    vector = _vector(torch.float32, (30, 30))
    link = Link(PowerGossip(rank=2), vector)
    for number in range(5):
        link.swap(number, _random(vector, 7), _random(vector, 7))
    for end in link.ends:
        (basis,) = end.state_dict()["bases"]
        torch.testing.assert_close(basis @ basis.T, torch.eye(2))
    low, high = _random(vector, 0), _random(vector, 1)
    difference, _ = link.swap(5, low, high)
    true = high.sections[0] - low.sections[0]
    assert 0 < float((true - difference.sections[0]).norm()) < float(true.norm()), "a projection, and not of nothing"


@pytest.mark.parametrize("rank", [1, 2, 4])
@pytest.mark.parametrize(
    "kind", ["random", "one direction", "nearly one direction", "one row not zero", "tiny", "large"]
)
def test_bases_are_orthonormal_whatever_they_are_made_of(kind: str, rank: int) -> None:
    rows = torch.randn(rank, 9, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    rows = {
        "random": rows,
        "one direction": rows[:1].repeat(rank, 1),
        "nearly one direction": rows[:1] + 1e-9 * rows,
        "one row not zero": torch.cat([torch.zeros(rank - 1, 9, dtype=torch.float64), rows[:1]]),
        "tiny": rows * 1e-40,
        "large": rows * 1e38,
    }[kind]
    basis = orthonormal_rows(rows)
    torch.testing.assert_close(basis @ basis.T, torch.eye(rank, dtype=torch.float64), rtol=0, atol=1e-14)
    if kind in ("random", "tiny", "large"):
        torch.testing.assert_close(rows @ basis.T @ basis, rows, rtol=1e-12, atol=0)


def test_power_gossip_messages_of_even_and_odd_rounds_are_nearly_equally_long() -> None:
    shapes = [(64, 1000), (64, 900), (500, 10), (100, 400), (400, 100), (300, 30)]
    size = PowerGossip().codec(_vector(torch.float32, *shapes), (0, 1), 0, 0).message_bytes
    assert size < 1.02 * 4 * sum(rows + columns for rows, columns in shapes) / 2


# Sparse.


def _drift(*buffers: FlatBuffer, seed: int, size: float = 0.01) -> None:
    """Move each buffer on its own way."""
    for place, buffer in enumerate(buffers):
        for section in buffer.sections:
            generator = torch.Generator().manual_seed(10 * seed + place)
            section.add_(torch.randn(section.shape, generator=generator, dtype=section.dtype), alpha=size)


@pytest.mark.parametrize("share", [1 / 270, 1 / 50])
def test_sparse_messages_take_the_share_that_was_asked_for(share: float) -> None:
    vector = _vector(torch.float32, (500, 400), (300,))
    link, low = Link(Sparse(share), vector), _random(vector, 0)
    link.swap(0, low, low)
    size = link.ends[0].message_bytes
    assert size == pytest.approx(share * vector.size_bytes, abs=50)


def test_sparse_messages_of_many_small_tensors_carry_some_numbers_of_each() -> None:
    vector = _vector(torch.float32, *[(10, 12)] * 250)
    link, low, high = Link(Sparse(), vector), _random(vector, 0), _random(vector, 1)
    link.swap(0, low, high)
    assert int(link.swap(1, low, high)[0].sections[0].count_nonzero()) >= 250


@pytest.mark.parametrize("numbers", [100_352, 1_000_000])
def test_no_sparse_message_is_almost_empty(numbers: int) -> None:
    vector = _vector(torch.float32, (numbers,))
    link, low, high = Link(Sparse(), vector), _random(vector, 0), _random(vector, 1)
    link.swap(0, low, high)
    found = [int(link.swap(number, low, high)[0].sections[0].count_nonzero()) for number in range(1, 6)]
    assert min(found) > 0.5 * max(found)


def test_sparse_messages_of_a_small_model_have_room_for_all_of_it() -> None:
    vector = _vector(torch.float32, (32, 2), (32,), (1, 32))
    link, low, high = Link(Sparse(), vector), _random(vector, 0), vector.new_buffer()
    high.sections[0].copy_(low.sections[0] + 1)
    link.swap(0, low, high)
    assert link.swap(1, low, high)[0].sections[0].all()


def test_if_few_numbers_differ_sparse_puts_no_noise_into_the_others() -> None:
    vector = _vector(torch.float32, (60_000,))
    link, low, high = Link(Sparse(), vector), _random(vector, 0), _random(vector, 0)
    link.swap(0, low, high)
    high.sections[0][:20] += 1
    high.sections[0][20:] += 0.001
    found = link.swap(1, low, high)[0].sections[0]
    assert found[:20].tolist() == pytest.approx([1.25] * 20, rel=0.02)
    assert found[20:].abs().max() < 0.02


def test_sparse_agrees_with_numpy() -> None:
    vector = _vector(torch.float64, (30, 40), (50,), (7,))
    tensors = np.repeat([0, 1, 2], [1200, 50, 7])
    low, high, link = _random(vector, 0), vector.new_buffer(), Link(Sparse(share=0.05), vector)
    low.sections[0].copy_(low.sections[0].bfloat16())  # so that the first message is exact
    link.swap(0, low, high.copy_(low))
    # A message has 512 bytes. Less 22 of its head, padded to 32, and a bit for each 128 numbers; 9 bits a coordinate.
    public, fit = low.sections[0].float().numpy().copy(), (8 * (512 - 32) - 1257 // 128) // 9

    def message(snapshot: FlatBuffer) -> np.ndarray:
        own = snapshot.sections[0].numpy()
        error = (own - public).astype(np.float32)
        scores = np.abs(error) / np.sqrt(np.bincount(tensors, own**2))[tensors]
        chosen = np.isin(np.arange(len(own)), np.argsort(scores)[-fit:]) & (error != 0)
        for inside in (chosen & (tensors == tensor) for tensor in range(3)):
            choices = [inside & (np.abs(error) >= least) for least in np.abs(error[inside])] or [inside]
            misses = [np.square(np.abs(error) - np.abs(error) @ its / max(its.sum(), 1) * its).sum() for its in choices]
            chosen = chosen & ~inside | choices[np.argmin(misses)]
        sums, counts = np.bincount(tensors, np.abs(error) * chosen), np.bincount(tensors, chosen)
        sizes = torch.from_numpy(sums / counts.clip(min=1)).bfloat16().float().numpy()
        return np.sign(error) * sizes[tensors] * chosen

    for number in range(1, 6):
        _drift(low, *[high] * (number > 1), seed=number)
        found = link.swap(number, low, high)[0].sections[0].numpy()
        mine, its = message(low), message(high)
        np.testing.assert_allclose(found, 1.25 * (its - mine), rtol=1e-6, atol=0)
        public += (mine + its) / 2


def _public(end: Codec) -> Tensor:
    return end.state_dict()["public"]


def test_a_refused_round_of_sparse_is_taken_back() -> None:
    vector = _vector()
    low, high = _random(vector, 0), _random(vector, 1)
    link = Link(Sparse(share=0.05), vector)
    for number in range(3):
        before = [_public(end) for end in link.ends]
        link.swap(number, low, high)
        _drift(low, high, seed=number)
    for end in link.ends:
        end.reset()
    assert torch.equal(_public(link.ends[0]), before[0])
    assert torch.equal(_public(link.ends[1]), before[1])
    assert link.ends[0].message_bytes < vector.size_bytes / 10, "no need to send everything again"


@pytest.mark.parametrize("fault", ["a bit changes on the way", "one end has begun anew"])
def test_ends_that_know_different_points_notice_and_agree_again(fault: str) -> None:
    vector = _vector()
    low, high = _random(vector, 0), _random(vector, 1)
    link = Link(Sparse(share=0.05), vector)
    for number in range(3):
        _drift(low, high, seed=number)
        link.swap(number, low, high)
    if fault == "one end has begun anew":
        link.ends[1] = Sparse(share=0.05).codec(vector, link.edge, 3, 0)
    else:
        state = link.ends[1].state_dict()
        messages = [torch.empty(end.message_bytes, dtype=torch.uint8) for end in link.ends]
        for end, snapshot, message in zip(link.ends, (low, high), messages, strict=True):
            end.encode(3, snapshot, message)
        link.ends[0].decode(3, messages[0], messages[1], vector.new_buffer())
        messages[0][40] ^= 1
        link.ends[1].decode(3, messages[1], messages[0], vector.new_buffer())
        assert link.ends[1].state_dict()["tag"] != state["tag"]
    messages = [torch.empty(end.message_bytes, dtype=torch.uint8) for end in link.ends]
    for end, snapshot, message in zip(link.ends, (low, high), messages, strict=True):
        end.encode(4, snapshot, message)
    for end, sent, received in zip(link.ends, messages, reversed(messages), strict=True):
        difference = _random(vector, 5)
        end.decode(4, sent, received, difference)
        assert not difference.sections[0].any(), "neither adds anything"
    for number in range(5, 8):
        mine, its = link.swap(number, low, high)
        assert _opposite(mine, its)
        assert mine.sections[0].any()
        assert torch.equal(_public(link.ends[0]), _public(link.ends[1]))
