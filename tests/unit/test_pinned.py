"""Buffers for CUDA are pinned at their own size, for no longer than the training. A stand-in records CUDA's calls."""

import os
import weakref
from types import SimpleNamespace

import pytest
import torch

from lightning_decgan.gossip import Exchange, FlatVector, Gossiper, Neighborhood
from lightning_decgan.gossip.tensors.pinned import HostMemory
from lightning_decgan.topology import Ring

CUDA = torch.device("cuda", 0)


@pytest.fixture
def pinned(monkeypatch):
    """The sizes of the pinned buffers, by their addresses."""
    sizes = {}

    def register(address, size_bytes, flags):
        sizes[address] = size_bytes
        return 0

    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=sizes.pop)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda device: None)
    return sizes


def test_a_buffer_is_pinned_at_its_own_size_until_its_last_view_is_gone(pinned):
    view = HostMemory(CUDA).zeros(70_000).view(torch.float32)[:10]
    assert pinned == {view.data_ptr(): 70_000}
    assert not view.any()
    del view
    assert not pinned


def test_nothing_is_pinned_after_the_training_and_buffers_keep_their_values(pinned):
    vector = FlatVector([("x", torch.ones(3))])
    vector.host_memory = HostMemory(CUDA)
    buffer = vector.write(vector.new_buffer())
    assert pinned
    vector.leave_device()
    later = vector.new_buffer().copy_(buffer)
    assert not pinned
    assert later.views[0].tolist() == [1, 1, 1]


def test_a_forked_process_frees_a_buffer_without_calling_cuda(pinned, monkeypatch):
    buffer = HostMemory(CUDA).zeros(8)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 0)
        del buffer
    assert pinned


def test_the_snapshot_is_freed_when_gossip_ends():
    vector = FlatVector([("x", torch.ones(3))])
    gossiper = Gossiper(vector, Exchange(vector, Neighborhood(0, Ring(1))))
    snapshot = weakref.ref(gossiper.exchange.snapshot)
    gossiper.close()
    assert snapshot() is None
