"""`Graphs` does a function's work once in each call, whether it warms up, captures, replays or has given up."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from lightning_decgan.utils.graphs import MOST_GRAPHS, WARM_UP_CALLS, Graphs
from tests.replaying import CpuRecorder, replaying_on_the_cpu

CPU = torch.device("cpu")


@pytest.fixture
def graphs() -> Iterator[Graphs]:
    with replaying_on_the_cpu():
        yield Graphs("the sum")


def test_a_cpu_just_calls_the_function() -> None:
    graphs, calls = Graphs("the sum"), []
    for _ in range(5):
        graphs.run("", lambda: calls.append(1), device=CPU, uses=[])
    assert (len(calls), graphs.replays, graphs.obstacle) == (5, 0, "")


def test_replays_take_new_inputs_and_run_no_python(graphs: Graphs) -> None:
    total, calls = torch.zeros(()), []

    def add(number: Tensor, _: None) -> Tensor:
        calls.append(1)
        return 2 * total.add_(number)

    found = [graphs.run("", add, torch.tensor(float(n)), None, device=CPU, uses=[total]).item() for n in range(8)]
    assert found == [n * (n + 1) for n in range(8)]
    assert (len(calls), graphs.replays) == (WARM_UP_CALLS + 1, 8 - WARM_UP_CALLS)


def test_each_key_and_each_shape_has_its_own_graph(graphs: Graphs) -> None:
    for _ in range(4):
        for factor, size in (2, 1), (3, 1), (3, 2):
            found = graphs.run(factor, lambda x, factor=factor: factor * x.sum(), torch.ones(size), device=CPU, uses=[])
            assert found == factor * size
    assert graphs.replays == 3 * (4 - WARM_UP_CALLS)


def test_a_replaced_tensor_leads_to_a_new_graph(graphs: Graphs) -> None:
    total = torch.zeros(())
    for step in range(10):
        if step == 5:
            total.data = total.clone()
        graphs.run("", lambda: total.add_(1), device=CPU, uses=[total])
    assert (total, graphs.replays) == (10, 10 - 2 * WARM_UP_CALLS)


def test_kinds_beyond_the_limit_run_as_ordinary_code(graphs: Graphs) -> None:
    total = torch.zeros(())
    for key in [*range(MOST_GRAPHS + 5)] * (WARM_UP_CALLS + 1):
        graphs.run(key, lambda: total.add_(1), device=CPU, uses=[total])
    assert (total, graphs.replays) == ((MOST_GRAPHS + 5) * (WARM_UP_CALLS + 1), MOST_GRAPHS)


def test_a_function_that_waits_runs_on_and_the_log_says_why(graphs: Graphs, caplog: pytest.LogCaptureFixture) -> None:
    total = torch.zeros(())
    found = [graphs.run("", lambda: total.add_(1).item(), device=CPU, uses=[total]) for _ in range(6)]
    assert found == [1, 2, 3, 4, 5, 6]
    (line,) = caplog.messages
    assert line.startswith("the sum runs without a CUDA graph, because its capture failed (RuntimeError: ")


def test_random_numbers_of_the_host_are_never_frozen(graphs: Graphs) -> None:
    random.seed(0)
    found = [graphs.run("", lambda: torch.full((), random.random()), device=CPU, uses=[]).item() for _ in range(6)]
    random.seed(0)
    assert found == pytest.approx([random.random() for _ in range(6)])
    assert "random numbers" in graphs.obstacle


def test_without_room_nothing_is_captured(graphs: Graphs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CpuRecorder, "has_room", lambda _: False)
    total = torch.zeros(())
    for _ in range(4):
        graphs.run("", lambda: total.add_(1), device=CPU, uses=[total])
    assert (total, graphs.replays, graphs.obstacle) == (4, 0, "the GPU has too little free memory")


def test_a_copy_has_no_graphs(graphs: Graphs) -> None:
    for _ in range(4):
        graphs.run("", lambda: torch.ones(1), device=CPU, uses=[])
    other = copy.deepcopy(graphs)
    assert other.run("", lambda: torch.zeros(1), device=CPU, uses=[]) == 0
    assert (other.subject, other.replays) == ("the sum", 0)
