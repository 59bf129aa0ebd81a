"""The connection among the members of a group, over real gloo. Each member is a thread."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import MagicMock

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


GPU = torch.device("meta")


@pytest.fixture
def nccl(monkeypatch):
    """A mock of torch's class."""
    mock = MagicMock()
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", mock, raising=False)
    return mock


def test_all_members_use_gloo_if_nccl_fails_on_one(nccl, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(local, "_NCCL_VARIABLES", {})  # the threads share one environment
    groups = MagicMock(), MagicMock()
    groups[1].allreduce.side_effect = torch.distributed.DistBackendError("no room in shared memory")
    nccl.side_effect = lambda store, rank, *_: groups[rank]
    with ThreadPoolExecutor(2) as pool:
        members = list(pool.map(lambda rank: local.LocalBackend(tmp_path / "store", rank, 2, GPU), range(2)))
    assert [(each.name, each.device_for(torch.ones(1, device=GPU)).type) for each in members] == [("gloo", "cpu")] * 2
    assert caplog.text.count("no room in shared memory") == 1
    groups[0].abort.assert_called_once()


def test_the_variables_of_a_cluster_are_overridden_only_while_nccl_connects(nccl, tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_NET", "IB")
    before, during = dict(os.environ), {}
    nccl.return_value.allreduce.side_effect = lambda *_: during.update(os.environ) or MagicMock()
    assert local.LocalBackend(tmp_path / "store", 0, 1, GPU).name == "NCCL"
    assert (during["NCCL_NET"], during["NCCL_SOCKET_IFNAME"]) == ("Socket", "lo")
    assert os.environ == before


@pytest.mark.parametrize("has_ended", [True, False])
def test_an_aborted_collective_does_not_count_as_finished(nccl, tmp_path, has_ended):
    backend = local.LocalBackend(tmp_path / "store", 0, 1, GPU)
    backend.sum(torch.ones(1, device=GPU), check=lambda: None)
    work = nccl.return_value.allreduce.return_value
    work.is_completed.return_value = has_ended
    backend.abort()
    work.is_completed.return_value = True
    assert backend.drain() == has_ended
