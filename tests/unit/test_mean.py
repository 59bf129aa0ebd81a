"""A mean takes few network latencies, and each tensor comes from the workers that should count for it."""

import pytest
import torch
from torch import nn

from lightning_decgan.gossip.averaging.consensus import Consensus
from lightning_decgan.gossip.averaging.weighing import Lag
from lightning_decgan.gossip.tensors.views import as_real
from tests.simulation.runners import run_peers


def model_of(worker, size):
    """Return a model with tensors of each kind and of several dtypes."""
    generator, model = torch.Generator().manual_seed(worker), nn.Module()
    dtypes = {"half": torch.bfloat16, "weight_orig": torch.float32, "wide": torch.float64, "wave": torch.complex64}
    for name, dtype in dtypes.items():
        model.register_parameter(f"own_{name}", nn.Parameter(torch.randn(size, dtype=dtype, generator=generator)))
    model.average = nn.Parameter(torch.randn(size, generator=generator), requires_grad=False)
    model.register_buffer("own_weight_mask", torch.rand(size, generator=generator).round())
    model.register_buffer("statistics", torch.randn(3, generator=generator))
    model.register_buffer("empty", torch.zeros(0, dtype=torch.float16))
    return model


def take_mean(peers, size, fault=""):
    """Return the mean, and the phases that this worker has sent. Worker 2 has skipped steps."""
    worker, send, phases = peers.mesh.worker, peers.mesh.send, set()

    def counting(to, topic, head, *rest):
        if topic == "share":
            if fault == "leaves" and worker == 0 and "average" in head["what"]:
                peers.mesh.close()
                raise InterruptedError
            phases.add((head["key"], head["phase"]))
        return send(to, topic, head, *rest)

    model = model_of(worker, size)
    if fault == "nan" and worker == 1:
        model.own_wide.data[0] = model.average.data[0] = model.statistics[0] = torch.nan
    consensus = Consensus(lambda: [model])
    consensus.inventory.gossiped = {id(each) for each in model.parameters() if each.requires_grad}
    peers.mesh.send, peers.collectives.outlive_losses = counting, True
    try:
        consensus.take(peers.collectives, 1 / (1 + worker), Lag.STEADY if worker == 2 else Lag.NONE)
    except InterruptedError:
        return None
    return consensus.state_dict(model), len(phases)


def assert_is_mean(found, size, workers):
    states = {worker: model_of(worker, size).state_dict() for worker in workers}
    for name, value in found.items():
        weights = {worker: 1 / (1 + worker) if name.startswith("own") else worker != 2 for worker in workers}
        weights = {workers[0]: 1} if name.endswith("mask") else weights
        total = sum(weight * as_real(states[worker][name]).double() for worker, weight in weights.items())
        assert torch.equal(as_real(value), (total / sum(weights.values())).to(as_real(value).dtype)), name


@pytest.mark.parametrize(("workers", "size", "phases"), [(4, 101, 2), (4, 20_001, 3), (2, 101, 2), (2, 20_001, 3)])
def test_a_mean_is_one_comparison_and_one_collective(workers, size, phases):
    for mean, sent_phases in run_peers(workers, take_mean, size).values():
        assert sent_phases == phases
        assert_is_mean(mean, size, range(workers))


@pytest.mark.parametrize("size", [101, 20_001])
@pytest.mark.parametrize(("fault", "counted"), [("nan", [0, 2, 3]), ("leaves", [1, 2, 3])])
def test_a_worker_that_fails_counts_for_no_tensor(fault, counted, size):
    results = run_peers(4, take_mean, size, fault)
    for worker in counted:
        assert_is_mean(results[worker][0], size, counted)
