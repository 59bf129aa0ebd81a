"""Freed memory stays with a process that asked for it; workers under DDP draw random numbers of their own."""

import random
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.callbacks import KeepMemory, OwnRandomNumbers, at_start
from lightning_decgan.gan import DecentralizedGANModule, module
from lightning_decgan.gan.networks import DCGANDiscriminator, DCGANGenerator

FAULTS = """
import resource, sys
from lightning_decgan.malloc import keep_freed_memory
if sys.argv[1] == "keep":
    assert keep_freed_memory()
def step():
    return [b"x" * (40 << 20) for _ in range(3)]  # glibc by itself keeps nothing above 32 MiB
for _ in range(10):  # until the blocks have found their places
    step()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    step()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="glibc's allocator is Linux's")
def test_a_step_finds_the_memory_of_the_last_one():
    def faults(how):
        words = [sys.executable, "-c", FAULTS, how]
        return int(subprocess.run(words, capture_output=True, text=True, check=True, timeout=120).stdout)

    kept, given_back = faults("keep"), faults("plain")
    # Ten steps of three blocks. One block may still be laid out anew, where free memory happened to be in pieces.
    assert given_back > 10 * max(kept, 1)


@pytest.mark.parametrize(("device", "asked"), [("cpu", 1), ("meta", 0)])
def test_memory_is_kept_on_the_cpu_only_by_the_callback_and_by_a_gan_itself(monkeypatch, device, asked):
    calls = []
    monkeypatch.setattr(at_start, "keep_freed_memory", lambda: calls.append("callback"))
    monkeypatch.setattr(module, "keep_freed_memory", lambda: calls.append("gan"))
    KeepMemory().on_train_start(None, SimpleNamespace(device=torch.device(device)))
    gan = DecentralizedGANModule(DCGANGenerator(image_size=8), DCGANDiscriminator(image_size=8))
    gan.to(device).on_train_start()
    assert calls == ["callback", "gan"] * asked


def numbers(worker, strategy, seed=3):
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    OwnRandomNumbers().on_train_start(SimpleNamespace(global_rank=worker, global_step=0, strategy=strategy), None)
    return torch.rand(()).item(), np.random.rand(), random.random()


def test_workers_under_ddp_get_numbers_of_their_own_the_same_in_every_run():
    drawn = [numbers(worker, DDPStrategy()) for worker in range(4)]
    assert [len(set(kind)) for kind in zip(*drawn, strict=True)] == [4, 4, 4]
    assert drawn == [numbers(worker, DDPStrategy()) for worker in range(4)]
    assert drawn[1] != numbers(1, DDPStrategy(), seed=4)


def test_workers_under_gossip_get_the_same():
    assert numbers(1, DecentralizedGossipStrategy()) == numbers(1, DDPStrategy())
