"""The work on a model grows no faster than its number of tensors."""

import sys
import tracemalloc

import torch

from lightning_decgan.gossip.sharing.declarations import Declarations
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy


def wide_model(tensors):
    """Return one layer with many parameters, and a moving average of each."""
    layer = torch.nn.Module()
    for number in range(tensors):
        layer.register_parameter(f"weight{number}", torch.nn.Parameter(torch.zeros(2)))
        layer.register_buffer(f"weight{number}_ema", torch.zeros(2))
    return torch.nn.Sequential(layer)


def cost_of_one_entry(tensors):
    """Return the calls and the bytes that it takes to decide whether the last average may leave a site."""
    sharing = SharingPolicy(Declarations(wide_model(tensors), {}, {}), lambda: Limit.OWN_DATA, set())
    entry = f"0.weight{tensors - 1}_ema", torch.zeros(2)
    assert sharing.allows(*entry)  # the first call may make an index
    calls = []
    tracemalloc.start()
    sys.setprofile(lambda *_: calls.append(None))
    try:
        sharing.allows(*entry)
        sharing.known_part(entry[0])
    finally:
        sys.setprofile(None)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return len(calls), peak_bytes


def test_an_entry_of_a_checkpoint_costs_the_same_however_many_others_there_are():
    (few_calls, few_bytes), (many_calls, many_bytes) = map(cost_of_one_entry, (10, 1000))
    assert many_calls < 2 * few_calls
    assert many_bytes < 2 * few_bytes
