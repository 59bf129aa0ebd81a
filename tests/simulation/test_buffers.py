"""`buffers="average"` beside compressed weights."""

import copy
import time

import pytest
import torch
from torch import nn

from lightning_decgan import Node
from tests.simulation.runners import simulated

TABLE = torch.logspace(-20, 3, 1001, dtype=torch.float64)  # rounding would lose all but its largest values


def make_model(weights):
    torch.manual_seed(0)
    model = nn.Linear(weights, 1)
    model.register_buffer("table", TABLE.clone())
    model.register_buffer("scale", torch.ones(()))
    return model, [torch.optim.SGD(model.parameters())]


@pytest.mark.parametrize(("devices", "settings"), [(2, {}), (1, {"rounds": 2}), (1, {"pace": "own"})], ids=str)
@simulated
def test_buffers_reach_their_exact_mean_on_a_line_that_carries_fragments(lab, devices, settings):
    def program():
        model, optimizers = make_model(200_000)
        with Node(model, optimizers, buffers="average", **settings) as node:
            began = time.perf_counter()
            for step in range(45):
                if step == 8 and node.rank >= devices:
                    model.table, model.scale = 3 * model.table, 3 * model.scale
                time.sleep(0.4)
                node.step()
            return time.perf_counter() - began, model.table.clone(), model.scale.item()

    workers = lab.torchrun(program, [home for _ in range(2) for home in [lab.network.add(mbit=0.4)] * devices])
    lab.finish()
    for seconds, table, scale in (each.result for each in workers):
        assert seconds < 1.5 * 45 * 0.4
        torch.testing.assert_close(table, 2 * TABLE, rtol=1e-12, atol=0)
        assert scale == 2


@pytest.mark.parametrize(("saved", "resumed"), [("exact", "auto"), ("auto", "auto"), ("auto", "exact")])
@simulated
def test_the_increments_of_buffers_are_resumed_with_either_compression(lab, saved, resumed):
    def program():
        model, optimizers = make_model(4)
        with Node(model, optimizers, buffers="average", compression=saved) as node:
            model.scale += 2 * node.rank
            node.step()
            state = copy.deepcopy(node.state_dict())
        with Node(model, optimizers, buffers="average", compression=resumed) as node:
            node.load_state_dict(state)
            before = model.scale.item()
            node.step()
            return before, model.scale.item()

    workers = lab.torchrun(program, [lab.network.add()] * 2)
    lab.finish()
    assert [each.result for each in workers] == [(1, 2), (3, 2)]
