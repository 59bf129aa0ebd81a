"""A run whose passes are replayed from CUDA graphs equals an ordinary one within rounding. Skipped without a GPU."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, Trainer
from torch import Tensor

from lightning_decgan.utils.graphs import Graphs
from tests.accelerators import needs_gpu
from tests.captured_runs import (
    CASES,
    EVERYTHING,
    NETWORKS,
    OPTIMIZERS,
    Noise,
    assert_replayed,
    assert_same_run,
    compare,
    compare_resumed,
    compare_together,
    fit,
    make_gan,
    projected,
)
from tests.distributed.workers import run_workers

pytestmark = needs_gpu

GPU = torch.device("cuda", 0)


@pytest.mark.parametrize("name", CASES)
def test_a_captured_run_equals_an_ordinary_one(name: str) -> None:
    compare(CASES[name], "gpu", steps=16)


def test_so_does_one_against_a_pretrained_resnet(tmp_path: Path) -> None:
    compare(projected(tmp_path), "gpu", steps=16)


@pytest.mark.parametrize("name", [*OPTIMIZERS, "everything"])
def test_so_does_one_that_is_resumed(name: str, tmp_path: Path) -> None:
    compare_resumed(CASES[name], "gpu", tmp_path)


@pytest.mark.processes
def test_so_do_workers_that_gossip_form_a_group_or_are_sites() -> None:
    run_workers(2, compare_together, "gpu", 16, timeout=240.0)


def test_so_does_an_average_that_measures_its_statistics() -> None:
    runs = []
    for cuda_graphs in (False, None):
        gan = make_gan(cuda_graphs=cuda_graphs)
        gan.batches_seen = 1000
        runs.append(fit(gan, "gpu", 1020, precision="64-true")[1])
    assert gan._capture.graphs.replays == 2 * (20 - 2) + (5 - 2)  # passes and averages, and statistics
    assert_same_run(runs[1], runs[0], "gpu")


@pytest.mark.parametrize("name", NETWORKS)
def test_in_bfloat16_a_captured_run_stays_as_near_as_rounding_allows(name: str) -> None:
    def weights_after(precision: str, cuda_graphs: bool | None) -> Tensor:
        # Not Adam, whose first steps are as long where the gradient is nothing but rounding.
        gan = make_gan(**NETWORKS[name], optimizer="SGD", cuda_graphs=cuda_graphs)
        fit(gan, "gpu", 10, precision=precision)
        if cuda_graphs is None:
            assert_replayed(gan, 16)
        return torch.nn.utils.parameters_to_vector(gan.parameters()).detach()

    exact, ordinary = weights_after("32-true", False), weights_after("bf16-mixed", False)
    assert weights_after("bf16-mixed", None).dist(ordinary) <= ordinary.dist(exact)


class ForbidWaits(Callback):
    """Lets torch raise if the host waits for the GPU, from the loading of batch 34 to the end of batch 38."""

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        torch.cuda.set_sync_debug_mode("error" if 33 <= gan.batches_seen < 38 else "default")


def test_the_host_waits_for_nothing_in_a_replayed_step() -> None:
    gan = make_gan(**EVERYTHING, cuda_graphs=None)
    try:
        fit(gan, "gpu", 40, ForbidWaits(), precision="bf16-mixed")
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert_replayed(gan, 50)


@pytest.mark.parametrize("groups", [None, 2])
def test_images_on_the_gpu_come_in_the_batches_of_a_cpu(groups: int | None) -> None:
    epochs = []
    for accelerator in ("cpu", "gpu"):
        data = Noise(image_size=16, groups=groups)
        data.trainer = Trainer(accelerator=accelerator, devices=1, barebones=True)
        data.trainer.strategy.connect(make_gan())
        data.setup()
        torch.manual_seed(0)
        epochs.append([*data.train_dataloader()])
    assert all(tensor.is_cuda for batch in epochs[1] for tensor in batch)
    torch.testing.assert_close(epochs[1], epochs[0], check_device=False)


def test_after_a_capture_that_cuda_rejects_everything_still_works() -> None:
    graphs, total = Graphs("the sum"), torch.zeros((), device=GPU)

    def add() -> float:
        return total.add_(torch.rand((), device=GPU)).item()

    torch.manual_seed(0)
    found = [graphs.run("", add, device=GPU, uses=[total]) for _ in range(5)]
    torch.manual_seed(0)
    total.zero_()
    assert found == [add() for _ in range(5)]
    assert graphs.obstacle.startswith("its capture failed")
    torch.cuda.empty_cache()
    compare({}, "gpu", steps=6)


@pytest.mark.parametrize(("free_mebibytes", "replays"), [(512, 0), (1024, 2)])
def test_a_graph_leaves_memory_for_other_work(
    free_mebibytes: int, replays: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (free_mebibytes << 20, 0))
    torch.cuda.empty_cache()
    graphs = Graphs("the sum")
    for _ in range(4):
        assert graphs.run("", lambda: torch.ones(1 << 26, device=GPU).max(), device=GPU, uses=[]) == 1  # 256 MiB
    assert graphs.replays == replays


def test_another_thread_may_use_and_wait_for_its_own_stream_during_a_capture() -> None:
    graphs, total, sums = Graphs("the sum"), torch.zeros((), device=GPU), []

    def other() -> None:
        with torch.cuda.stream(torch.cuda.Stream()):
            sums.append(torch.ones(1 << 22, device=GPU).sum().item())

    def add() -> None:
        total.add_(1)
        (thread := threading.Thread(target=other)).start()
        thread.join()

    for _ in range(5):
        graphs.run("", add, device=GPU, uses=[total])
    assert (total.item(), graphs.replays, sums) == (5, 3, [1 << 22] * 3)
