"""What a worker holds in memory; a model that cannot fit is refused at the start."""

import weakref
from unittest import mock

import pytest
import torch

from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.averaging import consensus
from lightning_decgan.gossip.model import memory
from lightning_decgan.gossip.model.memory import check_fits_device
from lightning_decgan.peers.protocols import averages
from lightning_decgan.peers.rendezvous import meeting
from lightning_decgan.peers.transport import limits


@pytest.fixture
def gigabyte() -> tuple[FlatVector, list[torch.optim.Optimizer]]:
    return FlatVector([("weight", torch.zeros(1).expand(250_000_000))]), [torch.optim.Adam([torch.zeros(1)])]


def check_fits(*arguments, main_bytes, **keywords) -> None:
    with mock.patch.object(limits, "main_bytes", return_value=main_bytes):
        memory.check_fits(*arguments, **keywords)


def test_the_refusal_has_the_sum(gigabyte) -> None:
    check_fits(*gigabyte, main_bytes=5.5e9)
    with pytest.raises(
        MemoryError, match=r"5.5 GB .* \(1 GB for weights \+ 2 GB for Adam's moments \+ 2 GB .* has 4 GB"
    ):
        check_fits(*gigabyte, main_bytes=4e9)
    check_fits(gigabyte[0], [torch.optim.SGD([torch.zeros(1)])], main_bytes=4e9)


def test_each_worker_of_a_machine_needs_a_correction_and_a_mean_but_only_a_leader_gossips(gigabyte) -> None:
    terms = r"4 workers.* 25.5 GB .* 5 GB for the sites' correction \+ 8 GB for the mean \+ 0.5 GB for gossip"
    with pytest.raises(MemoryError, match=terms):
        check_fits(*gigabyte, main_bytes=25e9, is_corrected=True, workers=4, gossiping=1)
    with pytest.raises(MemoryError, match=r" 22 GB .* 2 GB for gossip"):
        check_fits(*gigabyte, main_bytes=21e9, workers=4)


def test_a_device_must_hold_all_workers_that_share_it(gigabyte, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "mem_get_info", lambda _: (0, 5.5e9), raising=False)
    check_fits_device(*gigabyte, has_fragments=False)
    check_fits_device(*gigabyte, has_fragments=False, is_corrected=True, gossiping=0)
    with pytest.raises(MemoryError, match=r" 6.25 GB .* 1.25 GB for the sites' correction \+ 1 GB for gossip"):
        check_fits_device(*gigabyte, has_fragments=False, is_corrected=True)
    with pytest.raises(MemoryError, match=r"2 workers.* 9 GB "):
        check_fits_device(*gigabyte, has_fragments=False, workers=2, gossiping=1)


def test_the_last_mean_is_let_go_before_the_next_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """As after a hook at the end of `fit` that changes the model."""
    model, collectives = torch.nn.Linear(3, 2), meeting.alone().collectives
    mean = consensus.Consensus(lambda: [model])
    mean.take(collectives)
    last, held = weakref.ref(mean.means[model.weight]), []
    average = averages.average
    for module in (consensus, averages):
        monkeypatch.setattr(module, "average", lambda *args, **kwargs: held.append(last()) or average(*args, **kwargs))
    model.bias.data += 1
    mean.take(collectives)
    assert held == [None]
