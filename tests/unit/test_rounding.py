"""Rounding for transfers that happen once, and the lines that such transfers log."""

import time

import pytest
import torch

from lightning_decgan.gossip.joining import packing
from lightning_decgan.gossip.joining.roles import Role
from lightning_decgan.gossip.tensors.rounding import MOST_LEVELS, expected_bytes, restore_blocks, round_blocks
from lightning_decgan.launch.activity import Activity


@pytest.mark.parametrize("levels", [1, 2.5, 31, 126, 128, 1000, MOST_LEVELS])
@pytest.mark.parametrize("count", [0, 1, 512, 1000])
def test_the_error_is_half_a_step_at_most_and_zeros_stay(levels, count):
    values = torch.rand(count) * 2 - 1
    values[1:600:3] = values[256:512] = 0
    before = values.clone()
    restored = restore_blocks(round_blocks(values, levels), count)
    assert torch.equal(values, before)
    assert ((restored - values).abs() <= 1.001 / (2 * levels) + 1e-7).all()
    assert not restored[values == 0].any()


@pytest.mark.parametrize("levels", [1, 2.5, 7, 126, 1000])
def test_normally_distributed_numbers_take_the_expected_bytes(levels):
    values = torch.randn(20_000, generator=torch.Generator().manual_seed(0))
    assert len(round_blocks(values, levels)) == pytest.approx(expected_bytes(len(values), levels), rel=0.1)


def test_a_number_that_is_not_finite_spoils_its_block_and_no_other():
    values = torch.ones(3, 256)
    values[0, 5], values[1, 7] = torch.nan, torch.inf
    restored = restore_blocks(round_blocks(values, 4), values.numel()).view_as(values)
    assert restored[:2].isnan().all()
    assert torch.equal(restored[2], values[2])


@pytest.mark.parametrize("shape", [(300_001,), (1, 1500), (3, 300_000), (64, 5, 3, 3)], ids=str)
def test_weights_and_second_moments_of_any_shape_come_back(shape):
    values = torch.rand(shape) + 1
    values = values.to(memory_format=torch.channels_last) if len(shape) == 4 else values
    origin = {"w": values.bfloat16().contiguous()}
    parts = [packing.Part(each, Role("factors")) for each in (values, 0 * values)]
    parts += [packing.Part(values, Role("difference", "w", "w"))]
    moment, zeros, weight = packing.restore(packing.pack(parts, "small", origin), {}, origin, int)
    assert (moment - values).std() < 0.6 * values.std()
    assert not zeros.any()
    assert (weight - values).abs().max() < 1.01 * 2**-8 / 62  # 63 levels for what bfloat16 has left over


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (round_blocks(torch.ones(3), 7), "300 rounded numbers unpack to 304 or 604 bytes, found 5"),
        (round_blocks(torch.zeros(100_000), 7), "found 605"),
        (torch.full((9,), 255, dtype=torch.uint8), "damaged"),
    ],
    ids=["too few", "too many", "damaged"],
)
def test_other_bytes_are_refused(content, message):
    with pytest.raises(ValueError, match=message):
        restore_blocks(content, 300)


def test_a_transfer_tells_bytes_total_and_time_left(monkeypatch, caplog):
    second = 0
    monkeypatch.setattr(time, "perf_counter", lambda: second)
    transfer = Activity("sending", 20_000_000)
    for second in range(19):
        transfer.done_bytes = min(second, 6) * 2_000_000
        transfer.show()
    assert caplog.messages[:2] == ["sending: 6.0 of 20.0 MB, 7 s left", "sending: 12.0 of 20.0 MB, 4 s left"]
    assert caplog.messages[5:] == ["sending: 12.0 of 20.0 MB, stalled"]
