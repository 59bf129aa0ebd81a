"""Exact swaps between workers that share a GPU: the order of streams, and shared memory that CUDA has pinned."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from lightning_decgan import Node
from lightning_decgan.gossip.model import memory
from lightning_decgan.peers.protocols.swaps import Swaps
from tests.accelerators import needs_gpu
from tests.distributed import exact_swaps
from tests.distributed.exact_swaps import FORMS, WORKERS
from tests.distributed.workers import run_cases

pytestmark = [pytest.mark.processes, needs_gpu]

ROWS = 1 << 15  # 32 MB, so that a copy that nobody waits for would be seen unfinished
CYCLES_A_SECOND = 1.5e9


def spin(seconds):
    """Keep the current stream busy, so that the host runs ahead of it."""
    torch.cuda._sleep(int(seconds * CYCLES_A_SECOND))


def compare_with_cpu(settings):
    """Return the largest difference from the CPU's result, and whether the messages were in shared memory."""
    expected, _ = exact_swaps.train("cpu", settings, rows=ROWS)
    weights, is_shared = exact_swaps.train("cuda", settings, partial(spin, 0.01), ROWS)
    return float((weights - expected).abs().max()), is_shared


def watch_memory():
    """Return whether each message was pinned, and the device's memory for gossip at its peak and afterwards."""
    model, are_pinned = exact_swaps.make_model("cuda", ROWS), []
    post, take = Swaps.post, Swaps.take

    def note_post(swaps, neighbor, head, payload):
        are_pinned.append(payload.is_pinned())
        return post(swaps, neighbor, head, payload)

    def note_take(swaps, neighbor):
        arrived = take(swaps, neighbor)
        are_pinned.append(arrived.payload.is_pinned())
        return arrived

    Swaps.post, Swaps.take = note_post, note_take
    before = torch.cuda.memory_allocated()
    try:
        with Node(model, [torch.optim.SGD(model.parameters())], compression="exact", topology="ring") as node:
            torch.cuda.reset_peak_memory_stats()
            for _ in range(2):  # each epoch forks a process while messages are in use
                for _ in DataLoader(range(3), num_workers=1, multiprocessing_context="fork"):
                    node.step()
            node.engine._parts.gossiper.wait()
            peak_bytes = torch.cuda.max_memory_allocated() - before
    finally:
        Swaps.post, Swaps.take = post, take
    return are_pinned, peak_bytes, torch.cuda.memory_allocated() - before


@pytest.fixture(scope="module")
def found():
    busy = partial(spin, 0.01)
    cases = {name: (compare_with_cpu, settings) for name, settings in FORMS.items()}
    cases["resumed"] = exact_swaps.train_and_resume, "cuda", busy
    cases["own pace"] = exact_swaps.gossip_at_own_pace, "cuda", busy
    cases["slow copies"] = exact_swaps.first_compressed_step, "cuda", partial(spin, 0.002), partial(spin, 0.05)
    cases["memory"] = (watch_memory,)
    return run_cases(WORKERS, cases, timeout=240.0)


@pytest.mark.parametrize("form", FORMS)
def test_each_worker_gets_the_cpus_result_through_shared_memory(found, form):
    for difference, is_shared in found[form]:
        assert is_shared
        assert difference < 1e-4


def test_increments_that_were_on_the_gpu_are_resumed(found):
    for whole, resumed in found["resumed"]:
        assert torch.equal(whole, resumed)


def test_swaps_that_stay_open_move_all_weights_alike(found):
    for moved, swaps in found["own pace"]:
        assert swaps > 0
        assert moved.max() - moved.min() < 1e-5


def test_the_defaults_switch_to_auto_if_exact_swaps_hold_all_workers_up(found):
    assert None not in found["slow copies"]


def test_messages_are_pinned_at_both_ends_and_the_gpu_has_the_stated_memory(found):
    stated_bytes = memory.device_bytes(ROWS * 1024, has_fragments=False, exact_swaps=2)
    for are_pinned, peak_bytes, kept_bytes in found["memory"]:
        assert are_pinned == [True] * 24
        assert peak_bytes <= 1.1 * stated_bytes  # torch's allocator rounds sizes up
        assert kept_bytes < 1 << 20
