"""The connection among the members of a group, over real gloo. Each member is a thread."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch

from lightning_decgan.peers.transport import local
from tests.distributed.workers import run_workers


def test_a_follower_waits_longer_than_connecting_may_take(tmp_path, monkeypatch):
    monkeypatch.setattr(local, "_CONNECT", timedelta(seconds=2))

    def member(rank):
        backend = local.LocalBackend(tmp_path / "store", rank, 2)
        if rank == 0:
            time.sleep(2.5)
        gathered = backend.all_gather(torch.tensor([rank]), check=lambda: None)
        backend.close()
        return torch.cat(gathered).tolist()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(member, range(2))) == [[0, 1], [0, 1]]


def connect_alone(folder):
    local._CONNECT = timedelta(seconds=0.2)
    with pytest.raises(RuntimeError) as error:
        local.LocalBackend(folder / "store", 0, 2)
    return str(error.value)


def test_a_member_does_not_wait_for_ever_for_one_that_never_connects(tmp_path):
    (error,) = run_workers(1, connect_alone, tmp_path)  # in a process of its own, as it leaves a thread behind
    assert "gloo has not connected" in error
