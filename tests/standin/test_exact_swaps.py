"""A device does the arithmetic of exact swaps itself, and leaves them for `Auto` if they hold the training up."""

import os
from functools import partial

import pytest
import torch

from tests import standin
from tests.distributed import exact_swaps
from tests.distributed.exact_swaps import FORMS, WORKERS
from tests.distributed.workers import run_cases

pytestmark = [pytest.mark.processes, standin.needs_compiler]


def on(where, function, *arguments, **settings):
    """Call a function with a device; with "mixed" only worker 0 has the stand-in."""
    device = standin.load()
    is_on_cpu = where == "cpu" or (where == "mixed" and os.environ["RANK"] != "0")
    return function("cpu" if is_on_cpu else device, *arguments, **settings)


def computing(seconds):
    return partial(standin.compute, seconds)


@pytest.fixture(scope="module")
def found():
    standin.build()
    cases = {}
    for where in ("cpu", "standin"):
        cases |= {f"{name}, {where}": (on, where, exact_swaps.train, settings) for name, settings in FORMS.items()}
    cases["mixed"] = on, "mixed", exact_swaps.train, {"compression": None, "buffers": "average"}
    cases["resumed"] = on, "standin", exact_swaps.train_and_resume
    cases["own pace"] = on, "standin", exact_swaps.gossip_at_own_pace, computing(0.02)
    switch = exact_swaps.first_compressed_step, computing(0.01), computing(0.05)
    cases["slow copies"] = partial(on, buffers="average"), "standin", *switch
    cases["slow copies, exact"] = partial(on, compression="exact", steps=12), "standin", *switch
    return run_cases(WORKERS, cases)


@pytest.mark.parametrize("form", FORMS)
def test_each_worker_gets_the_cpus_result_through_shared_memory(found, form):
    for (weights, is_shared), (expected, _) in zip(found[f"{form}, standin"], found[f"{form}, cpu"], strict=True):
        assert is_shared
        torch.testing.assert_close(weights, expected, rtol=1e-5, atol=1e-5)


def test_a_device_among_cpus_keeps_exact_swaps_like_them(found):
    for (weights, _), (expected, _) in zip(found["mixed"], found["buffers, cpu"], strict=True):
        torch.testing.assert_close(weights, expected, rtol=1e-5, atol=1e-5)


def test_increments_that_were_on_the_device_are_resumed(found):
    for whole, resumed in found["resumed"]:
        assert torch.equal(whole, resumed)


def test_swaps_that_stay_open_move_all_weights_alike_towards_the_others(found):
    for moved, swaps in found["own pace"]:
        assert swaps > 0
        assert moved.max() - moved.min() < 1e-5
        assert 0 < moved.mean() < WORKERS - 1


def test_the_defaults_switch_to_auto_if_exact_swaps_hold_all_workers_up(found):
    assert None not in found["slow copies"]
    assert found["slow copies, exact"] == [None] * WORKERS
