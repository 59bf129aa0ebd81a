"""Rounding for transfers that happen once, and the lines that such transfers log."""

import time

import pytest
import torch

from lightning_decgan.gossip.joining import packing
from lightning_decgan.gossip.joining.roles import Role
from lightning_decgan.gossip.tensors.rounding import restore_blocks, round_blocks, rounded_bytes
from lightning_decgan.peers.transport.activity import Activity


@pytest.mark.parametrize("bits", range(2, 9))
@pytest.mark.parametrize("count", [0, 1, 512, 1000])
def test_the_error_is_half_a_step_at_most_and_zeros_stay(bits, count):
    values = torch.rand(count) * 2 - 1
    values[1:600:3] = values[256:512] = 0
    before = values.clone()
    content = round_blocks(values, bits)
    restored = restore_blocks(content, count, bits)
    assert len(content) == rounded_bytes(count, bits)
    assert torch.equal(values, before)
    assert ((restored - values).abs() <= 1.001 / (2**bits - 2)).all()
    assert not restored[values == 0].any()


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


def test_bytes_of_another_length_are_refused():
    with pytest.raises(ValueError, match="300 numbers of 8 bits take 520 bytes, found 260"):
        restore_blocks(round_blocks(torch.ones(3)), 300)


def test_a_transfer_tells_bytes_total_and_time_left(monkeypatch, caplog):
    second = 0
    monkeypatch.setattr(time, "perf_counter", lambda: second)
    transfer = Activity("sending", 20_000_000)
    for second in range(19):
        transfer.done_bytes = min(second, 6) * 2_000_000
        transfer.show()
    assert caplog.messages[:2] == ["sending: 6.0 of 20.0 MB, 7 s left", "sending: 12.0 of 20.0 MB, 4 s left"]
    assert caplog.messages[5:] == ["sending: 12.0 of 20.0 MB, stalled"]
