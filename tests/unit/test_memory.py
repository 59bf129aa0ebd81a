"""What a worker holds in memory; a model that cannot fit is refused at the start."""

import weakref

import pytest
import torch

from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.averaging import consensus
from lightning_decgan.gossip.model.memory import check_fits
from lightning_decgan.peers.protocols import averages
from lightning_decgan.peers.rendezvous import meeting


def test_the_refusal_has_the_sum() -> None:
    weight = torch.zeros(1).expand(250_000_000)
    vector, adam = FlatVector([("weight", weight)]), torch.optim.Adam([torch.zeros(1)])
    check_fits(vector, [adam], main_bytes=5e9)
    with pytest.raises(MemoryError, match=r"5 GB .* \(1 GB for weights \+ 2 GB for Adam's moments \+ 2 GB .* has 4 GB"):
        check_fits(vector, [adam], main_bytes=4e9)
    check_fits(vector, [torch.optim.SGD([torch.zeros(1)])], main_bytes=4e9)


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
